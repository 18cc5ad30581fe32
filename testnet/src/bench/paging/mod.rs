//! Measures a model that is larger than its nodes' memory: `coel-testnet bench paging`.
//!
//! Each row of the result compares some setups. Each setup is measured once, on a mesh of its own. A setup that fails
//! does not stop the others.

mod llama;
mod nodes;
mod results;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use coel_node::cli::console::note;
use coel_placement::size::Size;
use coel_store::{Precision, Split};

use self::llama::Llama;
use self::nodes::{Disk, Machines, Model};
use self::results::{Results, Setup};
use super::full_size::launcher_of;
use crate::checkpoint::remote;
use crate::progress::{Progress, print_report};
use crate::system::process::Launcher;

/// A disk that needs 8 MB in flight, and is slow enough to be the limit beside two cores.
const DEEP_DISK: Disk = Disk::Emulated { mb_s: 400, latency_us: 20_000 };
/// A prompt that misses most experts, and takes little time to compute.
const DEEP_PROMPT_TOKENS: usize = 128;
const LATENCY_US: u32 = 100;
/// The highest default of `--slow-disk`, which keeps decode disk-bound too.
const SLOW_MB_S_MAX: u32 = 100;

#[derive(Debug, clap::Args)]
pub(crate) struct Paging {
    /// A GGUF file, a checkpoint folder or a Hub name.
    #[arg(long, value_name = "MODEL", default_value = "ibm-granite/granite-3.1-1b-a400m-instruct")]
    model: PathBuf,
    /// The rows to measure [default: all but `uneven`; `llama` and `baseline` only with their flags].
    #[arg(long, value_name = "ROW", value_delimiter = ',')]
    rows: Vec<PagingRow>,
    /// The folder with llama.cpp's `llama-batched-bench`. While it runs, the benchmark occupies all other memory of this machine.
    #[arg(long, value_name = "DIR")]
    llama: Option<PathBuf>,
    /// The micro-batch sizes that llama.cpp tries beside its default, separated by commas.
    #[arg(long, value_name = "N", default_value = "1024,2048", value_delimiter = ',')]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    llama_batches: Vec<u16>,
    /// The `coel` binary of another release, for the row `baseline`.
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// The node's memory in the rows `reads`, `prefill` and `llama` [default: half of what the model needs, but enough for a quarter of the experts].
    #[arg(long, value_name = "SIZE")]
    memory: Option<Size>,
    /// The emulated disk's rate in the rows `reads` and `prefill`, in MB/s.
    #[arg(long, value_name = "N", default_value_t = 2000, value_parser = clap::value_parser!(u16).range(1..))]
    fast_disk: u16,
    /// The emulated disks' rate in the rows `two` and `uneven`, in MB/s [default: the rate at which reads limit the prefill of two nodes, at most 100; --decode shrinks in proportion].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    slow_disk: Option<u16>,
    /// Tokens to prefill. The rows `two` and `uneven` take twice as many.
    #[arg(long, value_name = "N", default_value_t = 2048, value_parser = clap::value_parser!(u16).range(1..))]
    prompt: u16,
    /// Tokens to decode.
    #[arg(long, value_name = "N", default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..))]
    decode: u16,
    /// How the nodes divide the model: `layers`, `experts` or `auto`.
    #[arg(long, value_name = "SPLIT", default_value_t = Split::Auto)]
    split: Split,
    /// Print one JSON document on stdout.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum PagingRow {
    /// Bytes read for a prompt with half the memory, over those of the absent experts.
    Reads,
    /// Prefill with half the memory, over that in memory.
    Prefill,
    /// Prefill and decode with half the memory on the real disk, over llama.cpp's.
    Llama,
    /// The rate of misses on a disk that needs 8 MB in flight.
    Queue,
    /// Two nodes over one, each with memory for a quarter of the experts, and the error of `coel plan`.
    Two,
    /// The error of `coel plan` for two such nodes whose disks differ tenfold.
    Uneven,
    /// Prefill and decode in memory, over those of --baseline.
    Baseline,
}

impl PagingRow {
    fn setups(self) -> &'static [Setup] {
        match self {
            Self::Reads => &[Setup::Half],
            Self::Prefill => &[Setup::InMemory, Setup::Half],
            Self::Llama => &[Setup::RealDisk],
            Self::Queue => &[Setup::DeepQueue],
            Self::Two => &[Setup::One, Setup::Two],
            Self::Uneven => &[Setup::Uneven],
            Self::Baseline => &[Setup::Baseline, Setup::InMemory],
        }
    }
}

impl Paging {
    pub async fn run(&self, launcher: &Launcher, folder: &Path) -> Result<()> {
        let setups = self.setups()?;
        let baseline =
            self.baseline.as_deref().map(|coel| launcher_of(coel, folder)).transpose().context("--baseline")?;
        let mut progress = Progress::new();
        let path = remote::folder(Some(self.model.as_path()), &mut progress).await?;
        let llama = self.llama.as_deref().map(|dir| Llama::find(dir, &path, folder)).transpose()?;
        let longest_prompt = setups.iter().map(|setup| self.prompt_tokens(*setup)).max().unwrap_or(0);
        let model = Model::open(&path, longest_prompt, self.decode.into())?;

        let mut results = Results::default();
        for setup in setups {
            let launcher = match &baseline {
                Some(baseline) if setup == Setup::Baseline => baseline,
                _ => launcher,
            };
            let launcher = launcher.clone().with_node_defaults().with_split(self.split).with_speculation(false);
            note(format_args!("setup: {}", setup.name()));
            let measured = self.machines(setup, &model, &results).measure(launcher, &model, &mut progress).await;
            progress.clear();
            match measured {
                Ok(measured) => _ = results.setups.insert(setup, measured),
                Err(error) => results.failures.push(format!("{}: {error:#}", setup.name())),
            }
        }
        // This comes last, because it empties the page cache.
        if let Some(llama) = llama
            && let Some(coel) = results.setups.get(&Setup::RealDisk)
        {
            let memory_bytes = coel.peak_rss_bytes.max(coel.machines.memory_bytes);
            match llama.measure(memory_bytes, self.prompt, self.decode, &self.llama_batches).await {
                Ok(runs) => results.llama = runs,
                Err(error) => results.failures.push(format!("llama.cpp: {error:#}")),
            }
        }
        let report = if self.json { results.to_json(&self.model).to_string() } else { results.to_string() };
        print_report(&report, self.json)?;
        ensure!(results.failures.is_empty(), "{}", results.failures.join("\n"));
        Ok(())
    }

    /// The setups that the selected rows need.
    fn setups(&self) -> Result<BTreeSet<Setup>> {
        let mut rows = self.rows.clone();
        if rows.is_empty() {
            rows.extend([PagingRow::Reads, PagingRow::Prefill, PagingRow::Queue, PagingRow::Two]);
            rows.extend(self.llama.is_some().then_some(PagingRow::Llama));
            rows.extend(self.baseline.is_some().then_some(PagingRow::Baseline));
        }
        ensure!(self.llama.is_some() || !rows.contains(&PagingRow::Llama), "--rows llama needs --llama");
        ensure!(self.baseline.is_some() || !rows.contains(&PagingRow::Baseline), "--rows baseline needs --baseline");
        let needs_rate =
            self.slow_disk.is_none() && rows.iter().any(|row| matches!(row, PagingRow::Two | PagingRow::Uneven));
        let mut setups: BTreeSet<Setup> = rows.into_iter().flat_map(PagingRow::setups).copied().collect();
        if needs_rate {
            // The default rate of the slow disks is derived from this setup's prefill time.
            setups.insert(Setup::OneCore);
        }
        Ok(setups)
    }

    fn prompt_tokens(&self, setup: Setup) -> usize {
        match setup {
            Setup::Baseline | Setup::InMemory | Setup::Half | Setup::RealDisk => self.prompt.into(),
            Setup::DeepQueue => DEEP_PROMPT_TOKENS,
            Setup::OneCore | Setup::One | Setup::Two | Setup::Uneven => 2 * usize::from(self.prompt),
        }
    }

    fn machines(&self, setup: Setup, model: &Model, earlier: &Results) -> Machines {
        let prompt_tokens = self.prompt_tokens(setup);
        let shares = model.shares(prompt_tokens);
        let quarter_bytes = shares.percent(25);
        let half_bytes = self.memory.map_or(quarter_bytes.max(shares.whole() / 2), |memory| memory.0);
        let roomy_bytes = shares.whole() * 5 / 4;
        let disk = |mb_s: u32| Disk::Emulated { mb_s, latency_us: LATENCY_US };
        let experts_bytes = shares.sizes.experts_bytes(Precision::Exact);
        let one_core = earlier.setups.get(&Setup::OneCore);
        let default_slow_mb_s =
            one_core.map_or(SLOW_MB_S_MAX, |measured| disk_bound_mb_s(experts_bytes, measured.prefill.seconds));
        let slow_mb_s = self.slow_disk.map_or(default_slow_mb_s, u32::from);
        let decode_tokens = match setup {
            // A slower default disk decodes proportionally fewer tokens, which bounds the run's time.
            Setup::One | Setup::Two | Setup::Uneven => {
                (u32::from(self.decode) * default_slow_mb_s).div_ceil(SLOW_MB_S_MAX) as usize
            }
            _ => usize::from(self.decode),
        };
        let machines =
            |memory_bytes, cores, disks| Machines { memory_bytes, cores, disks, prompt_tokens, decode_tokens };
        match setup {
            Setup::Baseline | Setup::InMemory => machines(roomy_bytes, 2, vec![Disk::Real]),
            Setup::Half => machines(half_bytes, 2, vec![disk(self.fast_disk.into())]),
            Setup::RealDisk => machines(half_bytes, 2, vec![Disk::Real]),
            Setup::DeepQueue => machines(quarter_bytes, 2, vec![DEEP_DISK]),
            Setup::OneCore => machines(roomy_bytes, 1, vec![Disk::Real]),
            Setup::One => machines(quarter_bytes, 1, vec![disk(slow_mb_s)]),
            Setup::Two => machines(quarter_bytes, 1, vec![disk(slow_mb_s); 2]),
            Setup::Uneven => machines(quarter_bytes, 1, vec![disk(slow_mb_s), disk(10 * slow_mb_s)]),
        }
    }
}

/// The rate at which each of two nodes reads its absent quarter of the experts in the time that one computes the prompt.
fn disk_bound_mb_s(experts_bytes: u64, compute_s: f64) -> u32 {
    ((experts_bytes as f64 / 4.0 / compute_s / 1e6) as u32).clamp(1, SLOW_MB_S_MAX)
}
