//! Measures the accuracy of `coel plan`'s speed predictions: `coel-testnet bench predictions`.
//!
//! It runs random meshes of emulated machines that differ in speed, memory and link delay. Each prediction is recorded
//! before its measurement, which uses the concurrency that the prediction assumed. A measurement during which the
//! placement changes is discarded.

use std::io::Write;
use std::ops::Range;

use anyhow::{Context, Result, bail, ensure};
use coel_node::control::{ControlRequest, Plan};
use coel_node::util::median::upper_median;
use coel_placement::{Proposal, Share as Prediction};
use comfy_table::presets::UTF8_HORIZONTAL_ONLY;
use comfy_table::{CellAlignment, Table};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::emulated::{self, Texts, ask, between, far_apart, notice_links, reshape};
use super::machines;
use super::scenario::{Compute, NodeTable, Scenario};
use super::values::{self, Memory};
use super::workload::Outcome;
use crate::cluster::mesh::Mesh;
use crate::progress::Progress;
use crate::system::process::Launcher;

/// Tokens of the measured reply, and of the warm-up from which a home collects routing statistics.
const MEASURED_TOKENS: usize = 64;
const WARM_UP_TOKENS: usize = 300;
/// The range of memory bandwidths: a hundredth of real ones, to match the bundled model's scale.
const GB_S: [f64; 2] = [0.1, 1.0];
/// The range of one-way delays.
const DELAY_S: [f64; 2] = [0.1e-3, 5e-3];
/// Measurements per node. Their median is reported.
const ROUNDS: usize = 3;
/// Maximum attempts per mesh. An attempt is discarded if the placement changes during it.
const TRIES: usize = 4;

/// Words of the measured prompt: about 300 tokens.
const PROMPT_WORDS: usize = 200;

/// A predicted speed and its measurement, in tokens per second.
#[derive(Clone, Copy)]
struct Speed {
    predicted: f64,
    measured: f64,
}

impl Speed {
    /// Pairs a prediction with the median of its samples. A missing value counts as zero.
    fn new(predicted: Option<f64>, samples: &[f64]) -> Self {
        Self { predicted: predicted.unwrap_or(0.0), measured: upper_median(samples).unwrap_or(0.0) }
    }

    /// The relative error, positive if the prediction was too high.
    fn error(&self) -> f64 {
        self.predicted / self.measured - 1.0
    }

    fn error_text(&self) -> String {
        format!("{:+.0} %", self.error() * 100.0)
    }

    /// The table cells for the prediction, the measurement and the error.
    fn cells(&self) -> [String; 3] {
        [format!("{:.1}", self.predicted), format!("{:.1}", self.measured), self.error_text()]
    }
}

/// The results of one node.
struct NodeSpeeds {
    /// The number of experts that it holds.
    experts: usize,
    decode: Speed,
    prefill: Speed,
}

impl NodeSpeeds {
    /// Compares the planner's `prediction` with the node's outcome in each of the `rounds`.
    fn new(node: usize, prediction: &Prediction, rounds: &[Vec<Outcome>]) -> Self {
        let decode_samples: Vec<f64> = rounds.iter().filter_map(|round| round[node].tokens_per_s).collect();
        let prefill_samples: Vec<f64> = rounds.iter().filter_map(|round| prompt_tokens_s(&round[node])).collect();
        Self {
            experts: prediction.experts,
            decode: Speed::new(prediction.tokens_s, &decode_samples),
            prefill: Speed::new(prediction.prompt_tokens_s, &prefill_samples),
        }
    }
}

/// Measures one random mesh for each seed in `meshes`, and prints the table. With `at_once`, all nodes get their
/// requests concurrently.
///
/// # Errors
/// If a mesh fails to start or to respond.
pub async fn measure(meshes: Range<u64>, at_once: bool) -> Result<()> {
    let mut progress = Progress::new();
    let mut table = Table::new();
    let mut decode_errors = Vec::new();
    let mut prefill_errors = Vec::new();
    let header = ["mesh", "node", "GB/s", "experts", "tokens/s", "measured", "error", "prefill", "measured", "error"];
    table.load_style(UTF8_HORIZONTAL_ONLY).set_header(header);
    for seed in meshes {
        let scenario = random(seed);
        let mut mesh = Mesh::new(Launcher::this_program()?.with_speculation(false))?;
        let outcome = predict_and_ask(&scenario, at_once, &mut mesh, &mut progress).await;
        mesh.shut_down().await;
        for (node, NodeSpeeds { experts, decode, prefill }) in scenario.nodes.iter().zip(outcome?) {
            let gb_s = node.compute.map_or(0.0, |compute| compute.gb_s);
            let mut row = vec![seed.to_string(), node.name.clone(), format!("{gb_s:.2}"), experts.to_string()];
            row.extend(decode.cells());
            row.extend(prefill.cells());
            table.add_row(row);
            decode_errors.push(decode.error().abs());
            prefill_errors.push(prefill.error().abs());
        }
    }
    progress.clear();
    for column in table.column_iter_mut().skip(2) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    writeln!(std::io::stdout(), "{table}")?;
    print_summary("answers", decode_errors)?;
    print_summary("prompts", prefill_errors)
}

/// Prints the median of the absolute `errors`, and how many are within 20 %.
fn print_summary(what: &str, mut errors: Vec<f64>) -> Result<()> {
    ensure!(!errors.is_empty(), "there is no mesh to measure");
    errors.sort_by(f64::total_cmp);
    let within = errors.iter().filter(|error| **error <= 0.2).count();
    writeln!(
        std::io::stdout(),
        "Half of the predictions for {what} have an error of at most {:.0} %; {within} of {} are within 20 %.",
        errors[errors.len() / 2] * 100.0,
        errors.len()
    )?;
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

/// Each node's number of experts, and its decode and prefill speeds.
async fn predict_and_ask(
    scenario: &Scenario,
    at_once: bool,
    mesh: &mut Mesh,
    progress: &mut Progress,
) -> Result<Vec<NodeSpeeds>> {
    let links = machines::start(scenario, mesh, progress).await?;
    progress.step("each node decodes, to collect routing statistics");
    let nodes = scenario.nodes.len();
    let texts = |max_tokens, round| Texts { prompt_words: PROMPT_WORDS, max_tokens, round };
    ask(scenario, mesh, texts(WARM_UP_TOKENS, 0), nodes).await?;
    reshape(scenario, mesh, &links);
    notice_links(scenario, mesh).await?;
    let concurrency = if at_once { nodes } else { 1 };
    for attempt in 0..TRIES as u64 {
        progress.step("predicting, then measuring");
        let epoch = emulated::epoch(mesh).await?;
        let predictions = plan(scenario, concurrency, mesh).await?;
        // Round 0 was the warm-up.
        let first_round = 1 + attempt * ROUNDS as u64;
        let mut rounds = Vec::new();
        for round in first_round..first_round + ROUNDS as u64 {
            rounds.push(ask(scenario, mesh, texts(MEASURED_TOKENS, round), concurrency).await?);
        }
        if emulated::epoch(mesh).await? != epoch {
            continue;
        }
        let speeds: Vec<_> = predictions
            .iter()
            .enumerate()
            .map(|(node, prediction)| NodeSpeeds::new(node, prediction, &rounds))
            .collect();
        let decode_errors: Vec<_> = speeds.iter().map(|node| node.decode.error_text()).collect();
        let prefill_errors: Vec<_> = speeds.iter().map(|node| node.prefill.error_text()).collect();
        progress.done(&format!(
            "mesh {}: prediction error {} for decode, {} for prefill",
            scenario.seed,
            decode_errors.join(", "),
            prefill_errors.join(", ")
        ));
        return Ok(speeds);
    }
    bail!("mesh {}: the placement does not stabilize", scenario.seed)
}

/// The prefill speed of this request.
fn prompt_tokens_s(answer: &Outcome) -> Option<f64> {
    answer.prompt_tokens.zip(answer.first_token_s).map(|(tokens, seconds)| tokens as f64 / seconds)
}

/// The planner's prediction for each node under the current placement, with `concurrency` concurrent requests.
async fn plan(scenario: &Scenario, concurrency: usize, mesh: &Mesh) -> Result<Vec<Prediction>> {
    let request = ControlRequest::Plan(Plan { answers: Some(concurrency as f64), ..Plan::default() });
    let Proposal { homes, .. } = mesh.nodes()[0].ask(request).await?;
    let prediction_for = |node: &NodeTable| homes.iter().find(|home| home.name == node.name).map(|home| home.now);
    scenario
        .nodes
        .iter()
        .map(|node| prediction_for(node).with_context(|| format!("no plan for {}", node.name)))
        .collect()
}
