//! The stages that an entry node knows of, and the cheapest chain through them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use coel_store::{NodeId, Precision, Slot};

use crate::settings::HOPS_MAX;

/// Assumed for a link that has not been measured.
const ROUND_TRIP_UNKNOWN: Duration = Duration::from_millis(10);
/// Expert losses count as equal within a sixteenth of a precision level, as they do in the planner.
const EXPERT_LOSS_ALIKE: u16 = 7;

/// One stage of a route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hop {
    /// The node and device.
    pub slot: Slot,
    /// The layers that it runs.
    pub layers: Range<u16>,
}

impl Hop {
    /// These layers on this slot.
    pub const fn new(slot: Slot, layers: Range<u16>) -> Self {
        Self { slot, layers }
    }
}

/// A chain of stages that covers every layer once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Route {
    /// From layer 0 on.
    pub hops: Vec<Hop>,
    /// The smallest KV pool among them.
    pub kv_tokens: usize,
}

/// A stage that is deployed, whether or not it can be used now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// Its slot and layers.
    pub hop: Hop,
    /// Whether it is loaded, on a live node.
    pub is_usable: bool,
    /// The size of its KV pool.
    pub kv_tokens: usize,
    /// The precision of its trunk.
    pub trunk: Precision,
    /// Its kernel class, or empty if that is unknown. Replicas of equal class and precision give equal bits.
    pub class: String,
    /// The time to decode one token.
    pub step: Duration,
    /// The sessions of other entry nodes, as its node last reported them.
    pub sessions: usize,
    /// The tokens of those sessions.
    pub kv_tokens_used: usize,
    /// The prefill time per token.
    pub prefill: Duration,
    /// Whether it is known to have all its experts and a responsive node. Otherwise it is a last resort.
    pub is_ready: bool,
    /// Whether other nodes compute some of its experts.
    pub calls_peers: bool,
    /// The mean precision loss of its experts: 0 at exact, 100 at Q8 and 200 at Q4.
    pub expert_loss: u16,
    /// The bits of a value in its KV cache.
    pub kv_bits: u8,
    /// Like `prefill`, but timed on real prompts.
    pub timed_prefill: Option<Duration>,
}

/// The load that some requests put on a stage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Occupancy {
    /// Number of sessions.
    pub sessions: usize,
    /// Total tokens of those sessions.
    pub tokens: usize,
}

impl Occupancy {
    pub(crate) fn with(self, tokens: usize) -> Self {
        Self { sessions: self.sessions + 1, tokens: self.tokens + tokens }
    }
}

impl Candidate {
    /// A usable, idle stage with an exact trunk that takes 1 ms per layer.
    pub fn new(slot: Slot, layers: Range<u16>, kv_tokens: usize) -> Self {
        let step = Duration::from_millis(layers.len() as u64);
        let hop = Hop::new(slot, layers);
        let class = String::new();
        Self {
            hop,
            is_usable: true,
            kv_tokens,
            trunk: Precision::Exact,
            class,
            step,
            sessions: 0,
            kv_tokens_used: 0,
            prefill: step / 5,
            is_ready: true,
            calls_peers: false,
            expert_loss: 0,
            kv_bits: 16,
            timed_prefill: None,
        }
    }

    pub(crate) fn is_less_precise_than(&self, other: &Self) -> bool {
        // The tolerance shrinks to 0 as `other` approaches exact, so any loss counts against exact experts.
        let tolerance = EXPERT_LOSS_ALIKE.min(other.expert_loss);
        self.trunk < other.trunk
            || self.expert_loss.saturating_sub(other.expert_loss) > tolerance
            || self.kv_bits < other.kv_bits
    }

    /// Whether both would compute the same bits, as far as is known.
    pub(crate) fn has_bits_of(&self, other: &Self) -> bool {
        self.trunk == other.trunk && (self.class == other.class || self.class.is_empty() || other.class.is_empty())
    }
}

/// An entry node's view of the mesh. The default has no model.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topology {
    /// Identifies the model that is served.
    pub model: Option<u64>,
    /// Its number of layers.
    pub layers: u16,
    /// At most one for each slot.
    pub stages: Vec<Candidate>,
    /// Measured round trips. One direction is enough for each pair.
    pub round_trips: BTreeMap<(NodeId, NodeId), Duration>,
    /// The names of nodes, for messages.
    pub names: BTreeMap<NodeId, String>,
    /// Whether higher precision is worth a slower route.
    pub prefers_exact: bool,
    /// The size of a row between stages. If it is 0, chunks are bounded only by their number of rows.
    pub row_bytes: usize,
    /// The fixed cost of a chunk, as the number of rows that take equally long.
    pub pass_rows: usize,
    /// The most rows that a CPU computes in one pass over its experts, if that is more than an ordinary chunk.
    pub long_chunk_rows: usize,
    /// Set if stages end a batch for a state snapshot, at the last page boundary this far before a prompt's end.
    pub snapshot_margin: Option<usize>,
    /// Stages skip a snapshot that is fewer tokens after the previous one.
    pub snapshot_gain_min: usize,
}

/// Layers that no usable stage runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gap {
    /// The layers.
    pub layers: Range<u16>,
    /// The nodes that should run them, but are down or still loading.
    pub nodes: Vec<String>,
}

/// No chain of usable stages covers the model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NoRoute {
    /// Empty only if no model is served.
    pub gaps: Vec<Gap>,
}

impl std::error::Error for NoRoute {}

impl NoRoute {
    /// The error message. `about` describes the nodes of each gap that has some.
    pub fn describe(&self, about: impl Fn(&[String]) -> String) -> String {
        if self.gaps.is_empty() {
            return "no model is deployed".to_owned();
        }
        let each = self.gaps.iter().map(|Gap { layers, nodes }| {
            let awaited = if nodes.is_empty() { String::new() } else { format!(" ({})", about(nodes)) };
            format!("no node runs {}{awaited}", describe_layers(layers))
        });
        Vec::from_iter(each).join("; ")
    }
}

impl fmt::Display for NoRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(|nodes| format!("down or still loading: {}", nodes.join(", "))))
    }
}

fn describe_layers(layers: &Range<u16>) -> String {
    match layers.len() {
        0 | 1 => format!("layer {}", layers.start),
        _ => format!("layers {}-{}", layers.start, layers.end - 1),
    }
}

impl Topology {
    /// A model with these stages, and no measured links.
    pub fn new(model: u64, layers: u16, stages: Vec<Candidate>) -> Self {
        Self { model: Some(model), layers, stages, ..Self::default() }
    }

    pub(crate) fn round_trip(&self, from: NodeId, to: NodeId) -> Duration {
        let measured = self.round_trips.get(&(from, to)).or_else(|| self.round_trips.get(&(to, from)));
        if from == to { Duration::ZERO } else { measured.copied().unwrap_or(ROUND_TRIP_UNKNOWN) }
    }

    pub(crate) fn usable(&self, hop: &Hop) -> Option<&Candidate> {
        self.stages.iter().find(|stage| stage.is_usable && stage.hop == *hop)
    }

    pub(crate) fn is_whole(&self, stage: &Candidate) -> bool {
        stage.hop.layers == (0..self.layers)
    }

    /// The largest context, in tokens, that any chain supports.
    pub fn context(&self) -> Option<usize> {
        let pools: BTreeSet<_> = self.stages.iter().map(|stage| stage.kv_tokens).collect();
        pools.into_iter().rfind(|&tokens| {
            self.cheapest(NodeId(0), |stage| (stage.kv_tokens >= tokens).then_some(0.0), |_, _| 0.0).is_some()
        })
    }

    fn name(&self, node: NodeId) -> String {
        self.names.get(&node).cloned().unwrap_or_else(|| format!("node {}", node.0))
    }

    /// Such as "layers 0-11 on a".
    pub(crate) fn describe(&self, hop: &Hop) -> String {
        format!("{} on {}", describe_layers(&hop.layers), self.name(hop.slot.node))
    }

    /// The cheapest chain from `entry` back to `entry`. Costs may be negative. A stage whose cost is `None` is skipped.
    pub(crate) fn cheapest(
        &self,
        entry: NodeId,
        stage_cost: impl Fn(&Candidate) -> Option<f64>,
        link_cost: impl Fn(NodeId, NodeId) -> f64,
    ) -> Option<Vec<&Candidate>> {
        /// The cheapest chain from layer 0 through `stage`.
        struct Reached<'a> {
            stage: &'a Candidate,
            cost: f64,
            hops: usize,
            /// The index in `reached` of the stage before it.
            previous: Option<usize>,
        }
        let mut stages: Vec<_> = self.stages.iter().filter(|it| it.is_usable && !it.hop.layers.is_empty()).collect();
        stages.sort_by_key(|stage| (stage.hop.layers.start, stage.hop.slot));
        // The cheapest way to arrive at `node` with all layers before `layer` done, and with at most `hops_max` hops.
        // Returns its cost, and the index in `reached` of its last stage.
        let arrive = |reached: &[Reached<'_>], layer: u16, node: NodeId, hops_max: usize| {
            let before = reached.iter().enumerate().filter(|(_, it)| it.stage.hop.layers.end == layer);
            let before = before.filter(|(_, it)| it.hops <= hops_max);
            let costs = before.map(|(index, it)| (it.cost + link_cost(it.stage.hop.slot.node, node), index));
            costs.min_by(|(a, _), (b, _)| a.total_cmp(b))
        };
        let mut reached: Vec<Reached<'_>> = Vec::new();
        for stage in stages {
            let Some(own_cost) = stage_cost(stage) else { continue };
            let node = stage.hop.slot.node;
            if stage.hop.layers.start == 0 {
                reached.push(Reached { stage, cost: link_cost(entry, node) + own_cost, hops: 1, previous: None });
            } else if let Some((cost, index)) = arrive(&reached, stage.hop.layers.start, node, HOPS_MAX - 1) {
                reached.push(Reached {
                    stage,
                    cost: cost + own_cost,
                    hops: reached[index].hops + 1,
                    previous: Some(index),
                });
            }
        }
        let (_, last) = arrive(&reached, self.layers, entry, HOPS_MAX)?;
        let indices = std::iter::successors(Some(last), |&index| reached[index].previous);
        let mut chain: Vec<_> = indices.map(|index| reached[index].stage).collect();
        chain.reverse();
        Some(chain)
    }

    /// Why there is no chain.
    pub(crate) fn no_route(&self) -> NoRoute {
        let usable = || self.stages.iter().filter(|stage| stage.is_usable).map(|stage| &stage.hop.layers);
        let mut missing: Vec<Range<u16>> = Vec::new();
        for layer in (0..self.layers).filter(|layer| !usable().any(|layers| layers.contains(layer))) {
            match missing.last_mut() {
                Some(gap) if gap.end == layer => gap.end += 1,
                _ => missing.push(layer..layer + 1),
            }
        }
        if missing.is_empty() && self.layers > 0 {
            // Every layer runs somewhere, but the ranges do not join up. Report the layers after the furthest point
            // that a chain from layer 0 reaches.
            let mut ends = BTreeSet::from([0]);
            for layer in 0..self.layers {
                if ends.contains(&layer) {
                    ends.extend(usable().filter(|layers| layers.start == layer).map(|layers| layers.end));
                }
            }
            let furthest = ends.range(..self.layers).next_back().copied().unwrap_or(0);
            missing.push(furthest..self.layers);
        }
        let gap = |layers: Range<u16>| {
            let absent = self.stages.iter().filter(|stage| !stage.is_usable && overlap(&stage.hop.layers, &layers) > 0);
            let nodes: BTreeSet<_> = absent.map(|stage| self.name(stage.hop.slot.node)).collect();
            Gap { layers, nodes: nodes.into_iter().collect() }
        };
        NoRoute { gaps: missing.into_iter().map(gap).collect() }
    }
}

impl Route {
    pub(crate) fn through(chain: &[&Candidate]) -> Self {
        let kv_tokens = chain.iter().map(|stage| stage.kv_tokens).min().unwrap_or(0);
        Self { hops: chain.iter().map(|stage| stage.hop.clone()).collect(), kv_tokens }
    }
}

/// The number of layers in both ranges.
pub(crate) fn overlap(a: &Range<u16>, b: &Range<u16>) -> u16 {
    a.end.min(b.end).saturating_sub(a.start.max(b.start))
}
