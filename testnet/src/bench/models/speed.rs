//! Measures decode speed while other models are loaded and idle, and the time to first token of an unloaded model.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use serde::Serialize;
use serde_json::Value;

use super::fleet::{Fleet, Model};
use crate::bench::samples::Samples;
use crate::cluster::client::Client;
use crate::cluster::node::{Node, Start};
use crate::cluster::steps::STEP_LIMIT;
use crate::progress::Progress;

const PROMPT_TOKENS: usize = 8;
const DECODE_TOKENS: usize = 32;
/// Replies that are timed in each half of a round.
const DECODE_SAMPLES: usize = 4;
/// The polling interval for a starting node. It bounds the error that polling adds to a cold-start time.
const ASK_EVERY: Duration = Duration::from_millis(2);

/// The first model's decode speed.
#[derive(Debug, Default, Serialize)]
pub(super) struct Decode {
    pub model: String,
    pub beside_idle_tokens_s: Samples,
    pub alone_tokens_s: Samples,
    /// The ratio of each round.
    pub ratio: Samples,
}

impl Decode {
    /// Each round measures with the other models loaded and unloaded, in the reverse order of the round before.
    pub async fn measure(fleet: &mut Fleet, rounds: u8, progress: &mut Progress) -> Result<Self> {
        let mut decode = Self { model: fleet.models[0].name.clone(), ..Self::default() };
        let client = fleet.client()?;
        progress.step("decode beside idle models");
        for round in 0..rounds {
            progress.count("measuring, rounds", round.into(), rounds.into());
            let mut beside_idle = Samples::default();
            let mut alone = Samples::default();
            let is_alone_first = round % 2 == 0;
            for is_alone in [is_alone_first, !is_alone_first] {
                fleet.each(if is_alone { "unload" } else { "load" }, 1..fleet.models.len()).await?;
                fleet.rest().await?;
                // Warm up.
                client.complete(fleet.models[0].request(PROMPT_TOKENS, 4)).await?;
                for _ in 0..DECODE_SAMPLES {
                    let mut request = fleet.models[0].request(PROMPT_TOKENS, DECODE_TOKENS);
                    // Log-probabilities make the stream report every token, even one without text.
                    request["logprobs"] = 0.into();
                    let reply = client.complete(request).await?;
                    let seconds = reply.last_token_s() - reply.first_token_s();
                    let speeds = if is_alone { &mut alone } else { &mut beside_idle };
                    speeds.push((DECODE_TOKENS - 1) as f64 / seconds);
                }
            }
            decode.ratio.0.extend(beside_idle.over(&alone));
            decode.beside_idle_tokens_s.0.extend(beside_idle.0);
            decode.alone_tokens_s.0.extend(alone.0);
        }
        progress.done("decode is measured");
        Ok(decode)
    }
}

/// One model's time to first token. In both cases its weights are on disk and in the page cache.
#[derive(Debug, Default, Serialize)]
pub(super) struct FirstToken {
    pub model: String,
    /// Measured from a request for the unloaded model, while the other models are loaded and idle.
    pub unloaded_s: Samples,
    /// Measured from the process start of a node that has only this model.
    pub cold_start_s: Samples,
    /// The ratio of the medians.
    pub ratio: Option<f64>,
}

impl FirstToken {
    /// Measures every model. Half of the cold starts come before the mesh runs, and half after it has stopped.
    pub async fn measure(fleet: &mut Fleet, rounds: u8, progress: &mut Progress) -> Result<Vec<Self>> {
        let mut all: Vec<Self> = fleet.names().into_iter().map(|model| Self { model, ..Self::default() }).collect();
        progress.step("cold starts");
        let mut lone = Vec::new();
        for (model, first_token) in all.iter_mut().enumerate() {
            lone.push(fleet.lone_node(model).await?);
            first_token.start_cold(lone[model].node(0), &mut fleet.models[model], rounds / 2).await?;
        }
        progress.done("cold starts are measured");
        fleet.restart(fleet.roomy_bytes(), progress).await?;
        progress.step("requests for unloaded models");
        // Measure the first model last, so that its replica transfers do not disturb the other measurements.
        for (model, first_token) in all.iter_mut().enumerate().rev() {
            fleet.each("load", 0..fleet.models.len()).await?;
            for _ in 0..rounds {
                fleet.each("unload", [model]).await?;
                fleet.rest().await?;
                let request = fleet.models[model].request(PROMPT_TOKENS, 1);
                first_token.unloaded_s.push(fleet.client()?.complete(request).await?.first_token_s());
            }
        }
        fleet.stop().await?;
        for (model, first_token) in all.iter_mut().enumerate() {
            first_token.start_cold(lone[model].node(0), &mut fleet.models[model], rounds.div_ceil(2)).await?;
            first_token.ratio = first_token.unloaded_s.over(&first_token.cold_start_s);
        }
        progress.done("first tokens are measured");
        Ok(all)
    }

    async fn start_cold(&mut self, node: &mut Node, model: &mut Model, times: u8) -> Result<()> {
        for _ in 0..times {
            self.cold_start_s.push(cold_start_s(node, &model.request(PROMPT_TOKENS, 1)).await?);
            node.stop().await;
        }
        Ok(())
    }
}

/// Starts `node`, and repeats `request` until it is served.
async fn cold_start_s(node: &mut Node, request: &Value) -> Result<f64> {
    let begun = Instant::now();
    node.spawn(&Start::Again)?;
    loop {
        // A stopped node removes its address file, so this fails until the new process has written one.
        if let Ok(client) = Client::of(node) {
            let asked = begun.elapsed();
            if let Ok(reply) = client.complete(request.clone()).await {
                return Ok(asked.as_secs_f64() + reply.first_token_s());
            }
        }
        node.check_alive()?;
        if begun.elapsed() > STEP_LIMIT {
            bail!("{} does not serve after its start\n{}", node.name(), node.tail());
        }
        tokio::time::sleep(ASK_EVERY).await;
    }
}
