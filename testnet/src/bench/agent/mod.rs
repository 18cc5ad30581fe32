//! Measures the prefix cache on two stages: `coel-testnet bench agent`.
//!
//! Each part uses its own prompts, so they share one mesh. Only one server runs at a time.

mod results;
mod script;
mod servers;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use coel_model::text::model::TextModel;
use coel_node::cli::console::note;
use coel_store::Precision;
use coel_weights::checkpoint::Checkpoint;
use serde_json::json;

use self::results::{Cost, Results, Speeds};
use self::script::{Phase, Script, Turn};
use self::servers::{Llama, Stages};
use super::llama::HttpServer;
use crate::checkpoint::remote;
use crate::checkpoint::shares::Shares;
use crate::cluster::client::Client;
use crate::progress::{Progress, print_report};
use crate::system::process::Launcher;

/// Both servers' context, if the model allows it. It is what a node reserves by default.
const CONTEXT_TOKENS: usize = 32_768;
/// The prompt length of a speed sample.
const SAMPLE_PROMPT_TOKENS: usize = 512;
/// The decode steps of a speed sample, which follow its first token.
const SAMPLE_STEPS: usize = 64;
/// Samples between restarts. They run back to back, so that each overlaps the previous one's disk cache writes.
const SAMPLES_PER_START: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum AgentPart {
    /// Tool loops, a sub-agent, a second chat and a restart.
    Day,
    /// The next turn of a long chat, after a restart and after an unload.
    Resume,
    /// Prefill and decode speed with and without the disk cache.
    Overhead,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Agent {
    /// A GGUF file, a checkpoint folder or a Hub name. It needs a chat template, and runs at its own precision.
    #[arg(value_name = "MODEL")]
    model: PathBuf,
    /// The folder with llama.cpp's `llama-server`, which replays the day too. MODEL must be a GGUF file.
    #[arg(long, value_name = "DIR")]
    llama: Option<PathBuf>,
    /// The parts to measure.
    #[arg(long, value_name = "PART", value_delimiter = ',', default_value = "day,resume,overhead")]
    parts: Vec<AgentPart>,
    /// Varies the lengths of the day's messages and tool loops.
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    seed: u64,
    /// The length of the chat in `resume`.
    #[arg(long, value_name = "N", default_value_t = 8000, value_parser = clap::value_parser!(u16).range(256..))]
    chat_tokens: u16,
    /// Rounds of `overhead`. Each takes four samples with the disk cache, and four without.
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Print one JSON document on stdout.
    #[arg(long)]
    json: bool,
}

impl Agent {
    pub async fn run(&self, launcher: &Launcher, scratch: &Path) -> Result<()> {
        let mut progress = Progress::new();
        let results = self.measure(launcher, scratch, &mut progress).await;
        progress.clear();
        let results = results?;
        Ok(print_report(&if self.json { results.to_json().to_string() } else { results.to_string() }, self.json)?)
    }

    async fn measure(&self, launcher: &Launcher, scratch: &Path, progress: &mut Progress) -> Result<Results> {
        let has = |part| self.parts.contains(&part);
        ensure!(self.llama.is_none() || has(AgentPart::Day), "--llama needs --parts day");
        let model = remote::folder(Some(&self.model), progress).await?;
        let mut shares = Shares::of(&model, Precision::Exact, CONTEXT_TOKENS)?;
        shares.kv_tokens = CONTEXT_TOKENS.min(shares.context_tokens());
        ensure!(self.llama.is_none() || model.is_file(), "with --llama, MODEL must be a GGUF file");
        let llama = self.llama.as_deref().map(|dir| HttpServer::find(dir, &model)).transpose()?;
        let mut script = Script::new(TextModel::open(&Checkpoint::open(&model)?)?, shares.kv_tokens)?;
        let day = if has(AgentPart::Day) { script.day(self.seed).context("--parts day")? } else { Vec::new() };
        let chat = if has(AgentPart::Resume) {
            script.long_chat(self.chat_tokens.into()).context("--parts resume")?
        } else {
            Vec::new()
        };

        let mut stages = Stages::start(launcher, &model, &shares, progress).await?;
        let day_costs = replay(&mut stages, &day).await?;
        let resume = replay(&mut stages, &chat).await?;
        let mut results = Results { day: day_costs, resume, ..Results::default() };
        if has(AgentPart::Overhead) {
            // Alternate the order, because a machine's speed drifts.
            for has_disk in [true, false, false, true].into_iter().cycle().take(2 * usize::from(self.rounds)) {
                stages.set_disk_cache(has_disk).await?;
                note(format_args!("disk cache {}", if has_disk { "on" } else { "off" }));
                let speeds = if has_disk { &mut results.with_disk } else { &mut results.without_disk };
                sample(&stages.client()?, &mut script, speeds).await?;
            }
        }
        drop(stages);

        if let Some(program) = llama {
            let mut server = Llama::start(&program, shares.kv_tokens, scratch).await?;
            for (phase, turns) in &day {
                if *phase == Phase::Restart {
                    drop(server);
                    server = Llama::start(&program, shares.kv_tokens, scratch).await?;
                }
                results.llama_day.push(send("llama-server", &server.client, *phase, turns).await?);
            }
        }
        Ok(results)
    }
}

/// Sends each phase to the mesh, after the restart or unload that it begins with.
async fn replay(stages: &mut Stages, phases: &[(Phase, Vec<Turn>)]) -> Result<Vec<Cost>> {
    let mut costs = Vec::new();
    for (phase, turns) in phases {
        match phase {
            Phase::Restart => stages.restart().await?,
            Phase::Unload => stages.reload().await?,
            Phase::Work(_) => {}
        }
        costs.push(send("coel", &stages.client()?, *phase, turns).await?);
    }
    Ok(costs)
}

async fn send(server: &str, client: &Client, phase: Phase, turns: &[Turn]) -> Result<Cost> {
    let mut cost = Cost { phase: phase.name(), ..Cost::default() };
    for turn in turns {
        let reply = client.complete(turn.body.clone()).await.with_context(|| format!("{server}, {}", cost.phase))?;
        let no_counts = || format!("{server} does not report cached tokens: {}", reply.usage);
        let tokens = reply.usage["prompt_tokens"].as_u64().with_context(no_counts)?;
        let cached = reply.usage["prompt_tokens_details"]["cached_tokens"].as_u64().with_context(no_counts)?;
        cost.prompt_tokens += tokens;
        cost.new_tokens += turn.new_tokens as u64;
        cost.computed_tokens += tokens.saturating_sub(cached);
        cost.waiting_s += reply.first_token_s();
    }
    note(format_args!("{server}, {}: {} tokens computed in {:.2} s", cost.phase, cost.computed_tokens, cost.waiting_s));
    Ok(cost)
}

/// Measures prefill and decode on new prompts, after one request that warms up.
async fn sample(client: &Client, script: &mut Script, speeds: &mut Speeds) -> Result<()> {
    for index in 0..=SAMPLES_PER_START {
        let mut body = script.request(SAMPLE_STEPS + 1);
        body["prompt"] = json!(script.prompts.take(SAMPLE_PROMPT_TOKENS));
        let reply = client.complete(body).await?;
        ensure!(reply.cached_tokens() == 0, "a prompt hit the prefix cache, which would distort the result");
        ensure!(reply.usage["completion_tokens"] == SAMPLE_STEPS + 1, "a reply ended early: {}", reply.usage);
        if index > 0 {
            let prefill = SAMPLE_PROMPT_TOKENS as f64 / reply.first_token_s();
            let decode = SAMPLE_STEPS as f64 / (reply.last_token_s() - reply.first_token_s());
            note(format_args!("  prefill {prefill:.1}, decode {decode:.1} tokens/s"));
            speeds.prefill.push(prefill);
            speeds.decode.push(decode);
        }
    }
    Ok(())
}
