//! Helpers for benchmarks on emulated machines: send requests, shape links and force placements.
//!
//! Each round of requests has its own prompts, because a prefix cache hit would skip the work being measured. After a
//! forced placement, requests start only once every node has loaded it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use coel_node::control::ControlRequest;
use coel_node::monitor::status::StatusDocument;
use coel_store::{Assignment, NodeId};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::scenario::{LinkTable, NodeTable, Scenario, Workload};
use super::timeline::Stage;
use super::values::Time;
use super::workload::{self, Outcome};
use super::{MODEL, machines};
use crate::cluster::mesh::Mesh;
use crate::network::Links;

/// Timeout for the nodes to measure their link latencies.
const NOTICE_LIMIT: Duration = Duration::from_secs(60);
/// Timeout for the nodes to load a forced placement.
const PLACE_LIMIT: Duration = Duration::from_secs(60);
const PLACE_POLL: Duration = Duration::from_millis(10);

/// A log-uniform sample between `low` and `high`.
pub fn between([low, high]: [f64; 2], rng: &mut SmallRng) -> f64 {
    low * (high / low).powf(rng.random::<f64>())
}

/// A scenario with one request per node, and random one-way delays within `delay_s`.
pub fn far_apart(seed: u64, nodes: Vec<NodeTable>, delay_s: [f64; 2], rng: &mut SmallRng) -> Scenario {
    let pairs = nodes.iter().enumerate().flat_map(|(index, a)| nodes[..index].iter().map(move |b| (a, b)));
    let links = pairs.map(|(a, b)| LinkTable {
        between: Some([a.name.clone(), b.name.clone()]),
        delay: Some(Time(Duration::from_secs_f64(between(delay_s, rng)))),
        ..LinkTable::default()
    });
    let links = links.collect();
    let workload = Workload { requests: nodes.len(), domains: vec!["plays".into()], ..Workload::default() };
    Scenario { links, seed, workload, nodes, ..Scenario::default() }
}

/// The request that each node gets.
#[derive(Debug, Clone, Copy)]
pub struct Texts {
    pub prompt_words: usize,
    pub max_tokens: usize,
    /// Each round has its own prompts.
    pub round: u64,
}

/// Sends one request to every node, `concurrency` at a time.
///
/// # Errors
/// If a reply is incomplete.
pub async fn ask(scenario: &Scenario, mesh: &Mesh, texts: Texts, concurrency: usize) -> Result<Vec<Outcome>> {
    let Texts { prompt_words, max_tokens, round } = texts;
    let workload = Workload { max_tokens, prompt_words, concurrency: Some(concurrency), ..scenario.workload.clone() };
    let mut rng = SmallRng::seed_from_u64(scenario.seed ^ (round << 32));
    let requests = workload::requests(&workload, &scenario.asked(), &mut rng)?;
    let answers = workload::ask(requests, machines::endpoints(scenario, mesh)?, MODEL.into(), workload).await?;
    match answers.iter().find_map(|answer| answer.error.as_ref()) {
        Some(error) => bail!("mesh {}: {error}", scenario.seed),
        None => Ok(answers),
    }
}

/// Applies the scenario's link settings.
pub fn reshape(scenario: &Scenario, mesh: &mut Mesh, links: &Links) {
    let stage = Stage::new(scenario, mesh, links);
    scenario.links.iter().for_each(|table| stage.reshape(table));
}

/// Waits until each node has measured its round-trip time to the others.
///
/// # Errors
/// On timeout.
pub async fn notice_links(scenario: &Scenario, mesh: &mut Mesh) -> Result<()> {
    let begun = Instant::now();
    let delay_ms = |a: &str, b: &str| {
        let table = scenario.links.iter().find(|table| table.covers(a, b));
        table.and_then(|table| table.delay).map_or(0.0, |delay| delay.0.as_secs_f64() * 1e3)
    };
    while begun.elapsed() < NOTICE_LIMIT {
        let statuses = statuses(mesh).await?;
        // A node has noticed its links once each measured round trip is nearly as long as the shaped one.
        let has_noticed = |(own, status): (&NodeTable, &StatusDocument)| {
            status.nodes.iter().filter(|other| other.name != own.name).all(|other| {
                let shaped_rtt_ms = 2.0 * delay_ms(&own.name, &other.name);
                other.rtt_ms.unwrap_or(0.0) > 0.9 * shaped_rtt_ms
            })
        };
        if scenario.nodes.iter().zip(&statuses).all(has_noticed) {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    bail!("mesh {}: the nodes did not measure their link latencies", scenario.seed)
}

/// The epoch of the placement.
///
/// # Errors
/// If the first node does not respond.
pub async fn epoch(mesh: &Mesh) -> Result<u64> {
    Ok(mesh.nodes()[0].status().await?.epoch)
}

async fn statuses(mesh: &mut Mesh) -> Result<Vec<StatusDocument>> {
    mesh.statuses().await.into_iter().collect()
}

/// Forces this placement, and waits until every node has loaded it and sees it as ready.
///
/// # Errors
/// If the leader rejects it, or on timeout.
pub async fn place(mesh: &mut Mesh, replicas: &Assignment) -> Result<()> {
    let before = statuses(mesh).await?;
    let leader =
        before.iter().position(|status| status.leader == Some(status.node_id)).context("there is no leader")?;
    let hosts = replicas.iter().map(|(&expert, nodes)| (expert, nodes.keys().copied().collect()));
    mesh.nodes()[leader].ask::<()>(ControlRequest::Place { replicas: hosts.collect() }).await?;
    let mut experts_by_node = BTreeMap::<NodeId, usize>::new();
    for node in replicas.values().flat_map(BTreeMap::keys) {
        *experts_by_node.entry(*node).or_default() += 1;
    }
    let begun = Instant::now();
    while begun.elapsed() < PLACE_LIMIT {
        let holds = |status: &StatusDocument| {
            let sees_new_placement = status.epoch > before[leader].epoch;
            let has_loaded_own = status.own.experts == experts_by_node.get(&status.node_id).copied().unwrap_or(0);
            sees_new_placement && has_loaded_own && status.placement.values().flatten().all(|replica| replica.ready)
        };
        if statuses(mesh).await?.iter().all(holds) {
            return Ok(());
        }
        tokio::time::sleep(PLACE_POLL).await;
    }
    bail!("the nodes did not load their assigned experts\n{}", mesh.last_words().await)
}
