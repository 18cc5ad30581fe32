//! llama.cpp's decode on the same cores and link: alone, and with half of the layers on its RPC server.

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::Speeds;
use super::machines::{Machines, REPLY_TOKENS};
use crate::bench::llama::{Programs, rate, rpc_flags, start, until_listening};
use crate::bench::rig::Rig;
use crate::bench::samples::Samples;
use crate::network::{self, switch};
use crate::system::process::pinned;

const PORT: u16 = 50052;

pub(super) async fn measure(programs: &Programs, machines: &Machines, rig: &Rig, rounds: u32) -> Result<Speeds> {
    let address = switch::address(1);
    let host = rig.host(1);
    let server = host.run(&pinned(&machines.cores[1..], &programs.server(address, PORT)));
    let listens = network::visit(host.namespace(), move || until_listening(address, PORT));
    let _server = start(server, &rig.mesh.folder().join("rpc-server.log"), listens).await?;
    let remote = rpc_flags(&[format!("{address}:{PORT}")], machines.shares.layers());
    let one = decode(programs, machines, rig, &[], rounds).await?;
    Ok(Speeds { one, two: decode(programs, machines, rig, &remote, rounds).await? })
}

async fn decode(programs: &Programs, machines: &Machines, rig: &Rig, flags: &[String], rounds: u32) -> Result<Samples> {
    let mut command = programs.bench_command(&machines.gguf, 1, "json");
    // The first test warms up.
    let lengths = format!("8{}", format!(",{REPLY_TOKENS}").repeat(rounds as usize));
    command.args(flags).args(["-p", "0", "-n", &lengths]);
    let mut command = tokio::process::Command::from(rig.host(0).run(&pinned(&machines.cores[..1], &command)));
    let output = command.kill_on_drop(true).output().await.context("cannot run llama-bench")?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "llama-bench failed: {}", errors.lines().last().unwrap_or("no message"));
    let tests: Vec<Value> = serde_json::from_slice(&output.stdout).context("llama-bench printed no JSON")?;
    let rates = tests.iter().skip(1).map(rate).collect::<Option<_>>();
    rates.map(Samples).context("llama-bench reported no avg_ts")
}
