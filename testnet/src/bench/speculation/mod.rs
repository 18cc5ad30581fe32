//! Compares decode speed with and without speculative decoding: `coel-testnet bench speculation`.
//!
//! The meshes of `bench pipeline` run twice, once for each setting. The two samples of a ratio are taken one after the
//! other, in an order that alternates between rounds, because a machine's speed drifts.

mod llama;
mod results;

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Result, bail, ensure};
use clap::ValueEnum;
use coel_node::cli::console::note;
use coel_store::Split;
use coel_weights::input::target;
use serde_json::{Value, json};

use self::llama::Servers;
use self::results::{Results, SpeculationPart, Workload};
use super::llama::HttpServer;
use super::pipeline::machines::Machines;
use crate::ask::Transcript;
use crate::checkpoint::remote;
use crate::cluster::client::Client;
use crate::cluster::layout::{Hop, Route};
use crate::cluster::stages::MODEL;
use crate::progress::{Progress, print_report};
use crate::system::process::Launcher;

/// In the order of [`Workload`]. `Batch` has no prompt of its own and uses all four.
const PROMPTS: [&str; 4] = [
    include_str!("prompts/copy.txt"),
    include_str!("prompts/edit.txt"),
    include_str!("prompts/code.txt"),
    include_str!("prompts/prose.txt"),
];
const BATCH_REQUESTS: usize = 16;
const BATCH_TOKENS: u16 = 64;
/// Enough for the concurrent requests, which share their prompts.
const KV_TOKENS: usize = 4096;
/// The most mesh starts in the search for two meshes with the same layer split.
const STARTS_MAX: usize = 20;

#[derive(Debug, clap::Args)]
pub(crate) struct Speculation {
    /// A checkpoint folder or a Hub name [default: the bundled model].
    #[arg(long, value_name = "MODEL")]
    model: Option<PathBuf>,
    /// The folder with llama.cpp's `llama-server`.
    #[arg(long, value_name = "DIR", requires = "gguf")]
    llama: Option<PathBuf>,
    /// The same model for llama.cpp, at Q4_0.
    #[arg(long, value_name = "FILE", requires = "llama")]
    gguf: Option<PathBuf>,
    /// Keep the imported model in this folder, and reuse it if it is there already.
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// The setups to measure [default: all; `llama` only with --llama].
    #[arg(long, value_name = "PART", value_delimiter = ',')]
    parts: Vec<SpeculationPart>,
    /// The workloads to decode.
    #[arg(long, value_name = "WORKLOAD", value_delimiter = ',', default_value = "copy,edit,code,prose,batch")]
    workloads: Vec<Workload>,
    /// The longest reply.
    #[arg(long, value_name = "N", default_value_t = 300, value_parser = clap::value_parser!(u16).range(2..=1024))]
    max_tokens: u16,
    /// Measurements of each figure.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// How two machines divide the model: `layers`, `experts` or `auto`.
    #[arg(long, value_name = "SPLIT", default_value_t = Split::Layers)]
    split: Split,
    /// Print one JSON document on stdout.
    #[arg(long)]
    json: bool,
}

impl Speculation {
    pub async fn run(&self, launcher: &Launcher, scratch: &Path) -> Result<()> {
        let mut progress = Progress::new();
        let results = self.measure(launcher, scratch, &mut progress).await;
        progress.clear();
        let results = results?;
        let report = if self.json { results.to_json().to_string() } else { results.to_string() };
        Ok(print_report(&report, self.json)?)
    }

    fn has(&self, part: SpeculationPart) -> bool {
        if self.parts.is_empty() {
            part != SpeculationPart::Llama || self.llama.is_some()
        } else {
            self.parts.contains(&part)
        }
    }

    /// The setups to measure for a workload, as `(part, speculates)`. Setups that are compared with each other are
    /// adjacent.
    fn setups(&self, workload: Workload, round: u8) -> Vec<(SpeculationPart, bool)> {
        let mut setups = Vec::new();
        for &part in SpeculationPart::value_variants() {
            let runs_batches = matches!(part, SpeculationPart::One | SpeculationPart::Lan);
            if !self.has(part) || (workload == Workload::Batch && !runs_batches) {
                continue;
            }
            // One machine speculates last, next to the speculating LAN setup that it is compared with.
            let speculates_first = part != SpeculationPart::One;
            setups.extend([(part, speculates_first), (part, !speculates_first)]);
        }
        if round % 2 == 1 {
            setups.reverse();
        }
        setups
    }

    /// Starts one mesh without speculation and one with it. The layer split depends on noisy startup measurements, and
    /// moving a few layers can change throughput more than speculation does. So the older mesh is restarted until both
    /// have the same split. The result is indexed by `usize::from(speculates)`.
    async fn start(
        &self,
        launcher: &Launcher,
        model: &Path,
        keep: &Path,
        progress: &mut Progress,
    ) -> Result<Vec<Machines>> {
        let mut meshes = [None, None];
        let mut previous_layers: Option<Vec<_>> = None;
        for speculates in [false, true].into_iter().cycle().take(STARTS_MAX) {
            let slot = &mut meshes[usize::from(speculates)];
            drop(slot.take());
            let launcher = launcher.clone().with_split(self.split).with_speculation(speculates);
            let machines = slot.insert(Machines::start(launcher, model, Some(keep), "low", KV_TOKENS, progress).await?);
            // A reply's usage shows which layers each node of the route ran.
            let reply = machines.two.client()?.complete(request(PROMPTS[Workload::Prose as usize], 2)).await?;
            let layers = Some(Vec::from_iter(Route::of_usage(&reply.usage).0.iter().map(Hop::range)));
            let uses_two_machines = self.has(SpeculationPart::Lan) || self.has(SpeculationPart::Wan);
            let both_started = previous_layers.is_some();
            let are_comparable = layers == previous_layers || !uses_two_machines;
            if both_started && are_comparable {
                return Ok(meshes.into_iter().flatten().collect());
            }
            previous_layers = layers;
        }
        bail!("in {STARTS_MAX} starts, no two consecutive meshes had the same layer split; is the machine busy?")
    }

    async fn measure(&self, launcher: &Launcher, scratch: &Path, progress: &mut Progress) -> Result<Results> {
        let is_measured = |workload: &Workload| !self.setups(*workload, 0).is_empty();
        ensure!(self.workloads.iter().any(is_measured), "--workloads batch needs --parts one or lan");
        ensure!(self.llama.is_some() || !self.has(SpeculationPart::Llama), "--parts llama needs --llama and --gguf");
        let files = self.llama.as_deref().zip(self.gguf.as_deref()).filter(|_| self.has(SpeculationPart::Llama));
        let server = files.map(|(dir, gguf)| HttpServer::find(dir, gguf)).transpose()?;
        let keep = self.keep.as_deref().unwrap_or(scratch);
        target::check_folder(keep)?;
        let model = remote::folder(self.model.as_deref(), progress).await?;
        let mut meshes = self.start(launcher, &model, keep, progress).await?;
        let llama = match server {
            Some(server) => Some(Servers::start(&server, &meshes[0]).await?),
            None => None,
        };
        let mut results = Results::new(&model, self.split);
        for round in 0..self.rounds {
            for &workload in &self.workloads {
                // The name and outputs of the first coel setup, which all later ones must match.
                let mut reference = None;
                for (part, speculates) in self.setups(workload, round) {
                    let name = format!(
                        "{}, {}, speculation {}",
                        workload.name(),
                        part.name(),
                        if speculates { "on" } else { "off" }
                    );
                    let client = match &llama {
                        Some(llama) if part == SpeculationPart::Llama => llama.client(speculates),
                        _ => meshes[usize::from(speculates)].prepare(part.link()).await?,
                    };
                    let (tokens_s, replies) = self.sample(&client, workload).await?;
                    note(format_args!("round {}, {name}: {tokens_s:.1} tokens/s", round + 1));
                    results.add(part, workload, speculates, tokens_s, &replies);
                    if part != SpeculationPart::Llama {
                        let found = outputs(&replies);
                        let (first, expected) = reference.get_or_insert_with(|| (name.clone(), found.clone()));
                        ensure!(found == *expected, "the replies differ\n{first}: {expected:?}\n{name}: {found:?}");
                    }
                }
            }
        }
        Ok(results)
    }

    /// Returns the decode speed in tokens per second, and the replies.
    async fn sample(&self, client: &Client, workload: Workload) -> Result<(f64, Vec<Transcript>)> {
        let (tokens_s, replies) = if workload != Workload::Batch {
            let prompt = PROMPTS[workload as usize];
            let reply = client.complete(request(prompt, self.max_tokens)).await?;
            ensure!(tokens(&reply) > 1, "the reply to {} is too short to be timed", workload.name());
            let decode_s = reply.last_token_s() - reply.first_token_s();
            ((tokens(&reply) - 1) as f64 / decode_s, vec![reply])
        } else {
            // With the prompts in the prefix cache, nearly all of the time is decode.
            client.complete_all(PROMPTS.map(|prompt| request(prompt, 1)).into()).await?;
            let sampled = |seed: usize| {
                let mut body = request(PROMPTS[seed % PROMPTS.len()], BATCH_TOKENS.min(self.max_tokens));
                body["temperature"] = json!(0.8);
                body["seed"] = json!(seed);
                body
            };
            let begun = Instant::now();
            let replies = client.complete_all((0..BATCH_REQUESTS).map(sampled).collect()).await?;
            (replies.iter().map(tokens).sum::<u64>() as f64 / begun.elapsed().as_secs_f64(), replies)
        };
        ensure!(
            replies.iter().all(|reply| reply.failovers() == 0),
            "a request failed over, which would distort the result"
        );
        Ok((tokens_s, replies))
    }
}

fn request(prompt: &str, max_tokens: u16) -> Value {
    let messages = [json!({"role": "user", "content": prompt.trim_end()})];
    json!({"model": MODEL, "messages": messages, "max_tokens": max_tokens, "temperature": 0})
}

fn tokens(reply: &Transcript) -> u64 {
    reply.usage["completion_tokens"].as_u64().unwrap_or(0)
}

/// The text and token count of each reply, sorted so that the order does not depend on timing. Comparing individual
/// tokens would need `logprobs`, whose cost would distort the measurement.
fn outputs(replies: &[Transcript]) -> Vec<(String, u64)> {
    let mut outputs: Vec<_> = replies.iter().map(|reply| (reply.text.clone(), tokens(reply))).collect();
    outputs.sort();
    outputs
}
