//! Remembers the layout from before an absence, so that a returning node is assigned the weights that it already has on
//! disk.

use std::collections::BTreeSet;
use std::time::Instant;

use coel_store::{NodeId, Stages};

use crate::facts::inputs::PlanFacts;
use crate::facts::since::REPLACE_AFTER;
use crate::plan::Current;

/// The absent nodes, and the layout that they were part of.
#[derive(Debug, Default)]
pub(super) struct Restart {
    nodes: BTreeSet<NodeId>,
    stages: Stages,
    replicas: Current,
    /// When the first of `nodes` returned. A returning node's offer changes a few times, so all plans within
    /// `REPLACE_AFTER` start from the saved layout.
    back_at: Option<Instant>,
}

impl Restart {
    pub fn observe(&mut self, facts: &PlanFacts, absent: &BTreeSet<NodeId>, now: Instant) {
        self.nodes.retain(|node| facts.state.members.contains_key(node));
        let are_all_absent = self.nodes.is_subset(absent);
        self.back_at = if are_all_absent { None } else { Some(self.back_at.unwrap_or(now)) };
        if self.back_at.is_some_and(|at| now >= at + REPLACE_AFTER) {
            *self = Self::default();
        }
        let Some(placed) = facts.state.placement() else { return };
        let deployment = facts.state.deployment(placed.model);
        let holds = |node: &NodeId| placed.of(*node).next().is_some() || deployment.stages_of(*node).next().is_some();
        let nodes: BTreeSet<_> = absent.iter().copied().filter(holds).collect();
        if !nodes.is_subset(&self.nodes) {
            *self = Self { nodes, stages: deployment.stages.clone(), replicas: placed.replicas.clone(), back_at: None };
        }
    }

    /// The saved stages, which plans should prefer. `None` unless a node has just returned.
    pub fn stages(&self) -> Option<&Stages> {
        (self.back_at.is_some() && !self.stages.is_empty()).then_some(&self.stages)
    }

    /// The saved replicas, which plans should start from. `None` unless a node has just returned.
    pub fn replicas(&self) -> Option<&Current> {
        self.back_at.is_some().then_some(&self.replicas)
    }
}
