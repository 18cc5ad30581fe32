//! Summarizes where a model's experts can be computed now, for readiness and routing. Pure.

use std::collections::{BTreeMap, BTreeSet};

use coel_placement::budget::ExpertSizes;
use coel_store::{ExpertId, NodeId, Placement, Precision};

/// This node's experts, and the liveness of the other members.
pub struct Hosts<'a> {
    pub own: NodeId,
    pub held: &'a BTreeMap<ExpertId, Precision>,
    pub paged: &'a BTreeSet<ExpertId>,
    pub down: &'a BTreeSet<NodeId>,
    /// Members that this node has not heard from since it started. Routing treats them as live, but readiness does not.
    pub unheard: &'a BTreeSet<NodeId>,
}

/// The experts of one layer.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Layer {
    /// The count and bytes of experts, by host and precision. The host `None` stands for this node.
    pub hosted: BTreeMap<(Option<NodeId>, Precision), (usize, u64)>,
    pub paged_bytes: u64,
    pub missing: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Coverage {
    /// The number of placed experts without a live replica.
    pub absent: usize,
    /// The absent experts that no live node is loading either, with the nodes that they are assigned to.
    pub lost: BTreeMap<ExpertId, Vec<NodeId>>,
    pub layers: BTreeMap<u16, Layer>,
}

impl Hosts<'_> {
    /// The number of experts that keep this node from being ready.
    pub fn absent(&self, placement: &Placement) -> usize {
        self.coverage(Some(placement), None).absent
    }

    pub(super) fn coverage(&self, placement: Option<&Placement>, sizes: Option<&ExpertSizes>) -> Coverage {
        let mut all = Coverage::default();
        let mut remote = Vec::new();
        let mut held = in_order(self.held.iter().map(|(expert, precision)| (*expert, *precision)));
        for (&expert, nodes) in placement.into_iter().flat_map(|placed| &placed.replicas) {
            if held(expert).is_some() {
                continue;
            }
            let peers = nodes.iter().filter(|(node, _)| **node != self.own && !self.down.contains(node));
            let mut ready = peers.filter_map(|(node, replica)| Some((replica.ready?, *node)));
            if let Some((precision, node)) = ready.clone().max() {
                remote.push((expert, (Some(node), precision)));
            }
            if ready.all(|(_, node)| self.unheard.contains(&node)) {
                all.absent += 1;
                if nodes.keys().all(|node| self.down.contains(node)) {
                    all.lost.insert(expert, nodes.keys().copied().collect());
                }
            }
        }
        let mut here = in_order(self.held.iter().map(|(expert, precision)| (*expert, (None, *precision))));
        let mut elsewhere = in_order(remote.into_iter());
        for (&expert, sizes) in sizes.into_iter().flatten() {
            let layer = all.layers.entry(expert.layer).or_default();
            let Some((host, precision)) = here(expert).or_else(|| elsewhere(expert)) else {
                layer.missing += 1;
                continue;
            };
            let (count, bytes) = layer.hosted.entry((host, precision)).or_default();
            *count += 1;
            *bytes += sizes.nearest(precision);
            if host.is_none() && self.paged.contains(&expert) {
                layer.paged_bytes += sizes.nearest(precision);
            }
        }
        all
    }
}

/// A lookup function over a sorted list. Queries must be ascending, so that all of them take one pass.
fn in_order<T>(sorted: impl Iterator<Item = (ExpertId, T)>) -> impl FnMut(ExpertId) -> Option<T> {
    let mut sorted = sorted.peekable();
    move |wanted| {
        while sorted.next_if(|(expert, _)| *expert < wanted).is_some() {}
        sorted.next_if(|(expert, _)| *expert == wanted).map(|(_, value)| value)
    }
}

#[cfg(test)]
mod tests {
    use coel_placement::budget::SizeByPrecision;
    use coel_store::{Epoch, ModelId, Replica};

    use super::*;

    #[test]
    fn each_expert_counts_once_at_its_live_host() {
        let ([own, up, down, unheard], at) = ([1, 2, 3, 4].map(NodeId), Precision::Exact);
        let expert = |index| ExpertId::new(0, index);
        let rows = [(own, false), (own, true), (up, true), (up, false), (down, true), (unheard, true)];
        let replicas =
            rows.map(|(node, is_ready)| [(node, Replica { precision: at, ready: is_ready.then_some(at) })].into());
        let replicas = (0..).map(expert).zip(replicas).collect();
        let placed = Placement { epoch: Epoch(1), model: ModelId([1; 32]), replicas, trunk_ready: BTreeSet::new() };
        let sizes = (0..6).map(|index| (expert(index), SizeByPrecision::new([None, None, Some(10)]))).collect();
        let (held, paged) = (&[(expert(0), at)].into(), &[expert(0)].into());
        let hosts = Hosts { own, held, paged, down: &[down].into(), unheard: &[unheard].into() };
        let coverage = hosts.coverage(Some(&placed), Some(&sizes));
        assert_eq!((coverage.absent, coverage.lost), (4, [(expert(4), vec![down])].into()));
        let hosted = [None, Some(up), Some(unheard)].map(|host| ((host, at), (1, 10))).into();
        assert_eq!(coverage.layers[&0], Layer { hosted, paged_bytes: 10, missing: 3 });
    }
}
