//! Measures the pause in a reply when a replicated stage is killed.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use super::ONE_MACHINE;
use super::machines::Machines;
use super::results::Results;
use crate::bench::rig::Link;
use crate::cluster::client::Client;
use crate::cluster::mesh::Mesh;
use crate::cluster::node::Start;
use crate::cluster::stages::{self, Goal};
use crate::progress::Progress;

/// The stage is killed after this many tokens of the reply. With a standby, the kill is delayed in steps of this many
/// tokens until the standby has caught up.
const TOKENS_BEFORE: usize = 16;
/// The pause is the longest gap among this many tokens after the kill.
const TOKENS_AFTER: usize = 8;
/// The largest lag, in positions, at which a standby counts as caught up.
const STANDBY_LAG: usize = 48;

/// Adds a replica of each stage, and kills the remote stage of a long request `rounds` times for each value of
/// `--standby`.
pub(super) async fn measure(
    mut machines: Machines,
    rounds: u8,
    standbys: &[bool],
    results: &mut Results,
    progress: &mut Progress,
) -> Result<()> {
    progress.step("two more machines replicate the stages");
    machines.two.connect(Link::LOADING);
    machines.grow(4).await?;
    stages::wait_for_new(&mut machines.two.mesh, Goal::REPLICATED).await?;
    progress.done("every stage has a replica");
    let whole_prefill_s =
        results.setups[ONE_MACHINE].long_prefill.median().map(|rate| machines.long_tokens as f64 / rate);
    machines.two.connect(Link::GIGABIT);
    let flags = machines.two.mesh.nodes()[0].spec().flags.clone();
    for &standby in standbys {
        progress.step(format!("killing a stage with --standby {standby}"));
        let entry = machines.two.mesh.node(0);
        entry.stop().await;
        entry.set_flags([flags.clone(), vec!["--standby".into(), standby.to_string().into()]].concat());
        entry.start(&Start::Again).await?;
        for _ in 0..rounds {
            let Kill { after_tokens, layers, replayed, pause } = kill_once(&mut machines, standby).await?;
            if standby {
                results.standby_pause_s.push(pause.as_secs_f64());
                results.standby_kill_tokens.push(after_tokens as f64);
                results.standby_replayed.push(replayed);
            } else {
                results.pause_s.push(pause.as_secs_f64());
            }
            let share = layers as f64 / machines.shares.layers() as f64;
            if let Some(seconds) = whole_prefill_s {
                results.stage_prefill_s.push(seconds * share);
            }
        }
        progress.done(&format!("the pause with --standby {standby} is measured"));
    }
    Ok(())
}

struct Kill {
    /// The tokens of the reply before the kill.
    after_tokens: usize,
    /// The number of layers that were lost.
    layers: usize,
    /// The positions that the replica had to compute.
    replayed: f64,
    pause: Duration,
}

async fn kill_once(machines: &mut Machines, standby: bool) -> Result<Kill> {
    let layouts = stages::wait_for(&mut machines.two.mesh, Goal::REPLICATED).await?;
    let shares = &machines.shares;
    let prompt_tokens = machines.long_tokens;
    let max_tokens = shares.kv_tokens.min(shares.context_tokens()) - prompt_tokens;
    let body = machines.request(prompt_tokens, max_tokens);
    let client = machines.two.client()?;
    let mesh = &mut machines.two.mesh;
    let before = client.metrics().await?;
    // The increase of one of the entry node's counters since the request began.
    let grown = async |name| anyhow::Ok(client.metrics().await?.get(name)? - before.get(name)?);

    let mut reply = client.start(body);
    let mut after_tokens = TOKENS_BEFORE;
    // Find out which replica is on the route: it computes a batch for each token, whereas a standby computes far fewer.
    reply.receives(1).await;
    let batches_before = batches(mesh).await?;
    reply.receives(reply.received() + TOKENS_AFTER).await;
    let batches_after = batches(mesh).await?;
    let victim = (1..batches_after.len())
        .max_by_key(|node| batches_after[*node] - batches_before[*node])
        .context("there is no remote stage")?;
    let layers = layouts[0].stages_of(mesh.nodes()[victim].name()).map(|stage| stage.range().len()).sum();
    // Wait for `after_tokens`. With a standby, keep raising that count until the standby has caught up, as long as the
    // reply has enough tokens left to measure the pause.
    while reply.receives(after_tokens).await && standby {
        let can_delay = after_tokens + TOKENS_BEFORE + 2 * TOKENS_AFTER < max_tokens;
        if !can_delay {
            break;
        }
        let primed = grown("coel_stage_positions_primed_total").await? as usize;
        let has_caught_up = primed + STANDBY_LAG >= prompt_tokens + after_tokens;
        if has_caught_up {
            break;
        }
        after_tokens += TOKENS_BEFORE;
    }
    // Kill right after a token arrives, so that the first gap is timed from that token.
    reply.receives(reply.received() + 1).await;
    let mut last_token_at = Instant::now();
    let mut pause = Duration::ZERO;
    let victim = mesh.node(victim);
    // Do not wait for the process to exit, since that includes the time to free its memory.
    victim.signal(coel_os::child::Signal::Kill);
    for _ in 0..TOKENS_AFTER {
        if !reply.receives(reply.received() + 1).await {
            reply.finish().await?.complete()?;
            bail!("the reply ended before its stage was killed");
        }
        let previous = std::mem::replace(&mut last_token_at, Instant::now());
        pause = pause.max(previous.elapsed());
    }
    // The node updates its counters ten times a second.
    tokio::time::sleep(Duration::from_millis(200)).await;
    drop(reply);
    ensure!(grown("coel_stage_failovers_total").await? > 0.0, "the request ended without failing over");
    let replayed = grown("coel_stage_positions_replayed_total").await?;
    victim.kill();
    victim.start(&Start::Again).await?;
    Ok(Kill { after_tokens, layers, replayed, pause })
}

/// The number of batches that each node has computed.
async fn batches(mesh: &Mesh) -> Result<Vec<u64>> {
    let mut counts = Vec::new();
    for node in mesh.nodes() {
        counts.push(Client::of(node)?.metrics().await?.get("coel_flights_total")? as u64);
    }
    Ok(counts)
}
