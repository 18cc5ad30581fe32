//! How well `coel plan` predicts the speed of answers: `coel-testnet bench predictions`.
//!
//! Random meshes of emulated machines, each with a speed and a memory of its own, over links with delays of their own. Each node first says
//! how fast it will answer, and is asked then. Invariants: what is predicted was said before it was measured; as many nodes are asked at a time
//! as the prediction has it; a placement that changes meanwhile does not count.

use std::io::Write;
use std::ops::Range;

use anyhow::{Context, Result, bail, ensure};
use coel_node::control::Request;
use coel_node::placement::{Proposal, Share};
use comfy_table::presets::UTF8_HORIZONTAL_ONLY;
use comfy_table::{CellAlignment, Table};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::emulated::{self, Texts, ask, between, far_apart, notice_links, reshape};
use super::machines;
use super::scenario::{Compute, NodeTable, Scenario};
use super::values::{self, Memory};
use super::workload::Outcome;
use crate::cluster::mesh::Mesh;
use crate::progress::Progress;
use crate::system::process::Launcher;

/// Tokens of the answer that is measured, and of those before it, from which a home learns what it needs.
const MEASURED_TOKENS: usize = 64;
const LEARNT_TOKENS: usize = 300;
/// Gigabytes a second of the slowest and the fastest machine: a hundredth of real ones, as the bundled model is to a real one.
const GB_S: [f64; 2] = [0.1, 1.0];
/// One way, in seconds.
const DELAY_S: [f64; 2] = [0.1e-3, 5e-3];
/// Each node is asked so many times, and the median counts.
const ROUNDS: usize = 3;
/// Measurements that a changing placement may spoil.
const TRIES: usize = 4;

/// Words of the prompt that is measured: some 300 tokens.
const PROMPT_WORDS: usize = 200;

/// One home's speed, in tokens a second.
#[derive(Clone, Copy)]
struct Found {
    predicted: f64,
    measured: f64,
}

impl Found {
    /// By how much the prediction was too high.
    fn error(&self) -> f64 {
        self.predicted / self.measured - 1.0
    }
}

/// Takes the figures of the meshes with these numbers, from which they follow, and prints the table. Their nodes are asked one after the other,
/// or all at once.
///
/// # Errors
/// A mesh that does not come up or does not answer.
pub async fn measure(meshes: Range<u64>, at_once: bool) -> Result<()> {
    let mut progress = Progress::new();
    let (mut table, mut errors) = (Table::new(), [Vec::new(), Vec::new()]);
    let header = ["mesh", "node", "GB/s", "experts", "tokens/s", "measured", "error", "prefill", "measured", "error"];
    table.load_style(UTF8_HORIZONTAL_ONLY).set_header(header);
    for seed in meshes {
        let scenario = random(seed);
        let mut mesh = Mesh::new(Launcher::this_program()?.with_speculation(false))?;
        let found = predict_and_ask(&scenario, at_once, &mut mesh, &mut progress).await;
        mesh.shut_down().await;
        for (node, (experts, found)) in scenario.nodes.iter().zip(found?) {
            let gb_s = node.compute.map_or(0.0, |compute| compute.gb_s);
            let mut row = vec![seed.to_string(), node.name.clone(), format!("{gb_s:.2}"), experts.to_string()];
            for (found, errors) in found.iter().zip(&mut errors) {
                errors.push(found.error().abs());
                row.extend([found.predicted, found.measured].map(|tokens_s| format!("{tokens_s:.1}")));
                row.push(format!("{:+.0} %", found.error() * 100.0));
            }
            table.add_row(row);
        }
    }
    progress.clear();
    for column in table.column_iter_mut().skip(2) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    writeln!(std::io::stdout(), "{table}")?;
    for (what, mut errors) in ["answers", "prompts"].into_iter().zip(errors) {
        ensure!(!errors.is_empty(), "there is no mesh to measure");
        errors.sort_by(f64::total_cmp);
        let within = errors.iter().filter(|error| **error <= 0.2).count();
        writeln!(
            std::io::stdout(),
            "Half of the predictions for {what} have an error of at most {:.0} %; {within} of {} are within 20 %.",
            errors[errors.len() / 2] * 100.0,
            errors.len()
        )?;
    }
    Ok(())
}

/// Two to five machines that hold the model together.
fn random(seed: u64) -> Scenario {
    let mut rng = SmallRng::seed_from_u64(seed);
    let count = rng.random_range(2..=5);
    let nodes = (0..count).map(|index| {
        let gb_s = between(GB_S, &mut rng);
        NodeTable {
            name: format!("node-{}", index + 1),
            memory: Memory::Experts(values::Share(rng.random_range(0.55..1.0))),
            compute: Some(Compute { gb_s, gflop_s: gb_s * 10.0 }),
            ..NodeTable::default()
        }
    });
    let nodes = nodes.collect();
    far_apart(seed, nodes, DELAY_S, &mut rng)
}

/// Experts of each node, and how fast it answers and takes a prompt.
async fn predict_and_ask(
    scenario: &Scenario,
    at_once: bool,
    mesh: &mut Mesh,
    progress: &mut Progress,
) -> Result<Vec<(usize, [Found; 2])>> {
    let links = machines::start(scenario, mesh, progress).await?;
    progress.step("each node decodes, to collect routing statistics");
    let nodes = scenario.nodes.len();
    let texts = |max_tokens, round| Texts { prompt_words: PROMPT_WORDS, max_tokens, round };
    ask(scenario, mesh, texts(LEARNT_TOKENS, 0), nodes).await?;
    reshape(scenario, mesh, &links);
    notice_links(scenario, mesh).await?;
    let answers = if at_once { scenario.nodes.len() } else { 1 };
    for attempt in 0..TRIES as u64 {
        progress.step("predicting, then measuring");
        let (epoch, shares) = (emulated::epoch(mesh).await?, plan(scenario, answers, mesh).await?);
        let mut rounds = Vec::new();
        for round in 0..ROUNDS as u64 {
            rounds
                .push(ask(scenario, mesh, texts(MEASURED_TOKENS, 1 + attempt * ROUNDS as u64 + round), answers).await?);
        }
        if emulated::epoch(mesh).await? == epoch {
            let found = shares.into_iter().enumerate().map(|(node, share)| {
                let measured =
                    |of: fn(&Outcome) -> Option<f64>| median(rounds.iter().filter_map(|round| of(&round[node])));
                let found = [
                    (share.tokens_s, measured(|answer| answer.tokens_per_s)),
                    (share.prompt_tokens_s, measured(prompt_tokens_s)),
                ];
                (
                    share.experts,
                    found.map(|(predicted, measured)| Found { predicted: predicted.unwrap_or(0.0), measured }),
                )
            });
            let found: Vec<_> = found.collect();
            let errors = |which: usize| {
                let each = found.iter().map(|(_, found)| format!("{:+.0} %", found[which].error() * 100.0));
                each.collect::<Vec<_>>().join(", ")
            };
            progress.done(&format!(
                "mesh {}: prediction error {} for decode, {} for prefill",
                scenario.seed,
                errors(0),
                errors(1)
            ));
            return Ok(found);
        }
    }
    bail!("mesh {}: the placement does not stabilize", scenario.seed)
}

/// How fast the prompt of this answer was taken.
fn prompt_tokens_s(answer: &Outcome) -> Option<f64> {
    answer.prompt_tokens.zip(answer.first_token_s).map(|(tokens, seconds)| tokens as f64 / seconds)
}

/// Zero where nothing was measured.
fn median(measured: impl Iterator<Item = f64>) -> f64 {
    let mut measured: Vec<f64> = measured.collect();
    measured.sort_by(f64::total_cmp);
    measured.get(measured.len() / 2).copied().unwrap_or(0.0)
}

/// What each node holds now, and what the planner makes of that for so many answers at a time.
async fn plan(scenario: &Scenario, answers: usize, mesh: &Mesh) -> Result<Vec<Share>> {
    let request = Request::Plan { trace: None, answers: Some(answers as f64) };
    let Proposal { homes, .. } = mesh.nodes()[0].ask(&request, |_, _, _| ()).await?;
    let share = |node: &NodeTable| homes.iter().find(|home| home.name == node.name).map(|home| home.now);
    scenario.nodes.iter().map(|node| share(node).with_context(|| format!("no plan for {}", node.name))).collect()
}
