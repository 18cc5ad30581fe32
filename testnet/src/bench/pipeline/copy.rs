//! Measures decode on two machines while the second copies the model as a disk replica.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::machines::Machines;
use super::{DECODE_TOKENS, SHORT_PROMPT_TOKENS};
use crate::bench::rig::Link;
use crate::bench::samples::{Figure, Samples};

const SENT: &str = "coel_weights_sent_bytes_total";

/// The copy is switched on and off four times, because a machine's speed drifts. Each time, it is running at full speed
/// when the first request arrives.
pub(super) async fn measure(mut machines: Machines, json: bool) -> Result<String> {
    let client = machines.prepare(Some(Link { rtt_ms: 12.0, mbit_s: 50.0 })).await?;
    let (mut alone, mut copying, mut copy_bytes_s) = <(Samples, Samples, Samples)>::default();
    for (copies, replicas, replies) in [(false, "1", 4), (true, "2", 5)].into_iter().cycle().take(9) {
        let (mesh, begun) = (&machines.two.mesh, Instant::now());
        mesh.launcher().coel(["model", "replicas", replicas, "--data"]).arg(mesh.nodes()[0].data()).output()?;
        loop {
            let before = client.metrics().await?.get(SENT)?;
            tokio::time::sleep(Duration::from_secs(2)).await;
            if (client.metrics().await?.get(SENT)? > before) == copies {
                break;
            }
            ensure!(begun.elapsed().as_secs() < 90, "copying did not follow `coel model replicas {replicas}`");
        }
        for _ in 0..replies {
            let before = client.metrics().await?.get(SENT)?;
            let reply = client.complete(machines.request(SHORT_PROMPT_TOKENS, DECODE_TOKENS)).await?;
            let sent = client.metrics().await?.get(SENT)? - before;
            ensure!((sent > 0.0) == copies, "the copy must last for exactly its replies; use a --model of over 1 GB");
            copy_bytes_s.0.extend(copies.then_some(sent / reply.last_token_s()));
            let samples = if copies { &mut copying } else { &mut alone };
            samples.push((DECODE_TOKENS - 1) as f64 / (reply.last_token_s() - reply.first_token_s()));
        }
    }
    let (usual, median) = alone.median().zip(copying.median()).context("no replies")?;
    let worst = copying.0.iter().copied().fold(median, f64::min);
    let figures = [("median", median, 0.95), ("worst", worst, 0.85)].map(|(name, speed, goal)| {
        Figure::new(format!("decode during a copy over decode without, {name}"), speed / usual, goal, goal, false)
    });
    let all = serde_json::json!({"figures": figures, "alone": alone, "copying": copying, "copy_bytes_s": copy_bytes_s});
    Ok(if json { all.to_string() } else { Figure::table(figures.into()) })
}
