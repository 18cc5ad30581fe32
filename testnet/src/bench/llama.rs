//! llama.cpp's programs, and how the benchmarks divide a model among them.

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
    /// Finds them in the folder of `--llama`.
    pub fn find(dir: &Path) -> Result<Self> {
        std::fs::read_dir(dir).map_err(fault::at(dir)).context("--llama")?;
        let find = |names: &[&str]| {
            let found = names.iter().map(|name| dir.join(name)).find(|path| path.is_file());
            found.with_context(|| format!("--llama {} has no {}", dir.display(), names.join(" or ")))
        };
        Ok(Self { bench: find(&["llama-bench"])?, server: find(&["ggml-rpc-server", "rpc-server"])? })
    }

    /// An RPC server with one thread.
    pub fn server(&self, address: Ipv4Addr, port: u16) -> Command {
        let mut command = Command::new(&self.server);
        command.args(["--host", &address.to_string(), "--port", &port.to_string(), "--threads", "1"]);
        command
    }
}

/// The flags that divide `layers` evenly among `llama-bench` and these servers.
pub(super) fn rpc_flags(servers: &[String], layers: usize) -> [String; 6] {
    // The output head counts as a layer, and stays on the first machine with the embeddings.
    let remote = layers * servers.len() / (servers.len() + 1) + 1;
    ["--rpc", &servers.join(","), "-ngl", &remote.to_string(), "-ot", "^(output|token_embd).*=CPU"].map(String::from)
}
