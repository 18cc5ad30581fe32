//! Runs `llama-batched-bench` on a mapped file with limited memory. Some releases of `llama-bench` always repack
//! the weights, into memory that cannot be paged.
//!
//! The limit must cover the page cache, and a cgroup needs privileges. So this process occupies all other memory.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use coel_node::cli::console::note;
use coel_placement::size::Size;
use coel_weights::memory::Buffer;
use serde::{Deserialize, Serialize};

use crate::bench::full_size::machine::evict;
use crate::bench::llama::program;
use crate::bench::rig::two_cores;
use crate::system::process::{Process, describe, log_tail, pinned};

/// Memory is occupied in blocks of this size.
const BLOCK_BYTES: u64 = 32 << 20;
/// A guard against hangs.
const RUN_TIMEOUT: Duration = Duration::from_secs(1500);

pub(super) struct Llama {
    program: PathBuf,
    gguf: PathBuf,
    logs: PathBuf,
}

/// llama.cpp's speeds at one micro-batch size.
#[derive(Debug, Serialize)]
pub(super) struct LlamaRun {
    /// `None` for the default.
    pub batch: Option<u16>,
    pub prefill_tokens_s: f64,
    pub decode_tokens_s: f64,
}

/// A line of the program's output, in tokens per second.
#[derive(Deserialize)]
struct Speeds {
    speed_pp: f64,
    speed_tg: f64,
}

impl Llama {
    /// Finds the program in the `--llama` folder, and checks that its memory can be limited.
    pub fn find(dir: &Path, gguf: &Path, logs: &Path) -> Result<Self> {
        ensure!(gguf.is_file(), "--llama needs a GGUF file as --model, and {} is not one", gguf.display());
        let has_swap = fs::read_to_string("/proc/swaps").is_ok_and(|swaps| swaps.lines().count() > 1);
        ensure!(!has_swap, "--llama cannot limit llama.cpp's memory on a machine with swap");
        let is_unlimited = available_bytes()? <= coel_model::system::memory_bytes();
        ensure!(is_unlimited, "--llama cannot limit llama.cpp's memory inside a cgroup with a memory limit");
        Ok(Self { program: program(dir, &["llama-batched-bench"])?, gguf: gguf.into(), logs: logs.into() })
    }

    /// Measures the default micro-batch size, and then each of `batches`.
    pub async fn measure(&self, memory_bytes: u64, prompt: u16, decode: u16, batches: &[u16]) -> Result<Vec<LlamaRun>> {
        note(format_args!("setup: llama.cpp with {}", Size(memory_bytes)));
        let cores = two_cores()?;
        let context = (u32::from(prompt) + u32::from(decode)).next_multiple_of(512);
        evict(&self.gguf)?;
        let _occupied = occupy_all_but(memory_bytes)?;
        let mut runs = Vec::new();
        for batch in std::iter::once(None).chain(batches.iter().copied().map(Some)) {
            let size = batch.map_or_else(|| "default".to_owned(), |batch| batch.to_string());
            note(format_args!("llama.cpp: run {} of {}, micro-batch size {size}", runs.len() + 1, batches.len() + 1));
            let mut command = Command::new(&self.program);
            command.arg("-m").arg(&self.gguf).args(["-t", &cores.len().to_string(), "-c", &context.to_string()]);
            command.args(["--no-repack", "-ngl", "0", "--output-format", "jsonl", "-npl", "1"]);
            // As with coel, decode is measured after a prompt of one token.
            command.args(["-npp", &format!("{prompt},1"), "-ntg", &decode.to_string()]);
            if let Some(batch) = batch {
                command.args(["-b", &batch.to_string(), "-ub", &batch.to_string()]);
            }
            let log = self.logs.join(format!("llama-batched-bench-{}", runs.len()));
            let ended = Process::start(pinned(&cores, &command), &log)?.wait(RUN_TIMEOUT).await;
            let output = fs::read(&log)?;
            let lines = output.split(|byte| *byte == b'\n');
            let speeds: Vec<Speeds> = lines.filter_map(|line| serde_json::from_slice(line).ok()).collect();
            let [long, short] = speeds.as_slice() else {
                bail!("llama-batched-bench {}\n{}", ended.map_or_else(|| "timed out".into(), describe), log_tail(&log));
            };
            runs.push(LlamaRun { batch, prefill_tokens_s: long.speed_pp, decode_tokens_s: short.speed_tg });
        }
        Ok(runs)
    }
}

fn available_bytes() -> Result<u64> {
    coel_os::machine::available_bytes().context("this system does not report its free memory")
}

/// Takes memory until only `bytes` are available.
fn occupy_all_but(bytes: u64) -> Result<Vec<Buffer>> {
    let available = available_bytes()?;
    ensure!(available >= bytes, "needs {} of memory, but {} is free", Size(bytes), Size(available));
    // If memory runs out, the kernel should end this process and no other.
    fs::write("/proc/self/oom_score_adj", "1000").context("cannot raise this process's OOM score")?;
    let mut blocks = Vec::new();
    while available_bytes()? > bytes + BLOCK_BYTES {
        let mut block = Buffer::new(BLOCK_BYTES as usize)?;
        block.as_mut_slice().fill(1);
        blocks.push(block);
    }
    Ok(blocks)
}
