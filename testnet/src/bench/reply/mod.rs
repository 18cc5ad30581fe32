//! Measures one reply with an idle second machine against one machine: `coel-testnet bench reply`.

use std::io::Write;
use std::path::PathBuf;

use anyhow::Result;
use coel_node::cli::console::note;
use coel_store::Precision;

use self::machines::{Machines, Pair, REPLY_TOKENS};
use self::situation::Situation;
use super::llama::{Programs, gguf_file};
use super::samples::{Samples, cell};
use crate::checkpoint::shares::Shares;
use crate::laboratory::report::table;
use crate::system::process::Launcher;

mod llama;
mod machines;
mod situation;

const KV_TOKENS: usize = 1024;

/// Arguments of `coel-testnet bench reply`.
#[derive(Debug, clap::Args)]
pub(crate) struct Reply {
    /// A GGUF file, which each machine holds whole.
    #[arg(long, value_name = "FILE")]
    pub gguf: PathBuf,
    /// The situations to measure [default: all].
    #[arg(long, value_enum, value_delimiter = ',')]
    pub only: Vec<Situation>,
    /// A folder with llama.cpp's `llama-bench` and RPC server, which then run on the same machines.
    #[arg(long, value_name = "DIR")]
    pub llama: Option<PathBuf>,
    /// Replies per mesh and situation.
    #[arg(long, value_name = "N", default_value_t = 7, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
}

/// Tokens per second on one machine and on two.
#[derive(Default)]
struct Speeds {
    one: Samples,
    two: Samples,
}

impl Speeds {
    /// The row of the table. The speedup is the median over the rounds.
    fn row(&self, name: &str, parts: [Option<f64>; 2]) -> Vec<String> {
        let speedups = Samples(self.two.0.iter().zip(&self.one.0).map(|(two, one)| two / one).collect());
        let speeds = [cell(self.one.median(), 1), cell(self.two.median(), 1), cell(speedups.median(), 2)];
        [name.to_owned()].into_iter().chain(speeds).chain(parts.map(|parts| cell(parts, 1))).collect()
    }
}

impl Reply {
    pub async fn run(&self, launcher: &Launcher) -> Result<()> {
        let gguf = gguf_file(&self.gguf)?;
        let programs = self.llama.as_deref().map(Programs::find).transpose()?;
        let shares = Shares::of(&gguf, Precision::Exact, KV_TOKENS)?;
        let machines = Machines::new(launcher, &gguf, shares)?;
        let mut rows = Vec::new();
        for situation in Situation::ALL.into_iter().filter(|it| self.only.is_empty() || self.only.contains(it)) {
            note(format_args!("measuring {} ...", situation.name()));
            let mut pair = Pair::start(&machines, situation).await?;
            let mut decode = Speeds::default();
            let mut prefill = Speeds::default();
            let before = pair.parts().await?;
            for round in 0..self.rounds {
                let [one, two] = pair.replies(round).await?;
                decode.one.push(one.decode_tokens_s);
                decode.two.push(two.decode_tokens_s);
                prefill.one.push(one.prefill_tokens_s);
                prefill.two.push(two.prefill_tokens_s);
            }
            let after = pair.parts().await?;
            let tokens = f64::from(self.rounds) * REPLY_TOKENS as f64;
            rows.push(decode.row(situation.name(), [0, 1].map(|kind| Some((after[kind] - before[kind]) / tokens))));
            if situation != Situation::Idle {
                continue;
            }
            rows.push(prefill.row("prefill", [None; 2]));
            if let Some(programs) = &programs {
                let speeds = llama::measure(programs, &machines, &pair.two, self.rounds).await?;
                rows.push(speeds.row("llama.cpp, with RPC on two", [None; 2]));
            }
        }
        let header = ["tokens/s", "one machine", "two", "speedup", "parts per token", "late"];
        Ok(writeln!(std::io::stdout(), "{}", table(header, rows))?)
    }
}
