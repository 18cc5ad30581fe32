//! Finds the members that cannot hold the whole trunk.

use std::collections::BTreeSet;

use coel_placement::PlanFacts;
use coel_store::NodeId;

use crate::mesh::ModelView;

impl ModelView {
    /// The members that have made an offer but cannot hold the whole trunk, excluding store-only nodes. Unless such a
    /// member is assigned a stage, it is *entry-only*: it accepts requests, but runs no layers.
    pub(crate) fn too_small_for_trunk(&self) -> BTreeSet<NodeId> {
        // A node sets its trunk offer before its stage offer. A stage offer without a trunk offer therefore means that
        // the trunk does not fit, not that the offer is incomplete.
        let PlanFacts { stage_offers: offered, members, .. } = self.plan_facts();
        let is_too_small = |node: &NodeId| {
            let offer = members.get(node).and_then(|member| member.offer.as_ref());
            offer.is_some_and(|offer| offer.trunk.is_none() && !offer.store_only)
        };
        offered.into_keys().filter(is_too_small).collect()
    }
}
