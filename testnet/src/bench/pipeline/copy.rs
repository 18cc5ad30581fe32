//! Measures decode on two machines while the second copies the model as a disk replica.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::machines::Machines;
use super::{DECODE_TOKENS, SHORT_PROMPT_TOKENS};
use crate::bench::rig::Link;
use crate::bench::samples::{Figure, Samples};
use crate::cluster::client::Client;
use crate::cluster::layout::Route;
use crate::cluster::stages::{self, Goal};

const SENT: &str = "coel_weights_sent_bytes_total";
const LINK: Link = Link { rtt_ms: 12.0, mbit_s: 50.0 };
/// A copy that sends this much in two seconds is not paced.
const UNPACED_BYTES: f64 = 2e6;
const REPEATS_MAX: usize = 8;

/// The copy is switched on and off four times, because a machine's speed drifts. Each time, it is running at full speed
/// when the first request arrives.
pub(super) async fn measure(mut machines: Machines, json: bool) -> Result<String> {
    let client = machines.prepare(Some(LINK)).await?;
    let mut alone = Samples::default();
    let mut copying = Samples::default();
    let mut copy_bytes_s = Samples::default();
    let mut routes = Vec::<String>::new();
    let mut repeats = 0;
    // Five phases of four replies without a copy alternate with four phases of five replies during one.
    for phase in 0..9 {
        let copies = phase % 2 == 1;
        let replicas = if copies { "2" } else { "1" };
        let replies = if copies { 5 } else { 4 };
        machines.two.mesh.nodes()[0].run(&["model", "replicas", replicas]).await?;
        until_copy_is(copies, &mut machines).await?;
        let samples = if copies { &mut copying } else { &mut alone };
        let wanted = samples.0.len() + replies;
        while samples.0.len() < wanted {
            let before = sent_bytes(&client).await?;
            let reply = client.complete(machines.request(SHORT_PROMPT_TOKENS, DECODE_TOKENS)).await?;
            let sent = sent_bytes(&client).await? - before;
            // A change of layout interrupts the copy, and has downloads of its own.
            let has_copied = sent > 0.0;
            if has_copied != copies {
                repeats += 1;
                ensure!(repeats <= REPEATS_MAX, "weights keep moving without a copy, or the copy keeps stopping");
                until_copy_is(copies, &mut machines).await?;
                continue;
            }
            if copies {
                copy_bytes_s.push(sent / reply.last_token_s());
            }
            samples.push((DECODE_TOKENS - 1) as f64 / (reply.last_token_s() - reply.first_token_s()));
            routes.push(Route::of_usage(&reply.usage).to_string());
        }
    }
    routes.dedup();
    let usual = alone.median().context("no replies")?;
    let median = copying.median().context("no replies")?;
    let slowest = |speeds: &Samples| speeds.0.iter().copied().fold(f64::INFINITY, f64::min);
    let worst = slowest(&copying);
    let worst_alone = slowest(&alone);
    let figures = [("median", median, 0.95), ("worst", worst, 0.85)].map(|(name, speed, goal)| {
        Figure::new(format!("decode during a copy over decode without, {name}"), speed / usual, goal, goal, false)
    });
    if json {
        let all = serde_json::json!({
            "figures": figures, "alone": alone, "copying": copying, "copy_bytes_s": copy_bytes_s,
            "worst_alone": worst_alone / usual, "routes": routes, "repeats": repeats,
        });
        return Ok(all.to_string());
    }
    Ok(format!(
        "{}\nworst reply without a copy: {:.2} of the median\nroute changes: {}\nrepeated replies: {repeats}",
        Figure::table(figures.into()),
        worst_alone / usual,
        routes.len() - 1
    ))
}

async fn sent_bytes(client: &Client) -> Result<f64> {
    client.metrics().await?.get(SENT)
}

/// Waits until the layout is stable, and the copy runs at full speed or has stopped. A changed setting makes the leader
/// plan again, which may move layers.
async fn until_copy_is(is_running: bool, machines: &mut Machines) -> Result<()> {
    stages::wait_for(&mut machines.two.mesh, Goal::SERVING).await?;
    let client = machines.prepare(Some(LINK)).await?;
    let begun = Instant::now();
    loop {
        let before = sent_bytes(&client).await?;
        tokio::time::sleep(Duration::from_secs(2)).await;
        let sent = sent_bytes(&client).await? - before;
        let is_reached = if is_running { sent >= UNPACED_BYTES } else { sent < 1.0 };
        if is_reached {
            return Ok(());
        }
        ensure!(begun.elapsed().as_secs() < 90, "copying did not follow the setting; use a --model of over 1 GB");
    }
}
