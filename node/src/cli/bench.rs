//! `coel bench`: benchmarks a model on this machine, optionally against llama.cpp.
//!
//! Each round runs every engine once, so background load slows them equally. Medians are printed.

mod bound;
mod report;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::Context;
use clap::Args;
use coel_kernels::cpu::bench::KernelBench;
use coel_model::offload::meter::{DeviceStats, LayerRecall, OffloadStats};
use coel_model::serve::device_name::Device;
use coel_model::serve::setup::ExecutorKind;
use coel_model::tools::bench::{Bench, read_gb_s};
use coel_model::tools::local::LocalModel;
use coel_os::process::limit_free_heap;
use coel_placement::size::Size;
use coel_weights::folder::ModelFolder;
use coel_weights::input::fault;
use serde::Serialize;
use serde_json::Value;

use self::bound::Bound;
use super::local::LocalArgs;
use super::{Failure, Output, print};
use crate::util::median::median;

/// Buffer size for measuring memory bandwidth; far larger than any CPU cache.
const READ_BYTES: usize = 1 << 30;
const READ_ROUNDS: usize = 5;

/// `coel bench`.
#[derive(Debug, Args)]
#[command(mut_arg("model", |model| {
    let model = model.required(false).required_unless_present_any(["kernels", "report"]);
    model.default_value_if("kernels", "true", ".").default_value_if("report", "true", report::NO_MODEL)
}))]
// The built-in model of --report has fixed precisions.
#[command(mut_arg("precision", |arg| arg.requires("model")))]
#[command(mut_arg("trunk", |arg| arg.requires("model")))]
#[command(mut_arg("kv", |arg| arg.requires("model")))]
#[command(mut_arg("adapter", |arg| arg.conflicts_with_all(["kernels", "report"])))]
pub struct BenchArgs {
    #[command(flatten)]
    local: LocalArgs,
    /// Instead of a model, measure each CPU kernel against this machine's memory bandwidth and peak compute.
    #[arg(long, conflicts_with_all = [
        "model", "precision", "trunk", "kv", "prompt", "gen", "context", "turn", "concurrent", "gguf",
        "llama_bench", "llama_batched_bench",
    ])]
    kernels: bool,
    /// Print versions, the GPU self-check, speed and share of bandwidth, for pasting into a bug report. Needs no model.
    #[arg(long, conflicts_with_all = [
        "kernels", "prompt", "gen", "context", "turn", "concurrent", "rounds", "gguf", "llama_bench", "llama_batched_bench",
    ])]
    report: bool,
    /// Prompt tokens to prefill.
    #[arg(long, value_name = "N", default_value_t = 512, value_parser = tokens)]
    prompt: usize,
    /// Tokens to decode.
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = tokens)]
    r#gen: usize,
    /// Context length at which prefill and decode start. The KV cache is filled with random rows, not computed.
    #[arg(long, value_name = "N", default_value_t = 0)]
    context: usize,
    /// Threads for which to print an upper bound on the CPU's speedup; 0 skips it.
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u16).range(..=256))]
    #[arg(conflicts_with_all = ["kernels", "report"])]
    bound_threads: u16,
    /// Also measure a chat's next turn: the same prompt, whose last N tokens alone are new.
    #[arg(long, value_name = "N", value_parser = tokens)]
    turn: Option<usize>,
    /// Also decode this many sequences at once, each after a prompt of 64 tokens; at most 1024.
    #[arg(long, value_name = "N", value_parser = concurrent)]
    concurrent: Option<usize>,
    /// Rounds; medians are printed.
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// llama.cpp's `llama-bench`, run in every round beside coel with the same threads.
    #[arg(long, value_name = "FILE")]
    llama_bench: Option<PathBuf>,
    /// llama.cpp's `llama-batched-bench`, for --concurrent.
    #[arg(long, value_name = "FILE")]
    llama_batched_bench: Option<PathBuf>,
    /// The model file for llama.cpp: the same shape at the same bits. Defaults to --model if that is a GGUF file.
    #[arg(long, value_name = "FILE")]
    gguf: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

/// Prompt length of each concurrent sequence, in tokens.
const CONCURRENT_PROMPT: usize = 64;
/// Extra KV tokens for each of several sessions, which may leave part of a page unused.
const PAGE_SLACK: usize = 32;

/// One engine's throughput in each round, in tokens per second.
#[derive(Default)]
struct RateSamples {
    prefill: Vec<f64>,
    decode: Vec<f64>,
    concurrent: Vec<f64>,
}

impl RateSamples {
    fn medians(&self) -> Rates {
        Rates {
            prefill_tok_s: median(&self.prefill).unwrap_or(0.0),
            decode_tok_s: median(&self.decode).unwrap_or(0.0),
            concurrent_tok_s: median(&self.concurrent),
        }
    }
}

/// One engine's median throughput, in tokens per second.
#[derive(Debug, Serialize)]
struct Rates {
    prefill_tok_s: f64,
    decode_tok_s: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    concurrent_tok_s: Option<f64>,
}

/// Median decode speed with and without `--adapter`, measured alternately.
#[derive(Debug, Serialize)]
struct AdapterFigures {
    decode_tok_s: f64,
    base_decode_tok_s: f64,
    decode_ratio: f64,
    /// The adapter's peak host memory.
    bytes: u64,
}

impl AdapterFigures {
    /// `rounds` holds each round's rates with and without the adapter. `None` if the model has no adapter.
    fn of(model: &LocalModel, rounds: &[[f64; 2]]) -> Option<Self> {
        let median_of = |figure: fn(&[f64; 2]) -> f64| median(&rounds.iter().map(figure).collect::<Vec<_>>());
        Some(Self {
            decode_tok_s: median_of(|[adapted, _]| *adapted)?,
            base_decode_tok_s: median_of(|[_, base]| *base)?,
            decode_ratio: median_of(|[adapted, base]| adapted / base)?,
            bytes: model.engine.session_options().adapter.as_ref()?.bytes(),
        })
    }
}

#[derive(Debug, Serialize)]
struct Report {
    #[serde(skip)]
    is_dense: bool,
    precision: String,
    trunk: String,
    threads: usize,
    kernel_class: String,
    rounds: u32,
    #[serde(flatten)]
    coel: Rates,
    /// The context before the prompt. It is less than `--context` if the prompt would not fit after that.
    prefill_context: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    bound: Option<Bound>,
    /// Time from the start of model loading to the first token's logits.
    first_token_ms: f64,
    /// Time to first token of a chat's next turn, with and without the prefix cache.
    #[serde(skip_serializing_if = "Option::is_none")]
    turn_ms: Option<[f64; 2]>,
    /// Packed weights read per token.
    bytes_per_token: u64,
    /// KV cache read per token, at the mean context length of the decode.
    kv_read_bytes_per_token: u64,
    /// Memory bandwidth that decode achieves, counting weights and KV cache.
    memory_gb_s: f64,
    /// Memory bandwidth of plain reads.
    read_gb_s: f64,
    memory_share: f64,
    resident_bytes: u64,
    peak_rss_bytes: u64,
    /// Packed weights and KV cache.
    packed_bytes: u64,
    #[serde(flatten)]
    disk_offload: Option<DiskOffloadFigures>,
    #[serde(flatten)]
    device: Option<CpuOffloadFigures>,
    #[serde(skip_serializing_if = "Option::is_none")]
    adapter: Option<AdapterFigures>,
    #[serde(skip_serializing_if = "Option::is_none")]
    llama_cpp: Option<Rates>,
    #[serde(skip_serializing_if = "Option::is_none")]
    without_llama_cpp: Option<&'static str>,
}

/// Statistics for experts offloaded to disk, over all rounds. They cover decode unless they name prefill.
#[derive(Debug, Default, Serialize)]
struct DiskOffloadFigures {
    /// Experts that are paged from disk. `in_memory` of them are cached.
    #[serde(rename = "shelved")]
    on_disk: usize,
    in_memory: usize,
    #[serde(rename = "tier_bytes")]
    disk_cache_bytes: u64,
    /// Share of needed experts that were in memory.
    hit_rate: f64,
    /// Time spent waiting for the disk with nothing to compute.
    stall_ms_per_token: f64,
    read_bytes_per_token: f64,
    /// Bytes read for one prompt.
    prefill_read_bytes: u64,
    /// Share of prefetched experts that were used.
    prefetch_used: f64,
    /// Late recall of expert prediction (see `coel eval --recall`), averaged over layers. A layer is counted only when
    /// the previous layer waited for experts.
    recall: Option<f64>,
    recall_layers: Vec<LayerRecall>,
    #[serde(skip)]
    sums: OffloadStats,
    #[serde(skip)]
    tokens: usize,
}

impl DiskOffloadFigures {
    fn add(&mut self, round: &OffloadStats, tokens: usize) {
        self.sums.add(round);
        self.tokens += tokens;
        let sums = &self.sums;
        let tokens = self.tokens.max(1) as f64;
        self.on_disk = round.on_disk;
        self.in_memory = round.in_memory;
        self.disk_cache_bytes = round.budget_bytes;
        self.hit_rate = sums.hit_rate();
        self.stall_ms_per_token = sums.stall.as_secs_f64() * 1e3 / tokens;
        self.read_bytes_per_token = sums.bytes_read as f64 / tokens;
        self.prefetch_used = sums.prefetch_used as f64 / sums.prefetched.max(1) as f64;
        let [_, late_recall] = sums.mean_recall();
        self.recall = late_recall;
        self.recall_layers = sums.recall.clone();
    }
}

/// Statistics for experts offloaded from a GPU to host memory, over all rounds.
#[derive(Debug, Default, Serialize)]
struct CpuOffloadFigures {
    /// Experts currently on the GPU. The next two fields are their size and their budget.
    device_experts: usize,
    device_bytes: u64,
    device_budget_bytes: u64,
    /// Share of needed experts that were on the device.
    device_hit_rate: f64,
    /// Experts computed on the CPU per token.
    host_experts_per_token: f64,
    /// Bytes uploaded to the GPU per token.
    #[serde(rename = "raised_bytes_per_token")]
    promoted_bytes_per_token: f64,
    /// Bytes uploaded to the GPU for one prompt.
    prefill_uploaded_bytes: u64,
}

impl CpuOffloadFigures {
    /// `None` if nothing is offloaded.
    fn of(sums: &DeviceStats, tokens: usize, prefill_uploaded_bytes: u64) -> Option<Self> {
        let tokens = tokens.max(1) as f64;
        (sums.hits + sums.promoted + sums.on_cpu > 0).then(|| Self {
            device_experts: sums.experts,
            device_bytes: sums.bytes,
            device_budget_bytes: sums.budget_bytes,
            device_hit_rate: sums.hit_rate(),
            host_experts_per_token: sums.on_cpu as f64 / tokens,
            promoted_bytes_per_token: sums.bytes_promoted as f64 / tokens,
            prefill_uploaded_bytes,
        })
    }
}

/// Results over all rounds.
struct Measured {
    prefill_context: usize,
    bound: Option<Bound>,
    first_token_ms: f64,
    turn_ms: Option<[f64; 2]>,
    read_gb_s: f64,
    coel: Rates,
    adapter: Option<AdapterFigures>,
    llama_cpp: Option<Rates>,
    disk_offload: Option<DiskOffloadFigures>,
    device: Option<CpuOffloadFigures>,
}

fn tokens(text: &str) -> anyhow::Result<usize> {
    text.parse().ok().filter(|tokens| *tokens > 0).context("write a number of tokens, at least 1")
}

fn concurrent(text: &str) -> anyhow::Result<usize> {
    let number = text.parse::<usize>().ok().filter(|number| (1..=1024).contains(number));
    number.context("write a number from 1 to 1024")
}

impl BenchArgs {
    /// Runs the benchmark and prints the results.
    pub fn run(mut self) -> Result<(), Failure> {
        if self.report {
            return report::run(self.local, self.output.json);
        }
        if self.kernels {
            return self.run_kernels();
        }
        self.local.fetch()?;
        if self.gguf.is_none() && (self.llama_bench.is_some() || self.llama_batched_bench.is_some()) {
            self.gguf = Some(self.own_gguf()?);
        }
        let threads = self.local.threads();
        // Measured before the model is loaded, because the memory budget also applies to this buffer.
        let read_bytes = self.local.memory().map_or(READ_BYTES, |budget| READ_BYTES.min(budget as usize / 2));
        let plain_read_gb_s = read_gb_s(threads, read_bytes, READ_ROUNDS);
        if self.local.memory().is_none() {
            // As a node does, so that a step's logits do not fault in fresh pages.
            limit_free_heap(u64::MAX);
        }
        let started = Instant::now();
        let model = self.local.open_with(Some(self.kv_tokens()))?;
        let prefill_context =
            self.context.min(model.engine.spec().max_position_embeddings().saturating_sub(self.prompt));
        if prefill_context < self.context {
            super::console::note(format_args!(
                "prefill starts at {prefill_context} tokens, to fit the model's context"
            ));
        }
        let mut bench = Bench::new(&model, 1);
        bench.decode(0, 1)?;
        let first_token_ms = started.elapsed().as_secs_f64() * 1e3;
        model.unmap_offloaded_experts(self.local.dir(), self.local.precision())?;
        let mut coel = RateSamples::default();
        let mut llama = RateSamples::default();
        bench.decode(0, 8)?; // warm-up: touches pages that the first token did not
        let mut disk_offload = DiskOffloadFigures::default();
        let mut cached_turns_ms = Vec::new();
        let mut cold_turns_ms = Vec::new();
        let mut adapter_rounds = Vec::new();
        let mut prefills = OffloadStats::default();
        for _ in 0..self.rounds {
            let before_prefill = model.engine.offload_stats();
            coel.prefill.push(bench.prefill_at(prefill_context, self.prompt)?);
            let before_decode = model.engine.offload_stats();
            prefills.add(&before_decode.since(&before_prefill));
            coel.decode.push(bench.decode(self.context, self.r#gen)?);
            disk_offload.add(&model.engine.offload_stats().since(&before_decode), self.r#gen);
            if self.local.has_adapter() {
                adapter_rounds.push(bench.decode_with_and_without_adapter(self.context, self.r#gen)?);
            }
            if let Some(new_tokens) = self.turn {
                let [cached_s, cold_s] = bench.turn(self.prompt, new_tokens.min(self.prompt))?;
                cached_turns_ms.push(cached_s * 1e3);
                cold_turns_ms.push(cold_s * 1e3);
            }
            if let Some(requests) = self.concurrent {
                coel.concurrent.push(bench.concurrent(requests, CONCURRENT_PROMPT, self.r#gen)?);
            }
            if let (Some(program), Some(gguf)) = (&self.llama_bench, &self.gguf) {
                let [prefill, decode] = self.llama_bench(program, gguf, threads)?;
                llama.prefill.push(prefill);
                llama.decode.push(decode);
            }
            if let (Some(program), Some(gguf), Some(requests)) =
                (&self.llama_batched_bench, &self.gguf, self.concurrent)
            {
                llama.concurrent.push(self.llama_batched_bench(program, gguf, threads, requests)?);
            }
        }
        disk_offload.prefill_read_bytes = prefills.bytes_read / u64::from(self.rounds);
        let prefill_uploaded_bytes = prefills.device.bytes_promoted / u64::from(self.rounds);
        // The speedup bound is skipped when experts are on disk, because waits for them would count as serial time.
        let has_bound = self.bound_threads > 0
            && model.engine.device() == Device::Cpu
            && self.local.executor() == ExecutorKind::Tuned
            && model.engine.offload_stats().on_disk == 0;
        let measured = Measured {
            prefill_context,
            bound: if has_bound { Bound::measure(&self, &mut bench, prefill_context)? } else { None },
            first_token_ms,
            turn_ms: median(&cached_turns_ms).zip(median(&cold_turns_ms)).map(Into::into),
            read_gb_s: plain_read_gb_s,
            coel: coel.medians(),
            adapter: AdapterFigures::of(&model, &adapter_rounds),
            llama_cpp: self.llama_bench.as_ref().map(|_| llama.medians()),
            device: CpuOffloadFigures::of(&disk_offload.sums.device, disk_offload.tokens, prefill_uploaded_bytes),
            disk_offload: (model.engine.offload_stats().on_disk > 0).then_some(disk_offload),
        };
        model.check_files()?;
        let report = self.report(&model, &bench, measured);
        if self.output.json { print::json(&report) } else { report.print() }
    }

    /// The KV pool that the largest measurement needs, in tokens.
    fn kv_tokens(&self) -> usize {
        let prefill = self.context + self.prompt;
        let one_decode = self.context + self.r#gen;
        // With an adapter, two sessions decode side by side.
        let decode = if self.local.has_adapter() { 2 * (one_decode + PAGE_SLACK) } else { one_decode };
        let concurrent = self.concurrent.unwrap_or(0) * (CONCURRENT_PROMPT + self.r#gen + PAGE_SLACK);
        prefill.max(decode).max(concurrent)
    }

    /// The model's GGUF file, or its first shard.
    fn own_gguf(&self) -> Result<PathBuf, Failure> {
        match ModelFolder::open(self.local.dir())? {
            ModelFolder::Checkpoint(checkpoint) if checkpoint.is_gguf() => Ok(checkpoint.dir().to_owned()),
            _ => Err(Failure::usage("llama.cpp needs a GGUF file, and --model is not one; add --gguf FILE")),
        }
    }

    fn run_kernels(&self) -> Result<(), Failure> {
        if !matches!(self.local.device()?, Device::Auto | Device::Cpu) {
            return Err(Failure::usage("--kernels measures the CPU alone; write --device cpu"));
        }
        if self.local.executor() != ExecutorKind::Tuned {
            return Err(Failure::usage("--kernels measures the tuned kernels alone; write --executor tuned"));
        }
        if self.local.memory().is_some_and(|budget| budget < 1 << 30) {
            return Err(Failure::usage("--kernels needs a buffer larger than the CPU caches; write --memory 1GiB"));
        }
        let figures = KernelBench::DEFAULT.run(self.local.threads(), self.rounds as usize);
        if self.output.json {
            return print::json(&figures);
        }
        let share = |rate: f64, limit: f64| format!("{:.0} % of {limit:.1}", 100.0 * rate / limit);
        let rows = figures.into_iter().map(|one| {
            vec![
                one.kernel,
                one.isa.to_owned(),
                one.rows.to_string(),
                format!("{:.1}", one.gb_s),
                share(one.gb_s, one.memory_gb_s),
                format!("{:.1}", one.gmac_s),
                one.ports_gmac_s.map_or_else(|| "-".into(), |limit| share(one.gmac_s, limit)),
            ]
        });
        let table = print::table(&["kernel", "instructions", "rows", "GB/s", "memory", "GMAC/s", "ports"], 2, rows);
        Ok(writeln!(std::io::stdout(), "{} threads, medians of {} rounds\n{table}", self.local.threads(), self.rounds)?)
    }

    fn report(&self, model: &LocalModel, bench: &Bench<'_>, measured: Measured) -> Report {
        let Measured {
            prefill_context,
            bound,
            first_token_ms,
            turn_ms,
            read_gb_s,
            coel,
            adapter,
            llama_cpp,
            disk_offload,
            device,
        } = measured;
        let ledger = model.engine.memory();
        let bytes_per_token = bench.bytes_per_token();
        let mean_context = self.context + self.r#gen / 2;
        let kv_read_bytes_per_token = model.engine.footprint().kv_bytes_read(self.local.kv(), mean_context);
        let memory_gb_s = (bytes_per_token + kv_read_bytes_per_token) as f64 * coel.decode_tok_s / 1e9;
        let without =
            "not measured: give --llama-bench and --gguf (and --llama-batched-bench) to measure it beside coel";
        Report {
            is_dense: model.engine.spec().sparse_layers().next().is_none(),
            precision: self.local.precision().to_string(),
            trunk: self.local.trunk().to_string(),
            threads: self.local.threads(),
            kernel_class: model.engine.class().to_owned(),
            rounds: self.rounds,
            coel,
            prefill_context,
            bound,
            first_token_ms,
            turn_ms,
            bytes_per_token,
            kv_read_bytes_per_token,
            memory_gb_s,
            read_gb_s,
            memory_share: memory_gb_s / read_gb_s,
            resident_bytes: coel_model::system::resident_bytes(),
            peak_rss_bytes: peak_rss_bytes(),
            packed_bytes: ledger.trunk_bytes
                + ledger.expert_bytes
                + ledger.disk_cache_bytes_reserved
                + ledger.disk_cache_bytes_promoted
                + ledger.kv_bytes_reserved,
            disk_offload,
            device,
            adapter,
            without_llama_cpp: llama_cpp.is_none().then_some(without),
            llama_cpp,
        }
    }

    /// llama.cpp's prefill and decode speeds, in tokens per second.
    fn llama_bench(&self, program: &Path, gguf: &Path, threads: usize) -> Result<[f64; 2], Failure> {
        let mut command = Command::new(program);
        command.arg("-m").arg(gguf).args(["-r", "1", "-o", "json"]);
        command.args(["-t", &threads.to_string(), "-p", &self.prompt.to_string(), "-n", &self.r#gen.to_string()]);
        if self.context > 0 {
            command.args(["-d", &self.context.to_string()]);
        }
        let text = output(command, program)?;
        let tests: Vec<Value> = serde_json::from_str(&text).map_err(|error| not_understood(program, &error))?;
        // The prefill test is the one with a nonzero `n_prompt`, and the decode test the one with a nonzero `n_gen`.
        let rate = |field: &str| {
            let test = tests.iter().find(|test| test[field].as_u64().is_some_and(|n| n > 0));
            test.and_then(|test| test["avg_ts"].as_f64()).ok_or_else(|| not_understood(program, &"no avg_ts"))
        };
        Ok([rate("n_prompt")?, rate("n_gen")?])
    }

    /// llama.cpp's total decode throughput over concurrent sequences, in tokens per second.
    fn llama_batched_bench(
        &self,
        program: &Path,
        gguf: &Path,
        threads: usize,
        requests: usize,
    ) -> Result<f64, Failure> {
        let tokens = (CONCURRENT_PROMPT + self.r#gen) * requests;
        let mut command = Command::new(program);
        command.arg("-m").arg(gguf).args(["--output-format", "jsonl", "-c", &tokens.to_string()]);
        command.args(["-npp", &CONCURRENT_PROMPT.to_string(), "-ntg", &self.r#gen.to_string()]);
        command.args(["-npl", &requests.to_string(), "-t", &threads.to_string()]);
        let text = output(command, program)?;
        let lines = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let rate = lines.into_iter().find_map(|line| line["speed_tg"].as_f64());
        rate.ok_or_else(|| not_understood(program, &"no speed_tg"))
    }
}

fn output(mut command: Command, program: &Path) -> Result<String, Failure> {
    let failed = |why: &dyn std::fmt::Display| Failure { message: format!("{}: {why}", program.display()), code: 1 };
    let output = command.output().map_err(|error| failed(&fault::cause(program, &error)))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(failed(&format!("{}; stderr: {}", output.status, stderr.lines().last().unwrap_or_default())));
    }
    String::from_utf8(output.stdout).map_err(|error| failed(&error))
}

fn not_understood(program: &Path, why: &dyn std::fmt::Display) -> Failure {
    Failure { message: format!("{}: cannot parse its output: {why}", program.display()), code: 1 }
}

/// Peak RSS of this process; 0 if the OS does not report it.
fn peak_rss_bytes() -> u64 {
    coel_os::process::memory(std::process::id()).map_or(0, |memory| memory.peak_bytes)
}

impl Report {
    fn print(&self) -> Result<(), Failure> {
        let llama_cpp = self.llama_cpp.as_ref();
        let rates = [
            ("prefill", Some(self.coel.prefill_tok_s), llama_cpp.map(|rates| rates.prefill_tok_s)),
            ("decode", Some(self.coel.decode_tok_s), llama_cpp.map(|rates| rates.decode_tok_s)),
            ("concurrent", self.coel.concurrent_tok_s, llama_cpp.and_then(|rates| rates.concurrent_tok_s)),
        ];
        let rows = rates.into_iter().filter_map(|(name, rate, other)| {
            let rate = rate?;
            let or_dash = |value: Option<String>| value.unwrap_or_else(|| "-".into());
            Some(vec![
                name.to_owned(),
                format!("{rate:.1}"),
                or_dash(other.map(|other| format!("{other:.1}"))),
                or_dash(other.map(|other| format!("{:.2}x", rate / other))),
            ])
        });
        let out = &mut coel_base::text::stdout();
        let precisions = print::weight_precisions(self.is_dense, &self.precision, &self.trunk);
        writeln!(
            out,
            "{precisions}, {} threads, {}, medians of {} rounds",
            self.threads, self.kernel_class, self.rounds
        )?;
        writeln!(out, "{}", print::table(&["tokens/s", "coel", "llama.cpp", "ratio"], 1, rows))?;
        writeln!(
            out,
            "decode reads {} of weights and {} of KV cache per token: {:.1} GB/s, {:.0} % of the {:.1} GB/s that plain reads get",
            Size(self.bytes_per_token),
            Size(self.kv_read_bytes_per_token),
            self.memory_gb_s,
            self.memory_share * 100.0,
            self.read_gb_s
        )?;
        writeln!(
            out,
            "first token {:.0} ms after loading began; resident {} ({:.2} times packed weights and KV cache), peak {}",
            self.first_token_ms,
            Size(self.resident_bytes),
            self.resident_bytes as f64 / self.packed_bytes as f64,
            Size(self.peak_rss_bytes)
        )?;
        if let Some(bound) = &self.bound {
            writeln!(out, "{bound}")?;
        }
        if let Some(AdapterFigures { decode_tok_s, base_decode_tok_s, decode_ratio, bytes }) = self.adapter {
            writeln!(
                out,
                "adapter ({}): decode at {decode_ratio:.3} of the base model's speed, {decode_tok_s:.1} against \
                 {base_decode_tok_s:.1} tokens/s",
                Size(bytes)
            )?;
        }
        if let Some([cached, cold]) = self.turn_ms {
            writeln!(out, "a chat's next turn: first token after {cached:.1} ms, {cold:.1} ms if nothing were cached")?;
        }
        if let Some(disk_offload) = &self.disk_offload {
            writeln!(
                out,
                "{} of {} experts in memory: hit rate {:.0} %, {} read and {:.1} ms stalled per token",
                disk_offload.in_memory,
                disk_offload.on_disk,
                disk_offload.hit_rate * 100.0,
                Size(disk_offload.read_bytes_per_token as u64),
                disk_offload.stall_ms_per_token
            )?;
            writeln!(out, "prefill reads {} of experts from disk per prompt", Size(disk_offload.prefill_read_bytes))?;
        }
        if let Some(device) = &self.device {
            writeln!(
                out,
                "{} experts on the device, {} of {}: hit rate {:.0} %, {:.1} computed on the CPU and {} uploaded per token",
                device.device_experts,
                Size(device.device_bytes),
                Size(device.device_budget_bytes),
                device.device_hit_rate * 100.0,
                device.host_experts_per_token,
                Size(device.promoted_bytes_per_token as u64)
            )?;
            writeln!(out, "prefill uploads {} of experts per prompt", Size(device.prefill_uploaded_bytes))?;
        }
        if let Some(why) = self.without_llama_cpp {
            writeln!(out, "llama.cpp {why}")?;
        }
        Ok(())
    }
}
