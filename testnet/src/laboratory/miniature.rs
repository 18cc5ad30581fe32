//! Compares two machines with one on a scaled-down model: the measured part of `coel-testnet bench crossover`.
//!
//! The model has fewer and smaller layers than Qwen3-30B-A3B, but its parts take the same fractions of a token's time.
//! Machines and links are emulated, and one slowdown factor scales compute, ping, transfer time and call overhead. Both
//! sides of a comparison use the same nodes, links and texts.

use std::time::Duration;

use anyhow::{Context, Result};
use coel_kernels::kv::KvPrecision;
use coel_placement::budget::{Limits, ModelSizes};
use coel_placement::size::Rate;
use coel_placement::{Machine, Proposal};
use coel_store::{Assignment, Bounds, NodeId, Precision};
use coel_weights::folder::ModelFolder;
use serde_json::{Value, json};

use super::emulated::{Texts, ask, place, reshape};
use super::machines;
use super::scenario::{Compute, LinkTable, NodeTable, Scenario, Workload};
use super::values::{Memory, Share, Time};
use crate::checkpoint::synthetic;
use crate::cluster::mesh::Mesh;
use crate::progress::Progress;
use crate::system::process::Launcher;

const LAYERS: u16 = 8;
/// Memory bandwidth of the emulated machines. A token then takes about 50 ms, which dwarfs the nodes' real compute.
const GB_S: f64 = 0.5;
/// The planner's estimate of a call's overhead beyond the ping.
const CALL_S: f64 = 0.2e-3;
/// The target duration of a decode measurement, and the minimum and maximum number of its tokens.
const DECODE_S: f64 = 3.0;
const TOKENS_MIN: f64 = 8.0;
const TOKENS_MAX: f64 = 32.0;
const PROMPT_WORDS: usize = 4;
const KV_TOKENS: usize = 4096;

/// The per-layer costs of the real model, and the real link's rate.
#[derive(Debug, Clone, Copy)]
pub struct Real {
    /// Bytes of the experts that a token needs in a layer.
    pub layer_bytes: f64,
    /// Wire bytes of one row.
    pub row_bytes: f64,
    pub link_bytes_s: f64,
}

/// The decode speed of two machines, relative to one machine that holds the whole model.
#[derive(Debug, Clone, Copy)]
pub struct Measured {
    pub gb_s: f64,
    pub ping_ms: f64,
    pub over_one: f64,
}

/// The real machines and links to imitate. Each speed is measured at each ping.
#[derive(Clone, Copy)]
struct Sweep<'a> {
    real: Real,
    speeds_gb_s: &'a [f64],
    pings_ms: &'a [f64],
    /// The share of the experts that fits on one machine.
    share: f64,
}

fn shape() -> [(&'static str, Value); 13] {
    [
        ("architectures", json!(["Qwen3MoeForCausalLM"])),
        ("model_type", json!("qwen3_moe")),
        ("hidden_size", json!(256)),
        ("moe_intermediate_size", json!(192)),
        ("num_experts", json!(64)),
        ("num_experts_per_tok", json!(8)),
        ("num_attention_heads", json!(8)),
        ("num_key_value_heads", json!(1)),
        ("head_dim", json!(128)),
        ("norm_topk_prob", json!(true)),
        ("attention_bias", json!(false)),
        ("qkv_bias", Value::Null),
        ("shared_expert_intermediate_size", Value::Null),
    ]
}

/// Measures two machines that each fit a `share` of the experts, at each speed and ping.
///
/// # Errors
/// If the mesh fails to start or to respond.
pub async fn measure(real: Real, speeds_gb_s: &[f64], pings_ms: &[f64], share: f64) -> Result<Vec<Measured>> {
    let folder = tempfile::tempdir()?;
    let (model, _) = synthetic::checkpoint(folder.path(), LAYERS, &shape()).await?;
    let sizes = ModelSizes::of_folder(&ModelFolder::open(&model)?);
    let node = |name: &str| NodeTable {
        name: name.into(),
        // Each fits all experts, for the single-machine baseline. The benchmark then forces the placement.
        memory: Memory::Experts(Share(1.1)),
        compute: Some(Compute { gb_s: GB_S, gflop_s: GB_S * 100.0 }),
        ..NodeTable::default()
    };
    let workload = Workload { requests: 2, domains: vec!["plays".into()], ..Workload::default() };
    let scenario =
        Scenario { nodes: vec![node("one"), node("other")], model: Some(model), workload, ..Scenario::default() };
    let mut mesh = Mesh::new(Launcher::this_program()?.with_speculation(false))?;
    let mut progress = Progress::new();
    let sweep = Sweep { real, speeds_gb_s, pings_ms, share };
    let measured = compare(&scenario, &sizes, sweep, &mut mesh, &mut progress).await;
    mesh.shut_down().await;
    progress.clear();
    measured
}

async fn compare(
    scenario: &Scenario,
    sizes: &ModelSizes,
    sweep: Sweep<'_>,
    mesh: &mut Mesh,
    progress: &mut Progress,
) -> Result<Vec<Measured>> {
    let Sweep { real, speeds_gb_s, pings_ms, share } = sweep;
    let links = machines::start(scenario, mesh, progress).await?;
    let with_links = |delay_s: f64, bytes_s: f64| {
        let table = LinkTable {
            delay: Some(Time(Duration::from_secs_f64(delay_s))),
            rate: Some(Rate(bytes_s as u64)),
            ..LinkTable::default()
        };
        Scenario { links: vec![table], ..scenario.clone() }
    };
    let mut round = 0;
    let on_both = [(NodeId(1), Precision::Exact), (NodeId(2), Precision::Exact)];
    let everywhere: Assignment = sizes.experts().keys().map(|&expert| (expert, on_both.into())).collect();
    progress.step("one machine that holds everything");
    place(mesh, &everywhere).await?;
    let alone_s = token_s(scenario, mesh, 32, round).await?;
    progress.done(&format!("a token takes one machine {:.1} ms", alone_s * 1e3));
    let layer_bytes = (sizes.experts_per_token() as u64 * sizes.largest_expert_bytes(Precision::Exact)) as f64;
    let mut found = Vec::new();
    for &gb_s in speeds_gb_s {
        // The slowdown relative to real machines.
        let slowdown = layer_bytes / GB_S / (real.layer_bytes / gb_s);
        for &ping_ms in pings_ms {
            // A call costs the ping plus `CALL_S`, and that sum must scale. The nodes' own overhead cannot be slowed,
            // so the emulated ping supplies all the rest.
            let ping_s = slowdown * (ping_ms * 1e-3 + CALL_S) - CALL_S;
            let link_bytes_s = real.link_bytes_s * sizes.row_bytes(Precision::Exact) as f64 / real.row_bytes / slowdown;
            let each = machine(sizes, Precision::Exact, share, GB_S, ping_s * 1e3, Some(link_bytes_s));
            let plan = Proposal::for_machines("the scaled-down mesh", sizes, &vec![each; 2], None, 1.0)?;
            progress.step(format!("two machines of {gb_s} GB/s, {ping_ms} ms from each other"));
            // Move the experts over fast links, then slow the links for the measurement.
            reshape(&with_links(0.0, 1e9), mesh, &links);
            place(mesh, &plan.replicas).await?;
            reshape(&with_links(ping_s / 2.0, link_bytes_s), mesh, &links);
            round += 1;
            let tokens = (DECODE_S * plan.outlook.tokens_s).clamp(TOKENS_MIN, TOKENS_MAX) as usize;
            let together_s = token_s(scenario, mesh, tokens, round).await?;
            progress.done(&format!(
                "{gb_s} GB/s, {ping_ms} ms: {:.2} times the decode speed of one machine; {:.1} tokens/s here, {:.1} predicted",
                alone_s / together_s,
                1.0 / together_s,
                plan.outlook.tokens_s
            ));
            found.push(Measured { gb_s, ping_ms, over_one: alone_s / together_s });
        }
    }
    Ok(found)
}

/// A machine that fits this share of the experts.
pub(crate) fn machine(
    sizes: &ModelSizes,
    precision: Precision,
    share: f64,
    gb_s: f64,
    ping_ms: f64,
    link_bytes_s: Option<f64>,
) -> Machine {
    let only = Bounds::only(precision);
    let experts = sizes.experts_bytes(precision) as f64 * share;
    let limits = Limits {
        memory_bytes: sizes.fixed_bytes(KV_TOKENS, precision) + experts as u64,
        vram_bytes: None,
        offload_bytes: None,
        disk_bytes: None,
        kv_tokens: KV_TOKENS,
        kv: KvPrecision::default(),
        experts: only,
        trunk: only,
    };
    Machine {
        name: "machine".into(),
        limits,
        bytes_s: Some(gb_s * 1e9),
        ping_us: Some((ping_ms * 1e3) as u32),
        link_bytes_s,
    }
}

/// Seconds per token, averaged over both homes, which decode one at a time.
async fn token_s(scenario: &Scenario, mesh: &Mesh, max_tokens: usize, round: u64) -> Result<f64> {
    let answers = ask(scenario, mesh, Texts { prompt_words: PROMPT_WORDS, max_tokens, round }, 1).await?;
    let seconds = answers.iter().map(|answer| Some(1.0 / answer.tokens_per_s?)).sum::<Option<f64>>();
    Ok(seconds.context("a reply was too short to time")? / answers.len() as f64)
}
