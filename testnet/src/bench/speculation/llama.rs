//! Two `llama-server` processes pinned to one core: one without speculation, and one in n-gram mode.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::{KV_TOKENS, request};
use crate::bench::llama::program;
use crate::bench::pipeline::machines::Machines;
use crate::cluster::client::Client;
use crate::system::process::{Process, pinned};

/// Each server's port and `--spec-type`. `ngram-mod` is avoided because it would draft from the replies of earlier
/// rounds.
const MODES: [(u16, &str); 2] = [(8080, "none"), (8081, "ngram-simple")];
const START_LIMIT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(200);

/// Checks that the server binary and the model exist, and returns both paths.
pub(super) fn find<'a>(dir: &Path, gguf: &'a Path) -> Result<(PathBuf, &'a Path)> {
    let server = program(dir, &["llama-server"])?;
    ensure!(gguf.is_file(), "--gguf {} is not a file", gguf.display());
    Ok((server, gguf))
}

pub(super) struct Servers(Vec<(Client, Process)>);

impl Servers {
    /// Starts both servers in the network namespace of the single-machine mesh, and waits for a reply from each.
    pub async fn start(server: &Path, gguf: &Path, machines: &Machines) -> Result<Self> {
        let (rig, mut servers) = (&machines.one, Vec::new());
        for (port, mode) in MODES {
            let mut command = Command::new(server);
            command.arg("-m").arg(gguf).args(["-t", "1", "-ngl", "0", "-np", "1", "-c", &KV_TOKENS.to_string()]);
            command.args(["--host", "127.0.0.1", "--port", &port.to_string(), "--spec-type", mode]);
            let log = rig.mesh.folder().join(format!("llama-{mode}.log"));
            let mut process = Process::start(rig.host(0).run(&pinned(&machines.cores[..1], &command)), &log)?;
            let (client, begun) = (rig.client()?.at_port(port), Instant::now());
            while let Err(error) = client.complete(request("Hello", 4)).await {
                ensure!(
                    process.wait(POLL).await.is_none() && begun.elapsed() < START_LIMIT,
                    "llama-server does not serve: {error:#}\n{}",
                    std::fs::read_to_string(&log).unwrap_or_default()
                );
            }
            servers.push((client, process));
        }
        Ok(Self(servers))
    }

    pub fn client(&self, speculates: bool) -> Client {
        self.0[usize::from(speculates)].0.clone()
    }
}
