//! Replaces the node names in a status with labels, which are unique even if two nodes share a name. This is for text
//! output only; JSON keeps the names.

use coel_store::NodeLabels;

use super::{PlacementDetails, StatusDocument};

impl StatusDocument {
    pub(crate) fn labels(&self) -> NodeLabels {
        NodeLabels::new(self.nodes.iter().map(|node| (node.node_id, node.name.as_str())))
    }

    pub(crate) fn labelled(mut self) -> Self {
        let labels = self.labels();
        labels.relabel(self.node_id, &mut self.name);
        self.nodes.iter_mut().for_each(|node| labels.relabel(node.node_id, &mut node.name));
        self.deployment.hops_mut().for_each(|hop| labels.relabel(hop.node, &mut hop.name));
        let shares = self.model_details.iter_mut().flat_map(|model| &mut model.shares);
        shares.for_each(|share| labels.relabel(share.node, &mut share.name));
        self.planning.relabel(&labels);
        self
    }
}

impl PlacementDetails {
    pub(crate) fn relabel(&mut self, labels: &NodeLabels) {
        self.allowances.iter_mut().for_each(|allowance| labels.relabel(allowance.node, &mut allowance.name));
        self.measured_speeds.iter_mut().for_each(|speed| labels.relabel(speed.node, &mut speed.name));
    }
}
