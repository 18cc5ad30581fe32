//! Measures what expert calls cost: `coel-testnet bench calls`.

use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::system::process::Launcher;

mod nodes;
mod wire;

pub use wire::measure;

/// Arguments of `coel-testnet bench calls`.
#[derive(Debug, clap::Args)]
pub(crate) struct Calls {
    /// Instead, measure this model's decode when two machines on a gigabit link each hold half of its experts.
    #[arg(long, value_name = "PATH")]
    pub model: Option<PathBuf>,
    /// Another `coel-testnet`, whose nodes take turns with this one's. May be repeated.
    #[arg(long, value_name = "PROGRAM")]
    pub baseline: Vec<PathBuf>,
    /// Replies per mesh.
    #[arg(long, value_name = "N", default_value_t = 9, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
}

impl Calls {
    pub async fn run(&self, launcher: &Launcher, folder: &Path) -> Result<()> {
        let mut launchers = vec![launcher.clone()];
        for program in &self.baseline {
            launchers.push(Launcher::of(std::path::absolute(program)?).with_speculation(false));
        }
        if let Some(model) = &self.model {
            return nodes::measure_decode(&launchers, model, self.rounds).await;
        }
        measure(folder).await?;
        nodes::measure_call(&launchers, folder, self.rounds).await
    }
}
