//! Decides whether the other nodes have taken over from a leaving node. Pure.

use std::collections::BTreeSet;

use coel_store::{Deployment, MeshState, ModelId, NodeId, Placement};

/// The leaving node's view of the model.
pub(crate) struct Handover<'a> {
    pub node: NodeId,
    pub placement: &'a Placement,
    pub deployment: &'a Deployment,
}

impl Handover<'_> {
    /// Whether the node has experts or a stage, now or in a pending layout.
    pub(crate) fn is_assigned(&self) -> bool {
        let Self { node, placement, deployment } = self;
        let is_pending = deployment.pending.iter().any(|pending| pending.layout.nodes().any(|other| other == *node));
        is_pending || placement.of(*node).next().is_some() || deployment.stages_of(*node).next().is_some()
    }

    /// Whether requests may pass through the node's layers.
    fn runs_layers(&self) -> bool {
        self.deployment.has_loaded(self.placement, self.node) || self.deployment.stages_of(self.node).next().is_some()
    }

    /// Whether other nodes that are not `down` have loaded all `layers` and every expert. Having no assignment is not
    /// enough to leave. A new layout unassigns the leaving node at once, even if that node still has the only copy of a
    /// part.
    fn is_covered(&self, layers: usize, down: &BTreeSet<NodeId>) -> bool {
        let mut absent = down.clone();
        absent.insert(self.node);
        self.deployment.is_serving(self.placement, layers as u16, &absent)
    }
}

/// A leaving node's wait for the others to take over one model.
pub struct Takeover {
    node: NodeId,
    model: ModelId,
    /// Whether the node has run layers at any time since it began to leave.
    ran_layers: bool,
}

impl Takeover {
    /// `state` must date from before the node announced that it is leaving.
    pub fn new(state: &MeshState, node: NodeId, model: ModelId) -> Self {
        let deployment = state.deployment(model);
        let handover = state.placement_of(model).map(|placement| Handover { node, placement, deployment });
        Self { node, model, ran_layers: handover.is_some_and(|handover| handover.runs_layers()) }
    }

    /// Whether the model is unloaded, or the node has no part of it and other nodes run its `layers`.
    pub fn is_done(&mut self, state: &MeshState, layers: Option<usize>, down: &BTreeSet<NodeId>) -> bool {
        if state.resident(self.model).is_none() {
            return true;
        }
        let Some(placement) = state.placement_of(self.model) else { return true };
        let handover = Handover { node: self.node, placement, deployment: state.deployment(self.model) };
        self.ran_layers |= handover.runs_layers();
        if handover.is_assigned() {
            return false;
        }
        !self.ran_layers || layers.is_some_and(|layers| handover.is_covered(layers, down))
    }
}

/// Whether a handover of the last copies in `before` also covers every model of `now`, with all of its parts.
pub(crate) fn has_same_weights(before: &MeshState, now: &MeshState) -> bool {
    let has_same_extras = now.models.iter().all(|(id, record)| {
        let earlier = before.record(*id);
        record.details.frame == earlier.details.frame
            && record.details.mtp == earlier.details.mtp
            && record.deployment.adapters == earlier.deployment.adapters
    });
    has_same_extras && now.models.keys().eq(before.models.keys()) && now.encoders().eq(before.encoders())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coel_store::{AdapterVersion, BlobId, Epoch, ExpertId, Precision, Replica, RunningStage, Slot, Stage};

    use super::*;

    /// Whether node 1 is assigned and covered in a dense model of 8 layers, where node 9 is down.
    fn check(trunk_ready: &[u64], stages: &[(u64, u16, u16, bool)]) -> (bool, bool) {
        let trunk_ready = trunk_ready.iter().copied().map(NodeId).collect();
        let placement = Placement { epoch: Epoch(1), model: ModelId([0; 32]), replicas: [].into(), trunk_ready };
        let mut deployment = Deployment::default();
        for &(node, start, end, runs) in stages {
            let (slot, stage) = (Slot::new(NodeId(node), 0), Stage::new(start..end, Precision::Q4));
            deployment.running.extend(runs.then(|| (slot, RunningStage::new(stage.clone(), 64))));
            deployment.stages.insert(slot, stage);
        }
        let handover = Handover { node: NodeId(1), placement: &placement, deployment: &deployment };
        (handover.is_assigned(), handover.is_covered(8, &[NodeId(9)].into()))
    }

    #[test]
    fn handover_waits_for_an_expert_that_is_being_fetched() {
        let is_covered = |ready| {
            let hosts = [(NodeId(2), Replica { precision: Precision::Q4, ready })].into();
            let (replicas, trunk_ready) = ([(ExpertId::new(0, 0), hosts)].into(), [NodeId(2)].into());
            let placement = Placement { epoch: Epoch(1), model: ModelId([0; 32]), replicas, trunk_ready };
            let handover = Handover { node: NodeId(1), placement: &placement, deployment: &Deployment::default() };
            handover.is_covered(8, &BTreeSet::new())
        };
        assert_eq!([None, Some(Precision::Q4)].map(is_covered), [false, true]);
    }

    #[test]
    fn an_adapter_that_is_published_during_a_handover_needs_another() {
        let model = ModelId([1; 32]);
        let mut before = MeshState::default();
        before.models.insert(model, Arc::default());
        let mut now = before.clone();
        assert!(has_same_weights(&before, &now));
        let record = Arc::make_mut(now.models.get_mut(&model).unwrap());
        record.deployment.adapters.insert("notes".into(), vec![AdapterVersion::new(BlobId([2; 32]), 1, 1, 0)]);
        assert!(!has_same_weights(&before, &now));
    }

    #[test]
    fn a_stage_is_handed_over_once_a_route_runs_without_it() {
        assert_eq!(check(&[], &[(1, 0, 4, true), (2, 4, 8, true)]), (true, false));
        assert_eq!(check(&[], &[(3, 0, 4, false), (2, 4, 8, true)]), (false, false), "still loading");
        assert_eq!(check(&[], &[(9, 0, 4, true), (2, 4, 8, true)]), (false, false), "down");
        assert_eq!(check(&[], &[(3, 0, 5, true), (2, 4, 8, true)]), (false, false), "overlapping stages form no route");
        assert_eq!(check(&[], &[(3, 0, 4, true), (2, 4, 8, true)]), (false, true));
        assert_eq!(check(&[1, 9], &[]), (false, false));
        assert_eq!(check(&[2], &[]), (false, true));
    }
}
