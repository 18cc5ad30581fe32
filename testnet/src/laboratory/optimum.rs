//! Measures how close the planner's choice is to the best placement: `coel-testnet bench optimum`.
//!
//! The meshes are small enough to measure every plan: a two-layer model on emulated machines with random speeds, memory
//! and links. The planner chooses before any plan is measured. All plans run the same texts, so tokens are routed to
//! the same experts. The best plans and the planner's are then remeasured on longer texts. Experts are interchangeable,
//! as are layers, so plans that differ only by a permutation are tried once.

use std::collections::BTreeMap;
use std::io::Write;
use std::ops::Range;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use coel_node::control::{ControlRequest, Plan};
use coel_placement::Proposal;
use coel_store::{Assignment, ExpertId, NodeId, Precision};
use comfy_table::presets::UTF8_HORIZONTAL_ONLY;
use comfy_table::{CellAlignment, Table};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::emulated::{Texts, ask, between, far_apart, notice_links, place, reshape};
use super::machines;
use super::scenario::{Compute, NodeTable, Scenario};
use super::values::{Memory, Share};
use crate::checkpoint::synthetic;
use crate::cluster::mesh::Mesh;
use crate::progress::Progress;
use crate::system::process::Launcher;

const LAYERS: u16 = 2;
/// `(nodes, experts per layer)`. Three nodes get fewer experts, to limit the number of plans.
const EXPERTS: [(usize, u16); 2] = [(2, 4), (3, 3)];
const HIDDEN: usize = 768;
const EXPERT_WIDTH: usize = 2048;
/// The ranges of compute time per expert and of one-way delay, in seconds.
const EXPERT_S: [f64; 2] = [0.3e-3, 2.4e-3];
const DELAY_S: [f64; 2] = [0.1e-3, 3e-3];
/// Tokens per home for screening a plan, and for remeasuring the finalists.
const SCREENING_TOKENS: usize = 12;
const FINALIST_TOKENS: usize = 64;
/// The number of best plans that are remeasured.
const FINALISTS: usize = 3;
/// Warm-up tokens, from which a home collects routing statistics.
const WARM_UP_TOKENS: usize = 300;
const PROMPT_WORDS: usize = 4;

/// A measured plan.
#[derive(Clone, Copy)]
struct Timed<'a> {
    plan: &'a Assignment,
    /// Seconds per token, summed over all homes.
    token_s: f64,
}

/// The synthetic model for meshes of one size.
struct Model {
    experts_per_layer: u16,
    checkpoint: PathBuf,
}

/// Measures one random mesh for each seed in `meshes`, and prints the table.
///
/// # Errors
/// If a mesh fails to start or to respond.
pub async fn measure(meshes: Range<u64>) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut models = BTreeMap::new();
    for (nodes, experts) in EXPERTS {
        let shape = [
            ("hidden_size", json!(HIDDEN)),
            ("moe_intermediate_size", json!(EXPERT_WIDTH)),
            ("shared_expert_intermediate_size", json!(EXPERT_WIDTH / 8)),
            ("num_experts", json!(experts)),
            ("num_experts_per_tok", json!(2)),
        ];
        let folder = folder.path().join(nodes.to_string());
        std::fs::create_dir(&folder)?;
        let (checkpoint, _) = synthetic::checkpoint(&folder, LAYERS, &shape).await?;
        models.insert(nodes, Model { experts_per_layer: experts, checkpoint });
    }
    let mut progress = Progress::new();
    let mut table = Table::new();
    let mut ratios_to_best = Vec::new();
    let mut ratios_to_any = Vec::new();
    table.load_style(UTF8_HORIZONTAL_ONLY).set_header([
        "mesh",
        "ms per expert",
        "ping, ms",
        "capacity",
        "plans",
        "chosen, ms",
        "best",
        "ratio to best",
        "best with fewer replicas",
        "ratio",
    ]);
    for seed in meshes {
        let scenario = random(seed, &models);
        let experts = models[&scenario.nodes.len()].experts_per_layer;
        let mut mesh = Mesh::new(Launcher::this_program()?.with_speculation(false))?;
        let found = try_all(&scenario, experts, &mut mesh, &mut progress).await;
        mesh.shut_down().await;
        let Found { plans, chosen_s, best_s, best_of_all_s } = found?;
        let each = |of: &dyn Fn(&NodeTable) -> String| scenario.nodes.iter().map(of).collect::<Vec<_>>().join(" ");
        let pings = scenario.links.iter().filter_map(|link| Some(format!("{:.1}", link.delay?.0.as_secs_f64() * 2e3)));
        let ms = |seconds: f64| format!("{:.1}", seconds * 1e3);
        ratios_to_best.push(chosen_s / best_s);
        ratios_to_any.push(chosen_s / best_of_all_s);
        table.add_row([
            seed.to_string(),
            each(&|node| {
                node.compute.map_or_else(String::new, |speed| format!("{:.1}", expert_bytes() / speed.gb_s / 1e6))
            }),
            pings.collect::<Vec<_>>().join(" "),
            each(&|node| capacity(node, experts).to_string()),
            plans.to_string(),
            ms(chosen_s),
            ms(best_s),
            format!("{:.3}", chosen_s / best_s),
            ms(best_of_all_s),
            format!("{:.3}", chosen_s / best_of_all_s),
        ]);
    }
    progress.clear();
    for column in table.column_iter_mut() {
        column.set_cell_alignment(CellAlignment::Right);
    }
    writeln!(std::io::stdout(), "{table}")?;
    print_summary("", ratios_to_best)?;
    print_summary(", those with fewer replicas included", ratios_to_any)
}

/// Prints the mean, median and maximum of `ratios`. `scope` says which plans the best one was taken from.
fn print_summary(scope: &str, mut ratios: Vec<f64>) -> Result<()> {
    ensure!(!ratios.is_empty(), "there is no mesh to measure");
    ratios.sort_by(f64::total_cmp);
    writeln!(
        std::io::stdout(),
        "Plans take {:.3} times the best one's time on average{scope}, {:.3} times in half of the meshes, and {:.3} times at worst.",
        ratios.iter().sum::<f64>() / ratios.len() as f64,
        ratios[ratios.len() / 2],
        ratios[ratios.len() - 1]
    )?;
    Ok(())
}

/// The size of an expert: three matrices at two bytes per weight.
fn expert_bytes() -> f64 {
    (3 * HIDDEN * EXPERT_WIDTH * 2) as f64
}

/// The number of experts that fit in a node's memory.
fn capacity(node: &NodeTable, experts: u16) -> usize {
    let Memory::Experts(share) = node.memory else { return 0 };
    (share.0 * f64::from(LAYERS * experts)) as usize
}

/// A random mesh whose machines hold the model only together. It has three machines for every third seed, and otherwise
/// two.
fn random(seed: u64, models: &BTreeMap<usize, Model>) -> Scenario {
    let mut rng = SmallRng::seed_from_u64(seed);
    let count = if seed % 3 == 2 { 3 } else { 2 };
    let model = &models[&count];
    let all = usize::from(LAYERS * model.experts_per_layer);
    let nodes = (0..count).map(|index| {
        let gb_s = expert_bytes() / between(EXPERT_S, &mut rng) / 1e9;
        let experts_held = rng.random_range(all / 2..all) as f64;
        NodeTable {
            name: format!("node-{}", index + 1),
            // Add a margin, because the share is rounded to a whole percentage.
            memory: Memory::Experts(Share((experts_held + 0.2) / all as f64)),
            // Prefill is not measured.
            compute: Some(Compute { gb_s, gflop_s: gb_s * 100.0 }),
            ..NodeTable::default()
        }
    });
    let nodes = nodes.collect();
    Scenario { model: Some(model.checkpoint.clone()), ..far_apart(seed, nodes, DELAY_S, &mut rng) }
}

/// The results of one mesh, in seconds per token summed over all homes.
struct Found {
    plans: usize,
    chosen_s: f64,
    /// The best among the plans with at least as many replicas as the chosen one.
    best_s: f64,
    /// The best among all measured plans.
    best_of_all_s: f64,
}

async fn try_all(scenario: &Scenario, experts: u16, mesh: &mut Mesh, progress: &mut Progress) -> Result<Found> {
    let links = machines::start(scenario, mesh, progress).await?;
    let texts = |max_tokens, round| Texts { prompt_words: PROMPT_WORDS, max_tokens, round };
    progress.step("each node decodes, to collect routing statistics");
    ask(scenario, mesh, texts(WARM_UP_TOKENS, 0), scenario.nodes.len()).await?;
    reshape(scenario, mesh, &links);
    notice_links(scenario, mesh).await?;
    ask(scenario, mesh, texts(SCREENING_TOKENS, 1), 1).await?;
    let proposal: Proposal = mesh.nodes()[0].ask(ControlRequest::Plan(Plan::default())).await?;
    let statuses: Vec<_> = mesh.statuses().await.into_iter().collect::<Result<_>>()?;
    let nodes: Vec<_> = statuses.iter().map(|status| status.node_id).collect();
    let capacities: Vec<_> = scenario.nodes.iter().map(|node| capacity(node, experts)).collect();
    let replicas = |plan: &Assignment| plan.values().map(BTreeMap::len).sum::<usize>();
    let chosen_replicas = replicas(&proposal.replicas);
    // With three nodes, skip the plans with fewer replicas than the planner's, because there are too many.
    let replicas_min = if nodes.len() == 2 { 0 } else { chosen_replicas };
    let plans = plans(experts, &nodes, &capacities, replicas_min);
    // Find the enumerated plan that is a permutation of the planner's.
    let name = describe(&proposal.replicas, &nodes);
    let chosen =
        plans.iter().find(|plan| describe(plan, &nodes) == name).with_context(|| format!("{name} is not a plan"))?;
    let mut screened = Vec::new();
    for (number, plan) in plans.iter().enumerate() {
        progress.step(format!("mesh {}: plan {} of {}", scenario.seed, number + 1, plans.len()));
        screened.push(Timed { plan, token_s: token_s(scenario, mesh, plan, texts(SCREENING_TOKENS, 1)).await? });
    }
    screened.sort_by(|a, b| a.token_s.total_cmp(&b.token_s));
    progress.step(format!("mesh {}: the best plans again, and the planner's", scenario.seed));
    let long_texts = texts(FINALIST_TOKENS, 2);
    let chosen_s = token_s(scenario, mesh, chosen, long_texts).await?;
    let baseline = Timed { plan: chosen, token_s: chosen_s };
    let others = screened.iter().map(|timed| timed.plan).filter(|plan| *plan != chosen);
    let (as_replicated, less_replicated): (Vec<_>, Vec<_>) = others.partition(|plan| replicas(plan) >= chosen_replicas);
    let best = fastest(scenario, mesh, baseline, &as_replicated, long_texts).await?;
    let best_of_fewer = fastest(scenario, mesh, baseline, &less_replicated, long_texts).await?;
    progress.done(&format!(
        "mesh {}: {:.3} times the best one's time; chosen {name}, best {}, with fewer replicas {}",
        scenario.seed,
        chosen_s / best.token_s,
        describe(best.plan, &nodes),
        describe(best_of_fewer.plan, &nodes)
    ));
    Ok(Found {
        plans: plans.len(),
        chosen_s,
        best_s: best.token_s,
        best_of_all_s: best_of_fewer.token_s.min(best.token_s),
    })
}

/// Remeasures the first [`FINALISTS`] of the `ranked` plans. Returns the fastest of them and `baseline`.
async fn fastest<'a>(
    scenario: &Scenario,
    mesh: &mut Mesh,
    baseline: Timed<'a>,
    ranked: &[&'a Assignment],
    texts: Texts,
) -> Result<Timed<'a>> {
    let mut best = baseline;
    for &plan in ranked.iter().take(FINALISTS) {
        let seconds = token_s(scenario, mesh, plan, texts).await?;
        if seconds < best.token_s {
            best = Timed { plan, token_s: seconds };
        }
    }
    Ok(best)
}

/// Seconds per token with this plan, summed over all homes.
async fn token_s(scenario: &Scenario, mesh: &mut Mesh, plan: &Assignment, texts: Texts) -> Result<f64> {
    place(mesh, plan).await?;
    let answers = ask(scenario, mesh, texts, 1).await?;
    answers
        .iter()
        .map(|answer| Some(1.0 / answer.tokens_per_s?))
        .sum::<Option<f64>>()
        .context("a reply was too short to time")
}

/// Describes a plan by the holders of each layer's experts, such as `ab` for an expert on the first two nodes.
/// Permutations of a plan get the same description.
fn describe(plan: &Assignment, nodes: &[NodeId]) -> String {
    let holders = |held: &BTreeMap<NodeId, Precision>| {
        nodes
            .iter()
            .zip('a'..)
            .filter(|(node, _)| held.contains_key(node))
            .map(|(_, letter)| letter)
            .collect::<String>()
    };
    let layer = |layer| {
        let experts = plan.range(ExpertId::new(layer, 0)..=ExpertId::new(layer, u16::MAX));
        let mut experts: Vec<_> = experts.map(|(_, held)| holders(held)).collect();
        experts.sort();
        experts.join(" ")
    };
    let mut layers: Vec<_> = (0..LAYERS).map(layer).collect();
    layers.sort();
    layers.join(" | ")
}

/// Every plan, up to permutation, that fits, covers each expert and has at least `replicas_min` replicas.
fn plans(experts: u16, nodes: &[NodeId], capacities: &[usize], replicas_min: usize) -> Vec<Assignment> {
    // A set of holders is a bitmask of nodes. To skip permutations, the masks within a layer are sorted, and so are the
    // layers.
    let holders: Vec<u32> = (1..1 << nodes.len()).collect();
    let possible_layers = ascending(&holders, experts.into());
    let fits = |plan: &Vec<Vec<u32>>| {
        let experts_on = |node: usize| plan.iter().flatten().filter(|mask| **mask >> node & 1 == 1).count();
        let used: Vec<_> = (0..nodes.len()).map(experts_on).collect();
        let is_within_capacity = used.iter().zip(capacities).all(|(used, capacity)| used <= capacity);
        is_within_capacity && used.iter().sum::<usize>() >= replicas_min
    };
    let assign = |plan: Vec<Vec<u32>>| {
        let mut assignment = Assignment::new();
        for (layer, masks) in (0..).zip(plan) {
            for (index, mask) in (0..).zip(masks) {
                let hosts = nodes.iter().enumerate().filter(|(node, _)| mask >> node & 1 == 1);
                let replicas = hosts.map(|(_, &node)| (node, Precision::Exact)).collect();
                assignment.insert(ExpertId::new(layer, index), replicas);
            }
        }
        assignment
    };
    ascending(&possible_layers, LAYERS.into()).into_iter().filter(fits).map(assign).collect()
}

/// All combinations of `count` values with repetition, each in the order of `values`.
fn ascending<T: Clone>(values: &[T], count: usize) -> Vec<Vec<T>> {
    if count == 0 {
        return vec![Vec::new()];
    }
    let from = |first: usize| {
        let rest = ascending(&values[first..], count - 1).into_iter();
        rest.map(move |rest| [vec![values[first].clone()], rest].concat())
    };
    (0..values.len()).flat_map(from).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_plan_is_tried_once() {
        let nodes = [NodeId(1), NodeId(2)];
        for (capacities, least, count) in [([4, 4], 0, 3), ([5, 4], 0, 9), ([5, 4], 9, 4), ([7, 7], 0, 91)] {
            let plans = plans(4, &nodes, &capacities, least);
            let names: BTreeSet<_> = plans.iter().map(|plan| describe(plan, &nodes)).collect();
            assert_eq!((plans.len(), names.len()), (count, count), "{capacities:?}");
            assert!(plans.iter().all(|plan| plan.len() == 8 && plan.values().all(|held| !held.is_empty())));
        }
        let nodes = [1, 2, 3].map(NodeId);
        assert_eq!(plans(3, &nodes, &[4, 3, 2], 9).len(), 46);
    }
}
