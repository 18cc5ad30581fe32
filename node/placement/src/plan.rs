//! The expert planner's inputs and output: candidate nodes, current replicas and the plan.

use std::collections::BTreeMap;

use coel_store::{Assignment, Bounds, ExpertId, NodeId, Placement, Precision, Replica};

use crate::budget::ExpertSizes;

/// The current replicas, as recorded in the log.
pub type Current = BTreeMap<ExpertId, BTreeMap<NodeId, Replica>>;

/// A node that may hold experts, with its budgets net of trunk, KV cache and buffers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// The node.
    pub node: NodeId,
    /// Bytes of expert weights it may hold in memory.
    pub expert_bytes_max: u64,
    /// Bytes of expert weights it may be assigned if it pages them; 0 if it cannot page.
    pub page_bytes_max: u64,
    /// The expert precisions that it accepts.
    pub accepts: Bounds,
}

/// A placement that fits the budgets: the hosts and precisions of each expert.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// Covers every expert of the model with at least one replica.
    pub replicas: Assignment,
    /// Bytes assigned beyond memory, for each node that pages.
    pub paged_bytes: BTreeMap<NodeId, u64>,
}

impl Plan {
    /// The precision of every replica, if it is the same for all.
    pub(crate) fn uniform_precision(&self) -> Option<Precision> {
        let mut precisions = self.replicas.values().flat_map(BTreeMap::values).copied();
        precisions.next().filter(|first| precisions.all(|precision| precision == *first))
    }

    /// Fills in `paged_bytes`.
    pub(crate) fn with_paging(mut self, experts: &ExpertSizes, candidates: &[Candidate]) -> Self {
        let memories = candidates.iter().map(|c| (c.node, c.expert_bytes_max));
        let overrun = memories.map(|(node, memory)| (node, self.bytes_on(experts, node).saturating_sub(memory)));
        self.paged_bytes = overrun.filter(|(_, bytes)| *bytes > 0).collect();
        self
    }

    /// Bytes of the experts that the plan gives to `node`.
    pub(crate) fn bytes_on(&self, experts: &ExpertSizes, node: NodeId) -> u64 {
        let held = self.replicas.iter().filter_map(|(expert, nodes)| Some((expert, *nodes.get(&node)?)));
        held.filter_map(|(expert, precision)| experts.get(expert)?.bytes(precision)).sum()
    }
}

/// Whether each node holds each expert: `[nodes][layers][experts]`.
pub(crate) type Kept = Vec<Vec<Vec<bool>>>;

/// The current replicas at their target precisions.
pub(crate) fn assignment(current: &Current) -> Assignment {
    let precisions =
        |nodes: &BTreeMap<NodeId, Replica>| nodes.iter().map(|(&node, held)| (node, held.precision)).collect();
    current.iter().map(|(&expert, nodes)| (expert, precisions(nodes))).collect()
}

/// The placed replicas at their target precisions.
pub(crate) fn as_plan(placed: Option<&Placement>) -> Plan {
    Plan { replicas: placed.map(|placed| assignment(&placed.replicas)).unwrap_or_default(), ..Plan::default() }
}

/// Bytes that `node` must download to get from `now` to `planned`.
pub(crate) fn fetch_bytes(experts: &ExpertSizes, node: NodeId, now: &Assignment, planned: &Assignment) -> u64 {
    let each = planned.iter().filter_map(|(expert, nodes)| {
        let to = *nodes.get(&node)?;
        let from = now.get(expert).and_then(|nodes| nodes.get(&node)).copied();
        Some(experts.get(expert)?.fetch_bytes(from, to))
    });
    each.sum()
}
