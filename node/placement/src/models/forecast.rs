//! Predicts the first plan of a model that is still being imported, from its headers and the members' budgets.

use std::ops::Range;

use coel_store::{NodeId, Slot};

use super::facts::ResidencyFacts;
use crate::budget::ModelSizes;
use crate::experts::loss::ExpectedLoss;
use crate::facts::devices::sole_device;
use crate::stages::{Device, Merit, Mode, StageInput};
use crate::usage::popularity::Popularity;

impl ResidencyFacts {
    /// For a model that this node imports, the layers that each node is expected to need at exact precision before the
    /// model can serve. Empty if another model is loaded, since the new one then waits for a request.
    pub fn expected_layers(&self, sizes: &ModelSizes) -> Vec<(NodeId, Range<usize>)> {
        let mut devices = Vec::new();
        let settings = &self.state.default_record().precision;
        for (node, host) in self.hosts(None, &self.rooms()) {
            let limits = host.budget.limits(u64::MAX);
            let grows_kv = host.budget.grows_kv;
            let space = host.space_bytes.filter(|_| node != self.node);
            let split = self.state.settings.split;
            let lowest = sizes.trunk_bounds(&limits).lowest();
            let has_space = |bytes| sizes.check_space(bytes, &limits, lowest, split).is_ok();
            let holds_trunk = sizes.check_memory("", &limits).is_ok() && space.is_none_or(has_space);
            let device_space = space.map(|bytes| bytes / host.budget.device_count() as u64);
            for index in 0..host.budget.device_count() as u8 {
                let trunk = (holds_trunk && index == 0).then_some(lowest);
                let device = sole_device(sizes, node, &limits, trunk, node == self.node, device_space, settings.bounds);
                devices.push(Device { slot: Slot::new(node, index), grows_kv, ..device });
            }
        }
        if !self.state.residency().is_empty() || devices.is_empty() {
            return Vec::new();
        }
        let loss = ExpectedLoss::new(Popularity::new(Vec::new()), Vec::new());
        let input = StageInput {
            sources: [self.node].into(),
            split: self.state.settings.split,
            preference: settings.preference,
            replicas: self.state.settings.replicas(),
            ..StageInput::new(sizes, sizes.experts(), &loss, devices)
        };
        let is_exact = |merit: &Merit| !Merit::default().is_more_precise_than(merit);
        let decision = input.decide().ok().filter(|decision| decision.merit.as_ref().is_some_and(is_exact));
        match decision.map(|decision| decision.mode) {
            Some(Mode::Whole(copies)) => {
                // The importer's own copy serves without waiting for the others.
                let copies = if copies.contains(&self.node) { [self.node].into() } else { copies };
                copies.into_iter().map(|node| (node, 0..sizes.spec().layers().len())).collect()
            }
            Some(Mode::Staged(plan)) => {
                // Reject plans in which a stage leaves experts to a node without layers.
                let has_stage = |node: NodeId| plan.stages.keys().any(|slot| slot.node == node);
                if !plan.candidates.iter().all(|candidate| has_stage(candidate.node)) {
                    return Vec::new();
                }
                let stages = plan.stages.into_iter();
                stages.map(|(slot, stage)| (slot.node, stage.layers.start.into()..stage.layers.end.into())).collect()
            }
            None => Vec::new(),
        }
    }
}
