//! Benchmarks a precision ladder on real nodes: `coel-testnet bench ladder`.
//!
//! A ladder is a set of GGUF quantizations of one model, and each file is a *rung*. The nodes pull the files from a
//! mock hub that counts bytes. [`observer`] records the rung at which each part is served, and [`quality`] scores those
//! mixes afterwards in this process.

mod cloud;
mod files;
mod memory;
mod observer;
mod quality;
mod timeline;

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use clap::ValueEnum;
use coel_cloud::testing::Hub;
use coel_weights::input::target;
use files::Files;
use observer::{Observer, REPOSITORY};
use quality::Reference;

use super::shift;
use crate::cluster::mesh::Mesh;
use crate::system::process::Launcher;

/// `coel-testnet bench ladder`.
#[derive(Debug, clap::Args)]
pub(crate) struct Ladder {
    /// A folder with two or three GGUF files of one model, named like NAME-Q4_K_M.gguf.
    #[arg(value_name = "DIR")]
    rungs: PathBuf,
    /// The model that KL divergence is measured from: a checkpoint or a Hub name [default: the highest rung].
    #[arg(long, value_name = "MODEL")]
    reference: Option<PathBuf>,
    /// The parts to run.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "memory,timeline")]
    parts: Vec<LadderPart>,
    /// Write ladder-memory.svg and ladder-timeline.svg to this folder.
    #[arg(long, value_name = "DIR")]
    plots: Option<PathBuf>,
    /// Keep the temporary folder with the nodes' logs and print its path.
    #[arg(long)]
    pub keep: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum LadderPart {
    /// KL divergence by memory budget on one node, compared with each GGUF file alone.
    Memory,
    /// Two nodes serve, a third joins, traffic shifts to code, and the third leaves.
    Timeline,
}

impl Ladder {
    /// Runs the parts and prints their figures.
    ///
    /// # Errors
    /// Unreadable inputs, a figure that misses its requirement, or a mesh that does not settle.
    pub(crate) async fn run(&self, launcher: &Launcher) -> Result<()> {
        let files = Files::open(&self.rungs)?;
        let reference = match &self.reference {
            Some(model) => shift::checkpoint(model).await?,
            None => files.rungs[files.rungs.len() - 1].path.clone(),
        };
        let reference = tokio::task::block_in_place(|| Reference::open(&reference, &files))?;
        if let Some(folder) = self.plots.as_deref() {
            target::create_folder(folder)?;
        }
        for part in &self.parts {
            let mut mesh = Mesh::new(launcher.clone().with_node_defaults())?;
            if self.keep {
                mesh.keep();
            }
            let hub = Hub::start(REPOSITORY, &self.rungs).await?;
            let observer = Observer::new(&files, &hub);
            let (name, outcome) = match part {
                LadderPart::Memory => ("ladder-memory.svg", memory::run(&mut mesh, observer, &reference).await),
                LadderPart::Timeline => ("ladder-timeline.svg", timeline::run(&mut mesh, observer, &reference).await),
            };
            let outcome = outcome.and_then(|(plot, verdict)| {
                if let Some(file) = self.plots.as_ref().map(|plots| plots.join(name)) {
                    std::fs::write(&file, plot).with_context(|| format!("cannot write {}", file.display()))?;
                }
                verdict
            });
            if let Err(error) = outcome {
                bail!("{error:#}\n{}", mesh.last_words().await);
            }
        }
        Ok(())
    }
}
