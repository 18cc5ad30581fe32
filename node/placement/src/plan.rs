//! The planner's vocabulary: the nodes that may hold experts, the replicas there are, and a plan.

use std::collections::BTreeMap;

use coel_store::{Assignment, Bounds, ExpertId, NodeId, Precision, Replica};

use crate::budget::ExpertSizes;

/// The replicas there are, as the log has them.
pub type Current = BTreeMap<ExpertId, BTreeMap<NodeId, Replica>>;

/// A node that may hold experts, with the bytes its budgets leave for them: trunk, KV cache and buffers are already deducted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// The node.
    pub node: NodeId,
    /// Bytes of expert weights it may hold in memory.
    pub expert_bytes_max: u64,
    /// Bytes of expert weights it may be given if it pages them; 0 where it cannot.
    pub page_bytes_max: u64,
    /// At which precisions it may hold them.
    pub accepts: Bounds,
}

/// A placement that fits: for each expert the nodes that hold it, and how exactly.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// Every expert of the model; never empty sets.
    pub replicas: Assignment,
    /// The nodes that are given more than their memory holds, and by how many bytes.
    pub paged_bytes: BTreeMap<NodeId, u64>,
}

impl Plan {
    /// The precision of every replica, if it is the same for all.
    pub(crate) fn uniform_precision(&self) -> Option<Precision> {
        let mut precisions = self.replicas.values().flat_map(BTreeMap::values).copied();
        precisions.next().filter(|first| precisions.all(|precision| precision == *first))
    }

    /// Bytes of the experts that the plan gives to `node`.
    pub fn bytes_on(&self, experts: &ExpertSizes, node: NodeId) -> u64 {
        let held = self.replicas.iter().filter_map(|(expert, nodes)| Some((expert, *nodes.get(&node)?)));
        held.filter_map(|(expert, precision)| experts.get(expert)?.bytes(precision)).sum()
    }
}

/// What is kept: `[homes][layers][experts]`.
pub(crate) type Kept = Vec<Vec<Vec<bool>>>;

/// The replicas there are, at their wanted precisions.
pub(crate) fn assignment(current: &Current) -> Assignment {
    let precisions =
        |nodes: &BTreeMap<NodeId, Replica>| nodes.iter().map(|(&node, held)| (node, held.precision)).collect();
    current.iter().map(|(&expert, nodes)| (expert, precisions(nodes))).collect()
}

/// Bytes that a node gets on the way from one assignment to the other.
pub(crate) fn fetch_bytes(experts: &ExpertSizes, node: NodeId, now: &Assignment, planned: &Assignment) -> u64 {
    let each = planned.iter().filter_map(|(expert, nodes)| {
        let (to, from) = (*nodes.get(&node)?, now.get(expert).and_then(|nodes| nodes.get(&node)).copied());
        Some(experts.get(expert)?.fetch_bytes(from, to))
    });
    each.sum()
}
