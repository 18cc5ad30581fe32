//! Finds the members that cannot hold the whole trunk.

use std::collections::BTreeSet;

use coel_placement::internal::PlanFacts;
use coel_store::NodeId;

use crate::mesh::MeshView;

impl MeshView {
    /// The computing members that have made their offer and have no room for the whole trunk. Unless they get a stage,
    /// they are entry-only.
    pub(crate) fn too_small_for_trunk(&self) -> BTreeSet<NodeId> {
        // A node publishes its trunk offer before its devices. Reading in the reverse order never pairs devices with an
        // outdated offer.
        let PlanFacts { stage_offers: offered, members, .. } = self.plan_facts();
        let is_too_small = |node: &NodeId| {
            let offer = members.get(node).and_then(|member| member.offer.as_ref());
            offer.is_some_and(|offer| offer.trunk.is_none() && !offer.store_only)
        };
        offered.into_keys().filter(is_too_small).collect()
    }
}
