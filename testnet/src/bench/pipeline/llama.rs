//! Runs llama.cpp on the same machines, cores and links as coel, with the second half of the layers on its RPC server.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};

use super::machines::Machines;
use super::{OUTPUT_TOKENS, PROMPT_TOKENS, SETUPS};
use crate::bench::llama::{Programs, gguf_file, rate, rpc_flags, start, until_listening};
use crate::bench::rig::Link;
use crate::network::{self, switch};
use crate::system::process::{Process, pinned};

const PORT: u16 = 50052;
/// The length of the first test of each kind, which loads the model and warms up.
const WARM_UP_TOKENS: usize = 8;

/// One measurement.
#[derive(Debug, Clone, Copy)]
pub(super) struct Test {
    /// An index into [`SETUPS`].
    pub setup: usize,
    pub is_prefill: bool,
}

pub(super) struct Llama {
    programs: Programs,
    gguf: PathBuf,
    /// The RPC server, started by the first test that needs it.
    serving: Option<Process>,
}

impl Llama {
    /// Checks that the programs and the model exist.
    pub fn find(dir: &Path, gguf: &Path) -> Result<Self> {
        Ok(Self { programs: Programs::find(dir)?, gguf: gguf_file(gguf)?, serving: None })
    }

    /// Runs the tests, and returns each with its tokens per second.
    pub async fn measure(&mut self, machines: &Machines, tests: Vec<Test>) -> Result<Vec<(Test, f64)>> {
        let (alone, linked): (Vec<_>, Vec<_>) = tests.into_iter().partition(|test| SETUPS[test.setup].is_none());
        let mut results = Vec::new();
        if !alone.is_empty() {
            results.extend(self.run(machines, &alone, &[]).await?);
        }
        if !linked.is_empty() {
            self.serve(machines).await?;
            let flags = rpc_flags(&[format!("{}:{PORT}", switch::address(1))], machines.shares.layers());
            results.extend(self.run(machines, &linked, &flags).await?);
        }
        Ok(results)
    }

    async fn serve(&mut self, machines: &Machines) -> Result<()> {
        if self.serving.is_some() {
            return Ok(());
        }
        let address = switch::address(1);
        let log = machines.two.mesh.folder().join("rpc-server.log");
        let command = self.programs.server(address, PORT);
        let host = machines.two.host(1);
        let listens = network::visit(host.namespace(), move || until_listening(address, PORT));
        self.serving = Some(start(host.run(&pinned(&machines.cores[1..], &command)), &log, listens).await?);
        Ok(())
    }

    /// Runs all tests in one `llama-bench` process, which loads the model over a fast link. The link is reconfigured
    /// whenever the process announces the next test.
    async fn run(&self, machines: &Machines, tests: &[Test], flags: &[String]) -> Result<Vec<(Test, f64)>> {
        let mut command = self.programs.bench_command(&self.gguf, 1, "json");
        command.args(flags).arg("--progress");
        // `llama-bench` runs all prefill tests before the decode tests. `None` stands for a warm-up.
        let mut order = Vec::new();
        for (flag, is_prefill, tokens) in [("-p", true, PROMPT_TOKENS), ("-n", false, OUTPUT_TOKENS)] {
            let tests: Vec<_> = tests.iter().filter(|test| test.is_prefill == is_prefill).collect();
            let test_lengths = format!(",{tokens}").repeat(tests.len());
            command.args([flag, &format!("{WARM_UP_TOKENS}{test_lengths}")]);
            order.push(None);
            order.extend(tests.into_iter().copied().map(Some));
        }
        let mut command =
            tokio::process::Command::from(machines.two.host(0).run(&pinned(&machines.cores[..1], &command)));
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        machines.two.connect(Link::LOADING);
        let mut child = command.spawn().with_context(|| format!("cannot run {}", self.programs.bench.display()))?;
        let mut lines = BufReader::new(child.stderr.take().context("llama-bench has no stderr")?).lines();
        let follow = async {
            let mut started = 0;
            let mut last = String::new();
            while let Ok(Some(line)) = lines.next_line().await {
                if line.starts_with("llama-bench: benchmark ") && line.ends_with(": starting") {
                    let link = order.get(started).and_then(|test| SETUPS[test.as_ref()?.setup]);
                    machines.two.connect(link.unwrap_or(Link::LOADING));
                    started += 1;
                }
                last = line;
            }
            (started, last)
        };
        let ((started, last), output) = tokio::join!(follow, child.wait_with_output());
        let output = output?;
        ensure!(output.status.success(), "llama-bench failed ({}): {last}", output.status);
        let rows: Vec<Value> = serde_json::from_slice(&output.stdout).context("llama-bench printed no JSON")?;
        ensure!(
            started == order.len() && rows.len() == order.len(),
            "llama-bench announced {started} tests and reported {}, instead of {}",
            rows.len(),
            order.len()
        );
        let mut measured = Vec::new();
        for (test, row) in order.into_iter().zip(rows) {
            let Some(test) = test else { continue };
            measured.push((test, rate(&row).context("llama-bench reported no avg_ts")?));
        }
        Ok(measured)
    }
}
