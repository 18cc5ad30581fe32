//! Assigns the (row, expert) pairs of one layer to hosts, given the routes, the placement and host statistics. Pure.
//!
//! A pair goes to a node with a ready replica of its expert, in this order of preference:
//!
//! 1. this node, unless it pages and a peer with the expert in memory is faster than the read;
//! 2. healthy hosts, the highest precision first, so that the precision of a reply does not depend on a random choice;
//! 3. overloaded hosts, the highest precision first ([`HostTable::is_overloaded`]);
//! 4. hosts that are cooling down, the highest precision first.
//!
//! Within a rank, a host that this layer already contacts is preferred, unless that would clearly delay the layer.
//! Otherwise the host with the lowest estimated latency is chosen. Near ties are broken by the power of two random
//! choices, so that homes do not all pick the same host.
//!
//! Hosts gossip their load from other programs, which raises their estimated latency. That load is considered only when
//! choosing among hosts with the same rank and kernels, so it never changes the output.
//!
//! Invariant: each pair is assigned to exactly one available holder, or its expert is reported missing.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use coel_store::{ExpertId, NodeId, NodeLabels, Placement, Precision};
use rand::Rng;
use rand::seq::IndexedRandom;

use crate::hosts::HostTable;

/// The speedup that justifies contacting one more host, which costs a frame. Estimates within this factor count as
/// equal.
const SPEEDUP_MIN: f64 = 1.25;
/// Maximum number of experts listed in an error message.
const NAMED_MAX: usize = 8;

/// One (row, expert) pair of a layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Pair {
    /// Row of the decoder's call.
    pub row: u16,
    /// Expert index within the layer.
    pub expert: u16,
    /// Its position among the outputs that the decoder expects.
    pub slot: u32,
}

/// A snapshot of the replicas of one layer's experts, as seen by this home.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LayerReplicas {
    /// This node.
    pub home: NodeId,
    /// The decoder layer.
    pub layer: u16,
    /// By expert index, the nodes with a ready replica, reachable or not. The home is among them if it holds the
    /// expert.
    pub holders: BTreeMap<u16, BTreeMap<NodeId, Precision>>,
    /// By expert index, the nodes that are assigned a replica but do not have it ready.
    pub loading: BTreeMap<u16, BTreeSet<NodeId>>,
    /// The peers that gossip does not consider down, and their smoothed round trips where measured.
    pub live: BTreeMap<NodeId, Option<Duration>>,
}

impl LayerReplicas {
    /// The replicas of `experts`: from the committed placement for peers, and from `held` for this node.
    pub fn from_placement(
        home: NodeId,
        layer: u16,
        experts: impl IntoIterator<Item = u16>,
        placement: Option<&Placement>,
        held: &BTreeMap<ExpertId, Precision>,
        live: BTreeMap<NodeId, Option<Duration>>,
    ) -> Self {
        let mut holders = BTreeMap::new();
        let mut loading = BTreeMap::new();
        for index in experts {
            let expert = ExpertId { layer, index };
            let placed = || placement.into_iter().filter_map(|placement| placement.replicas.get(&expert)).flatten();
            let mut ready: BTreeMap<_, _> = placed()
                .filter(|(node, _)| **node != home)
                .filter_map(|(&node, replica)| Some((node, replica.ready?)))
                .collect();
            if let Some(&precision) = held.get(&expert) {
                ready.insert(home, precision);
            }
            let not_ready = placed().map(|(&node, _)| node).filter(|node| !ready.contains_key(node));
            loading.insert(index, not_ready.collect());
            holders.insert(index, ready);
        }
        Self { home, layer, holders, loading, live }
    }

    /// Whether the node is the home or a live peer.
    pub(crate) fn is_live(&self, node: NodeId) -> bool {
        node == self.home || self.live.contains_key(&node)
    }

    /// The round trip to a peer, if it is live and has been measured.
    pub(crate) fn round_trip(&self, node: NodeId) -> Option<Duration> {
        self.live.get(&node).copied().flatten()
    }

    /// The nodes with a ready replica of the expert, and its precision on each.
    pub fn of(&self, expert: u16) -> impl Iterator<Item = (NodeId, Precision)> + '_ {
        self.holders.get(&expert).into_iter().flatten().map(|(&node, &precision)| (node, precision))
    }

    /// The highest precision at which a live node has the expert ready.
    pub(crate) fn usual_precision(&self, expert: u16) -> Option<Precision> {
        self.of(expert).filter(|(node, _)| self.is_live(*node)).map(|(_, precision)| precision).max()
    }

    /// The nodes that hold the expert or are assigned it.
    pub(crate) fn placed(&self, expert: u16) -> impl Iterator<Item = NodeId> + '_ {
        self.of(expert).map(|(node, _)| node).chain(self.loading.get(&expert).into_iter().flatten().copied())
    }

    /// Whether every expert has a ready replica on a live node.
    pub(crate) fn is_complete(&self) -> bool {
        self.holders.values().all(|nodes| nodes.keys().any(|&node| self.is_live(node)))
    }
}

/// The hosts and replicas that one call has found unusable.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Exclusions {
    /// Hosts that failed in this call.
    pub failed: BTreeSet<NodeId>,
    /// Replicas that their node reported as not held, despite the placement.
    pub absent: BTreeSet<(NodeId, u16)>,
}

impl Exclusions {
    /// Whether nothing is excluded.
    pub fn is_empty(&self) -> bool {
        self.failed.is_empty() && self.absent.is_empty()
    }

    /// Removes all exclusions.
    pub fn clear(&mut self) {
        *self = Self::default();
    }
}

/// The pairs that one node is to compute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Assignment {
    /// The node; the home itself for experts that it holds.
    pub host: NodeId,
    /// Sorted by (expert, row).
    pub pairs: Vec<Pair>,
}

impl Assignment {
    /// Rows that the host needs, ascending, each once.
    pub fn rows(&self) -> Vec<u16> {
        let mut rows: Vec<_> = self.pairs.iter().map(|pair| pair.row).collect();
        rows.sort_unstable();
        rows.dedup();
        rows
    }

    /// Whether the host is to compute this expert for this row.
    pub fn has(&self, row: u16, expert: u16) -> bool {
        self.pairs.binary_search_by_key(&(expert, row), |pair| (pair.expert, pair.row)).is_ok()
    }
}

/// Experts that no live node has ready.
#[derive(Debug, Clone, Default, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.describe(&NodeLabels::default()))]
pub struct MissingExperts {
    /// Each missing expert, with the nodes that the placement assigns it to, ready or not.
    pub experts: BTreeMap<ExpertId, Vec<NodeId>>,
}

impl MissingExperts {
    /// The error message, with node names in place of ids.
    pub fn describe(&self, labels: &NodeLabels) -> String {
        let experts = &self.experts;
        let each = experts.iter().map(|(expert, nodes)| {
            let nodes: Vec<_> = nodes.iter().map(|node| labels.of(*node)).collect();
            if nodes.is_empty() {
                format!("{expert} (no replica in the placement)")
            } else {
                format!("{expert} (placed on {})", nodes.join(" and "))
            }
        });
        let descriptions: Vec<_> = each.take(NAMED_MAX).collect();
        let unnamed = experts.len().saturating_sub(descriptions.len());
        let more = if unnamed == 0 { String::new() } else { format!(" and {unnamed} more") };
        let named = descriptions.join(", ");
        format!(
            "no live replica of expert {named}{more}; start a node that holds what is missing, or add one with free memory"
        )
    }
}

/// A host's preference rank. Lower is better.
type Rank = (Health, Reverse<Precision>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    Good,
    Overloaded,
    CoolingDown,
}

/// The inputs of [`assign`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct DispatchContext<'a> {
    /// The replicas of the layer's experts.
    pub replicas: &'a LayerReplicas,
    /// The hosts and replicas to skip in this call.
    pub excluded: &'a Exclusions,
    /// Hosts that the call has contacted already.
    pub contacted: &'a BTreeSet<NodeId>,
    /// The measured speed, queues and failures of the hosts.
    pub hosts: &'a HostTable,
    /// The current time.
    pub now: Instant,
}

impl DispatchContext<'_> {
    fn estimate(&self, node: NodeId, rows: usize) -> Duration {
        self.hosts.estimate(node, self.replicas.round_trip(node), rows)
    }

    /// The latency estimate for comparing `node` with `equals`, the hosts of the same rank. It includes load from other
    /// programs only if all of them give identical outputs.
    fn estimate_among(&self, equals: &[NodeId], node: NodeId, rows: usize) -> Duration {
        let is_substitute = |other: &NodeId| !self.hosts.have_different_kernels(node, *other);
        match self.hosts.estimate_if_busy(node, self.replicas.round_trip(node), rows) {
            Some(busy) if equals.len() > 1 && equals.iter().all(is_substitute) => busy,
            _ => self.estimate(node, rows),
        }
    }

    fn is_available(&self, node: NodeId, expert: u16) -> bool {
        let Exclusions { failed, absent } = self.excluded;
        self.replicas.is_live(node) && !failed.contains(&node) && !absent.contains(&(node, expert))
    }

    /// The rank of a host for `rows` rows of an expert that it holds at this precision.
    fn rank(&self, node: NodeId, precision: Precision, rows: usize) -> Rank {
        let health = if self.hosts.is_cooling_down(node, self.now) {
            Health::CoolingDown
        } else if self.hosts.is_overloaded(node, self.estimate(node, rows)) {
            Health::Overloaded
        } else {
            Health::Good
        };
        (health, Reverse(precision))
    }

    /// The available nodes of the best rank. If the home holds the expert, these are the peers that are faster than
    /// its disk, or else the home alone.
    fn best(&self, expert: u16, rows: usize) -> Vec<NodeId> {
        let available: Vec<_> = self.replicas.of(expert).filter(|(node, _)| self.is_available(*node, expert)).collect();
        if available.iter().any(|(node, _)| *node == self.replicas.home) {
            let mut peers = self.hosts.faster_than_disk(self.replicas, expert, rows, self.now);
            peers.retain(|node| self.is_available(*node, expert));
            return if peers.is_empty() { vec![self.replicas.home] } else { peers };
        }
        let ranked: Vec<_> =
            available.into_iter().map(|(node, precision)| (self.rank(node, precision, rows), node)).collect();
        let best = ranked.iter().map(|(rank, _)| *rank).min();
        let equals = ranked.into_iter().filter(|(rank, _)| Some(*rank) == best).map(|(_, node)| node).collect();
        self.hosts.without_slower_disks(self.replicas, equals, rows)
    }
}

/// Assigns every pair of one layer to a node.
///
/// # Errors
/// [`MissingExperts`] names every expert that no available node holds; then nothing is assigned.
pub(crate) fn assign(
    pairs: &[Pair],
    context: DispatchContext<'_>,
    rng: &mut impl Rng,
) -> Result<Vec<Assignment>, MissingExperts> {
    let DispatchContext { replicas, contacted, .. } = context;
    let mut by_expert = BTreeMap::<u16, Vec<Pair>>::new();
    for &pair in pairs {
        by_expert.entry(pair.expert).or_default().push(pair);
    }
    let mut missing = BTreeMap::new();
    let mut choices = Vec::new();
    for (index, pairs) in by_expert {
        let best = context.best(index, pairs.len());
        if best.is_empty() {
            missing.insert(ExpertId { layer: replicas.layer, index }, replicas.placed(index).collect());
        } else {
            choices.push((best, pairs));
        }
    }
    if !missing.is_empty() {
        return Err(MissingExperts { experts: missing });
    }
    // Assign the experts with the fewest candidate hosts first. Their hosts must be contacted anyway, so later experts
    // can be grouped onto them.
    choices.sort_by_key(|(best, pairs)| (best.len(), pairs[0].expert));
    let mut assigned = BTreeMap::<NodeId, Vec<Pair>>::new();
    // A lower bound on the layer's latency, set by the hosts that are the only choice for some expert.
    let mut latency_min = 0f64;
    for (best, pairs) in choices {
        let rows_of = |node: NodeId| assigned.get(&node).map_or(0, Vec::len) + pairs.len();
        let estimate = |node: &NodeId| context.estimate_among(&best, *node, rows_of(*node)).as_secs_f64();
        let (in_use, unused): (Vec<_>, Vec<_>) =
            best.iter().copied().partition(|node| assigned.contains_key(node) || contacted.contains(node));
        let best_in_use = in_use.into_iter().min_by(|a, b| estimate(a).total_cmp(&estimate(b)));
        let best_unused = soonest(&unused, estimate, rng);
        let is_worth_contacting =
            |extra: NodeId, used: NodeId| estimate(&used) > SPEEDUP_MIN * estimate(&extra).max(latency_min);
        let host = match (best_in_use, best_unused) {
            (Some(used), Some(extra)) if is_worth_contacting(extra, used) => extra,
            (Some(used), _) => used,
            (None, Some(extra)) => extra,
            (None, None) => unreachable!("every expert that is left has a choice"),
        };
        if best.len() == 1 {
            latency_min = latency_min.max(estimate(&host));
        }
        assigned.entry(host).or_default().extend(pairs);
    }
    let each = assigned.into_iter().map(|(host, mut pairs)| {
        pairs.sort_by_key(|pair| (pair.expert, pair.row));
        Assignment { host, pairs }
    });
    Ok(each.collect())
}

/// The faster of two random nodes among those whose estimate is close to the lowest. `None` if `nodes` is empty.
fn soonest(nodes: &[NodeId], estimate: impl Fn(&NodeId) -> f64, rng: &mut impl Rng) -> Option<NodeId> {
    let limit = nodes.iter().map(&estimate).reduce(f64::min)? * SPEEDUP_MIN;
    let alike: Vec<NodeId> = nodes.iter().copied().filter(|node| estimate(node) <= limit).collect();
    alike.sample(rng, 2).copied().min_by(|a, b| estimate(a).total_cmp(&estimate(b)))
}

#[cfg(test)]
mod tests;
