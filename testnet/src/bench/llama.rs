//! Finds llama.cpp's programs, and builds their command lines for the benchmarks.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use coel_model::weights::input::fault;

pub(super) struct Programs {
    pub bench: PathBuf,
    server: PathBuf,
}

impl Programs {
    /// Finds the programs in the `--llama` folder.
    pub fn find(dir: &Path) -> Result<Self> {
        std::fs::read_dir(dir).map_err(fault::at(dir)).context("--llama")?;
        Ok(Self { bench: program(dir, &["llama-bench"])?, server: program(dir, &["ggml-rpc-server", "rpc-server"])? })
    }

    /// A `llama-bench` that runs each test once, without a warm-up, and prints its results in `format`.
    pub fn bench_command(&self, gguf: &Path, threads: usize, format: &str) -> Command {
        let mut command = Command::new(&self.bench);
        command.arg("-m").arg(gguf).args(["-t", &threads.to_string(), "-r", "1", "--no-warmup", "-o", format]);
        command
    }

    /// An RPC server with one thread.
    pub fn server(&self, address: Ipv4Addr, port: u16) -> Command {
        let mut command = Command::new(&self.server);
        command.args(["--host", &address.to_string(), "--port", &port.to_string(), "--threads", "1"]);
        command
    }
}

/// The first of `names` that is a file in the folder of `--llama`.
pub(super) fn program(dir: &Path, names: &[&str]) -> Result<PathBuf> {
    let found = names.iter().map(|name| dir.join(name)).find(|path| path.is_file());
    found.with_context(|| format!("--llama {} has no {}", dir.display(), names.join(" or ")))
}

/// The flags that divide `layers` evenly among `llama-bench` and these servers.
pub(super) fn rpc_flags(servers: &[String], layers: usize) -> [String; 6] {
    // The output head counts as a layer, and stays on the first machine with the embeddings.
    let remote = layers * servers.len() / (servers.len() + 1) + 1;
    ["--rpc", &servers.join(","), "-ngl", &remote.to_string(), "-ot", "^(output|token_embd).*=CPU"].map(String::from)
}
