//! Compares one machine with two on three kinds of link, for coel and llama.cpp RPC: `coel-testnet bench pipeline`.
//!
//! A machine is a network namespace and one core. Both meshes run throughout, and each round measures every setup once,
//! in the reverse order of the round before. A figure is the median of its rounds.

mod copy;
mod llama;
pub(super) mod machines;
mod pause;
mod results;

use std::io::Write;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use coel_store::Split;
use coel_weights::input::target;

use self::llama::{Llama, Test};
use self::machines::Machines;
use self::results::Results;
use super::rig::Link;
use crate::checkpoint::remote;
use crate::cluster::client::Client;
use crate::cluster::layout::Route;
use crate::network::{self, switch};
use crate::progress::Progress;
use crate::system::process::Launcher;

/// One machine, then two on each link.
const SETUPS: [Option<Link>; 4] =
    [None, Some(Link::GIGABIT), Some(Link { rtt_ms: 5.0, mbit_s: 100.0 }), Some(Link { rtt_ms: 20.0, mbit_s: 100.0 })];
/// Indices into [`SETUPS`].
const ONE_MACHINE: usize = 0;
const TWO_ON_GIGABIT: usize = 1;
const SHORT_PROMPT_TOKENS: usize = 4;
const PROMPT_TOKENS: usize = 512;
const OUTPUT_TOKENS: usize = 64;
/// Decode is measured in short samples, each paired with a single-machine sample, because a machine's speed drifts
/// within seconds.
const DECODE_PAIRS: usize = 4;
const DECODE_TOKENS: usize = 32;
const BATCH_REQUESTS: usize = 16;
/// Enough for a long prompt and its reply, or for the concurrent requests.
const KV_TOKENS: usize = 2560;
/// The interval of round-trip probes while coel runs.
const PROBE_PERIOD: Duration = Duration::from_millis(50);

#[derive(Debug, clap::Args)]
pub(crate) struct Pipeline {
    /// A checkpoint folder or a Hub name [default: the bundled model].
    #[arg(long, value_name = "MODEL")]
    model: Option<PathBuf>,
    /// The folder with llama.cpp's `llama-bench` and RPC server.
    #[arg(long, value_name = "DIR", requires = "gguf")]
    llama: Option<PathBuf>,
    /// The same model for llama.cpp, at Q4_0.
    #[arg(long, value_name = "FILE", requires = "llama")]
    gguf: Option<PathBuf>,
    /// Keep the imported model in this folder, and reuse it if it is there already.
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// The rows to measure.
    #[arg(long, value_name = "ROW", value_delimiter = ',', default_value = "decode,prefill,long-prefill,batch,pause")]
    rows: Vec<Row>,
    /// Measurements of each figure.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// How two machines divide the model: `layers`, `experts` or `auto`. The row `pause` is measured only with `layers`.
    #[arg(long, value_name = "SPLIT", default_value_t = Split::Layers)]
    split: Split,
    /// The nodes' `--priority`. At `normal` a stage polls for its next step; at `low` it sleeps.
    #[arg(long, value_name = "PRIORITY", default_value = "normal", value_parser = ["normal", "low"])]
    priority: String,
    /// Print one JSON document on stdout.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Row {
    /// Short replies on each link, each compared with the same reply on a single machine.
    Decode,
    /// A prompt of 512 tokens, on each link.
    Prefill,
    /// A prompt of 2,048 tokens at 1 Gbit/s.
    LongPrefill,
    /// 16 concurrent requests at 1 Gbit/s.
    Batch,
    /// The pause when a replicated stage is killed at 2,048 tokens of context.
    Pause,
    /// The same, only with a warm standby.
    Standby,
    /// Decode at 12 ms and 50 Mbit/s during a background copy. It cannot be combined with other rows.
    Copy,
}

impl Pipeline {
    pub async fn run(&self, launcher: &Launcher) -> Result<()> {
        let mut progress = Progress::new();
        let results = self.measure(launcher.clone().with_split(self.split), &mut progress).await;
        progress.clear();
        Ok(writeln!(std::io::stdout(), "{}", results?)?)
    }

    fn has(&self, row: Row) -> bool {
        self.rows.contains(&row)
    }

    async fn measure(&self, launcher: Launcher, progress: &mut Progress) -> Result<String> {
        ensure!(!self.has(Row::Copy) || self.rows.len() == 1, "--rows copy cannot be combined with other rows");
        let is_pause = |row: &Row| matches!(row, Row::Pause | Row::Standby);
        let has_pause = self.rows.iter().any(is_pause) && self.split == Split::Layers;
        ensure!(has_pause || !self.rows.iter().all(is_pause), "--rows pause needs --split layers");
        if let Some(folder) = self.keep.as_deref() {
            target::check_folder(folder)?;
        }
        let programs = self.llama.as_deref().zip(self.gguf.as_deref());
        let mut llama = programs.map(|(dir, gguf)| Llama::find(dir, gguf)).transpose()?;
        let model = remote::folder(self.model.as_deref(), progress).await?;
        let mut machines =
            Machines::start(launcher, &model, self.keep.as_deref(), &self.priority, KV_TOKENS, progress).await?;
        if self.has(Row::Copy) {
            return copy::measure(machines, self.json).await;
        }
        let mut results = Results::new(&model, self.split, &self.priority, machines.long_tokens);
        for round in 0..self.rounds {
            let mut order: Vec<_> = (0..SETUPS.len()).collect();
            if round % 2 == 1 {
                order.reverse();
            }
            progress.step(format!("round {} of {}", round + 1, self.rounds));
            // llama.cpp decodes before coel in rounds 1, 3 and so on, and after it in the others.
            let is_llama_first = round % 2 == 0;
            if is_llama_first && let Some(llama) = &mut llama {
                self.measure_llama(llama, &machines, round, &order, &mut results).await?;
            }
            for row in [Row::Decode, Row::Prefill, Row::LongPrefill, Row::Batch] {
                let is_on_every_link = matches!(row, Row::Decode | Row::Prefill);
                for &setup in &order {
                    let applies = is_on_every_link || matches!(setup, ONE_MACHINE | TWO_ON_GIGABIT);
                    if self.has(row) && applies {
                        measure_row(&mut machines, row, setup, &mut results).await?;
                    }
                }
                if row == Row::Decode
                    && !is_llama_first
                    && let Some(llama) = &mut llama
                {
                    self.measure_llama(llama, &machines, round, &order, &mut results).await?;
                }
            }
            progress.done(&format!("round {} is measured", round + 1));
        }
        drop(llama);
        if has_pause {
            // The pause is compared with one machine's long prefill.
            if self.has(Row::Pause) && !self.has(Row::LongPrefill) {
                measure_row(&mut machines, Row::LongPrefill, ONE_MACHINE, &mut results).await?;
            }
            let standby_settings: &[bool] = if self.has(Row::Pause) { &[false, true] } else { &[true] };
            pause::measure(machines, self.rounds, standby_settings, &mut results, progress).await?;
        }
        Ok(if self.json { results.to_json().to_string() } else { results.to_string() })
    }

    /// Measures llama.cpp for one round, on the setups in this order.
    async fn measure_llama(
        &self,
        llama: &mut Llama,
        machines: &Machines,
        round: u8,
        order: &[usize],
        results: &mut Results,
    ) -> Result<()> {
        // llama.cpp's prefill would take half of the run's time, so it is measured only in the first round.
        let mut tests = Vec::new();
        if round == 0 && self.has(Row::Prefill) {
            tests.extend(order.iter().map(|&setup| Test { setup, is_prefill: true }));
        }
        if self.has(Row::Decode) {
            tests.extend(order.iter().map(|&setup| Test { setup, is_prefill: false }));
        }
        for (test, tokens_s) in llama.measure(machines, tests).await? {
            let setup = &mut results.setups[test.setup];
            let samples = if test.is_prefill { &mut setup.llama_prefill } else { &mut setup.llama_decode };
            samples.push(tokens_s);
        }
        Ok(())
    }
}

/// Measures a row on a setup for one round.
async fn measure_row(machines: &mut Machines, row: Row, setup: usize, results: &mut Results) -> Result<()> {
    if row != Row::Decode {
        let client = machines.prepare(SETUPS[setup]).await?;
        return sample(machines, &client, row, setup, results).await;
    }
    // The single machine is measured in pairs with each link, so it needs no samples of its own.
    let Some(link) = SETUPS[setup] else { return Ok(()) };
    let mut pair = [(ONE_MACHINE, machines.prepare(None).await?), (setup, machines.prepare(Some(link)).await?)];
    for _ in 0..DECODE_PAIRS {
        for (setup, client) in &pair {
            sample(machines, client, row, *setup, results).await?;
        }
        results.pair_last_decodes(setup);
        pair.reverse();
    }
    Ok(())
}

/// Adds one sample.
async fn sample(machines: &mut Machines, client: &Client, row: Row, setup: usize, results: &mut Results) -> Result<()> {
    let link = SETUPS[setup];
    let (requests, prompt_tokens, output_tokens) = match row {
        Row::Decode | Row::Copy => (1, SHORT_PROMPT_TOKENS, DECODE_TOKENS),
        Row::Prefill => (1, PROMPT_TOKENS.min(machines.long_tokens), 1),
        Row::LongPrefill | Row::Pause | Row::Standby => (1, machines.long_tokens, 1),
        Row::Batch => (BATCH_REQUESTS, SHORT_PROMPT_TOKENS, OUTPUT_TOKENS),
    };
    let bodies = (0..requests).map(|_| machines.request(prompt_tokens, output_tokens)).collect();
    // Probe the link's round-trip time during the requests. Dropping the sender stops the probes.
    let (keep_probing, stop_signal) = mpsc::channel::<()>();
    let probe = async move || {
        crate::system::priority::prioritize_thread();
        let mut round_trips = Vec::new();
        // The thread has nothing else to do, so it may block.
        while link.is_some() && stop_signal.recv_timeout(PROBE_PERIOD) == Err(RecvTimeoutError::Timeout) {
            round_trips.push(network::round_trip(switch::address(1)).await.as_secs_f64() * 1e3);
        }
        round_trips
    };
    let probe = tokio::spawn(network::visit(machines.two.host(0).namespace(), probe));
    let begun = Instant::now();
    let replies = client.complete_all(bodies).await?;
    let elapsed_s = begun.elapsed().as_secs_f64();
    drop(keep_probing);
    let round_trips = probe.await??;
    for reply in &replies {
        ensure!(reply.cached_tokens() == 0, "a prompt hit the prefix cache, which would distort the result");
        ensure!(reply.failovers() == 0, "a request failed over, which would distort the result");
        ensure!(reply.usage["completion_tokens"] == output_tokens, "a reply ended early: {}", reply.usage);
    }
    let reply = &replies[0];
    let figures = &mut results.setups[setup];
    figures.route = Route::of_usage(&reply.usage);
    let prefill_tokens_s = prompt_tokens as f64 / reply.first_token_s();
    match row {
        Row::Decode | Row::Copy => {
            figures.decode.push((output_tokens - 1) as f64 / (reply.last_token_s() - reply.first_token_s()));
            figures.decode_rtt_ms.0.extend(round_trips);
        }
        Row::Prefill => {
            figures.prefill.push(prefill_tokens_s);
            figures.prefill_rtt_ms.0.extend(round_trips);
        }
        Row::LongPrefill | Row::Pause | Row::Standby => figures.long_prefill.push(prefill_tokens_s),
        Row::Batch => figures.batch.push((requests * output_tokens) as f64 / elapsed_s),
    }
    Ok(())
}
