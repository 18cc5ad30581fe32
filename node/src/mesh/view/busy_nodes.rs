//! Finds the machines whose other programs slow this node's requests.

use std::collections::BTreeSet;

use coel_store::NodeId;

use crate::mesh::ModelView;
use crate::mesh::foreground::Waiters;

/// A node is busy if its gossiped free compute (0 to 255) is at most this.
const BUSY_HEADROOM_MAX: u8 = 160;

impl ModelView {
    /// The labels of the busy nodes on other machines that a request on `route` cannot avoid.
    pub(crate) fn busy_nodes(&self, route: &[NodeId]) -> Vec<String> {
        let state = self.snapshot();
        let busy = self.each_member(|node, peer| {
            let is_busy = peer?.status?.compute <= BUSY_HEADROOM_MAX;
            if !is_busy {
                return None;
            }
            let is_on_this_machine = Waiters::is_neighbor(&state.members.get(&node)?.peer);
            (!is_on_this_machine).then_some(())
        });
        if busy.is_empty() {
            return Vec::new();
        }
        let down = self.down();
        let busy = busy.into_keys().filter(|node| !down.contains(node)).collect();
        let replicas = state.placement().into_iter().flat_map(|placement| placement.replicas.values());
        let mut experts = replicas.map(|hosts| {
            let serving = hosts.iter().filter(|(node, replica)| replica.ready.is_some() && !down.contains(node));
            serving.map(|(node, _)| *node).collect()
        });
        let labels = state.labels();
        unavoidable(&busy, route, &mut experts).into_iter().map(|node| labels.of(node)).collect()
    }
}

/// The `busy` nodes that are on the route, or that host an expert whose replicas are all on busy nodes.
fn unavoidable(
    busy: &BTreeSet<NodeId>,
    route: &[NodeId],
    experts: &mut dyn Iterator<Item = Vec<NodeId>>,
) -> BTreeSet<NodeId> {
    let hosts = experts.filter(|hosts| hosts.iter().all(|node| busy.contains(node))).flatten();
    route.iter().copied().filter(|node| busy.contains(node)).chain(hosts).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_node_counts_only_if_requests_need_it() {
        let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<Vec<_>>();
        let check = |route: &[u64], experts: &[&[u64]]| {
            let busy = ids(&[2, 3]).into_iter().collect();
            Vec::from_iter(unavoidable(&busy, &ids(route), &mut experts.iter().map(|hosts| ids(hosts))))
        };
        assert_eq!(check(&[1, 2], &[]), ids(&[2]));
        assert_eq!(check(&[1], &[&[1, 2], &[3, 4], &[]]), ids(&[]));
        assert_eq!(check(&[1], &[&[1, 2], &[3]]), ids(&[3]));
        assert_eq!(check(&[1], &[&[2, 3]]), ids(&[2, 3]));
    }
}
