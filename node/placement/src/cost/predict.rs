//! Predicts the decode and prefill latency of a placement.
//!
//! [`predict`] returns each home's time per token and the hosts that it waits for. It evaluates current and planned
//! placements alike.

use std::collections::{BTreeMap, BTreeSet};

use coel_store::{Assignment, ExpertId, NodeId};

use super::evidence::Evidence;
use super::misses::{Misses, UnevenMisses};
use super::prompt::prompt_row_s;
use super::queueing::{Load, token_s};
use super::speed::{Decoding, Dispatch, Speeds};
use crate::budget::ExpertSizes;

/// The predicted latency at one home.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Prediction {
    /// Seconds per decoded token.
    pub token_s: f64,
    /// Seconds per prefill row, if the speed of every node is known.
    pub prompt_row_s: Option<f64>,
    /// The part of `token_s` spent waiting for each other node.
    pub waits_s: BTreeMap<NodeId, f64>,
}

/// Predicts the latency at each home under the evidence's load. `homes` gives the bytes of trunk that each reads per
/// token. `speeds` must include the mean time of the `misses`. The time is infinite if a needed expert has no replica.
pub(crate) fn predict(
    replicas: &Assignment,
    experts: &ExpertSizes,
    homes: &BTreeMap<NodeId, u64>,
    evidence: &Evidence,
    speeds: &Speeds,
    misses: &BTreeMap<NodeId, Misses>,
) -> BTreeMap<NodeId, Prediction> {
    // Hosts that are not in `homes` still receive calls.
    let hosts = replicas.values().flat_map(BTreeMap::keys).filter(|node| !homes.contains_key(node));
    let hosts: BTreeSet<NodeId> = hosts.copied().collect();
    let nodes: Vec<NodeId> = homes.keys().copied().chain(hosts).collect();
    let layers: BTreeSet<u16> = experts.keys().map(|expert| expert.layer).collect();
    let keeps = |node: NodeId, layer: u16| {
        let layer = experts.range(ExpertId::new(layer, 0)..=ExpertId::new(layer, u16::MAX));
        layer.map(|(expert, _)| replicas.get(expert).is_some_and(|nodes| nodes.contains_key(&node))).collect()
    };
    let kept: Vec<_> = nodes.iter().map(|&node| layers.iter().map(|&layer| keeps(node, layer)).collect()).collect();
    let routes: Vec<Vec<Vec<u16>>> =
        nodes.iter().map(|&node| evidence.traffic_of(node).routes().cloned().collect()).collect();
    let routes: Vec<_> = routes.iter().map(Vec::as_slice).collect();
    let held = replicas.iter().flat_map(|(expert, nodes)| nodes.values().map(|precision| (*expert, *precision)));
    let bytes: Vec<f64> =
        held.filter_map(|(expert, precision)| Some(experts.get(&expert)?.bytes(precision)? as f64)).collect();
    let mean_bytes = bytes.iter().sum::<f64>() / bytes.len().max(1) as f64;
    let mut predictions = vec![Prediction::default(); nodes.len()];
    let chosen = evidence.assumed.experts_per_token();
    let decoding = Decoding { speeds, nodes: &nodes, kept: &kept, routes: &routes, chosen, bytes: mean_bytes };
    let mut uneven = UnevenMisses::new(&decoding, misses);
    let waits = |asked: &Dispatch<'_>| {
        uneven.note(asked);
        if let Some((host, wait_s)) = asked.waits_for {
            *predictions[asked.home].waits_s.entry(nodes[host]).or_default() += wait_s * asked.share;
        }
    };
    let load = Load { trunk_bytes: homes.clone(), ..evidence.load.clone() };
    let tokens_s = token_s(&decoding, &load, waits);
    let prompt_rows_s = prompt_row_s(speeds, &nodes, &kept, &routes, chosen);
    for (prediction, seconds) in predictions.iter_mut().zip(prompt_rows_s) {
        prediction.prompt_row_s = seconds;
    }
    for ((prediction, seconds), delay_s) in predictions.iter_mut().zip(tokens_s).zip(uneven.delays_s()) {
        prediction.token_s = seconds + delay_s;
    }
    nodes.iter().copied().zip(predictions).take(homes.len()).collect()
}
