//! Finds llama.cpp's programs, builds their command lines and starts their servers.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use coel_weights::input::fault;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use crate::cluster::client::Client;
use crate::cluster::steps::STEP_LIMIT;
use crate::system::process::{Process, describe, log_tail};

const POLL: Duration = Duration::from_millis(50);

/// `llama-bench` and its RPC server.
pub(super) struct Programs {
    pub bench: PathBuf,
    server: PathBuf,
}

impl Programs {
    /// Finds the programs in the `--llama` folder.
    pub fn find(dir: &Path) -> Result<Self> {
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

/// `llama-server` and its model.
pub(super) struct HttpServer {
    program: PathBuf,
    gguf: PathBuf,
}

impl HttpServer {
    /// Finds the program in the `--llama` folder.
    pub fn find(dir: &Path, gguf: &Path) -> Result<Self> {
        Ok(Self { program: program(dir, &["llama-server"])?, gguf: gguf_file(gguf)? })
    }

    /// A server on loopback that computes on the CPU.
    pub fn command(&self, port: u16, threads: usize, context_tokens: usize) -> Command {
        let mut command = Command::new(&self.program);
        command.arg("-m").arg(&self.gguf).args(["-t", &threads.to_string(), "-c", &context_tokens.to_string()]);
        command.args(["-ngl", "0", "--host", "127.0.0.1", "--port", &port.to_string()]);
        command
    }
}

/// Starts a server, and waits for `ready`. Fails if the server exits first.
pub(super) async fn start(command: Command, log: &Path, ready: impl Future<Output = Result<()>>) -> Result<Process> {
    let mut process = Process::start(command, log).context("cannot start llama.cpp's server")?;
    tokio::select! {
        ready = ready => ready?,
        ended = process.wait(STEP_LIMIT) => {
            bail!("llama.cpp's server {}\n{}", ended.map_or_else(|| "does not respond".into(), describe), log_tail(log));
        }
    }
    Ok(process)
}

/// Starts a `llama-server`, and waits for its first reply to `client`.
pub(super) async fn until_serving(command: Command, log: &Path, client: &Client) -> Result<Process> {
    let replies = async {
        // The grammar makes the reply valid text on random weights too.
        let request = json!({"prompt": "Hello", "max_tokens": 4, "grammar": "root ::= [a-z]+"});
        while client.complete(request.clone()).await.is_err() {
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    };
    start(command, log, replies).await
}

/// Waits until a port accepts connections.
pub(super) async fn until_listening(address: Ipv4Addr, port: u16) {
    while TcpStream::connect((address, port)).await.is_err() {
        tokio::time::sleep(POLL).await;
    }
}

/// The tokens per second in one of `llama-bench`'s results.
pub(super) fn rate(result: &Value) -> Option<f64> {
    result["avg_ts"].as_f64()
}

/// Checks the path that `--gguf` names.
pub(super) fn gguf_file(path: &Path) -> Result<PathBuf> {
    let found = std::fs::metadata(path).map_err(fault::at(path)).context("--gguf")?;
    ensure!(found.is_file(), "--gguf {} is not a file", path.display());
    Ok(path.to_owned())
}

/// The first of `names` that is a file in the folder of `--llama`.
pub(super) fn program(dir: &Path, names: &[&str]) -> Result<PathBuf> {
    std::fs::read_dir(dir).map_err(fault::at(dir)).context("--llama")?;
    let found = names.iter().map(|name| dir.join(name)).find(|path| path.is_file());
    found.with_context(|| format!("--llama {} has no {}", dir.display(), names.join(" or ")))
}

/// The flags that divide `layers` evenly among `llama-bench` and these servers.
pub(super) fn rpc_flags(servers: &[String], layers: usize) -> [String; 6] {
    // The output head counts as a layer, and stays on the first machine with the embeddings.
    let remote = layers * servers.len() / (servers.len() + 1) + 1;
    ["--rpc", &servers.join(","), "-ngl", &remote.to_string(), "-ot", "^(output|token_embd).*=CPU"].map(String::from)
}
