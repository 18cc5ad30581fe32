//! A member's role in one model, as shown by status, history and the dashboard. Pure.
//!
//! Invariant: layers and experts count only once their node has reported them in the log, and only while it is up. An
//! offer or an assignment is never shown as held.

use std::ops::Range;

use coel_store::{ModelRecord, NodeId};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RoleKind {
    Down,
    /// It stores weights, and computes nothing.
    Storage,
    /// It has no memory for models, and forwards its requests.
    Client,
    /// It has an assignment, and holds none of it yet.
    Loading,
    AllLayers,
    /// It runs one stage or several.
    Layers,
    /// It hosts experts for the layers of other nodes.
    Experts,
    /// It holds nothing of the model.
    #[serde(other)]
    Idle,
}

/// What gossip adds to the log about a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Condition {
    /// It is up, or only the log is known.
    Computing,
    Down,
    StoreOnly,
    WithoutMemory,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Role {
    pub kind: RoleKind,
    /// The half-open range of each stage that it runs. Empty unless the kind is [`RoleKind::Layers`].
    pub layers: Vec<[u16; 2]>,
    /// The experts that it serves.
    pub experts: usize,
    /// All of this in a few words, such as `layers 0-3, 96 experts`. It has no text from users.
    pub text: String,
}

impl Role {
    pub(crate) fn of(record: &ModelRecord, node: NodeId, condition: Condition) -> Self {
        let empty = |kind| Self::new(kind, Vec::new(), 0);
        match condition {
            Condition::Down => return empty(RoleKind::Down),
            Condition::StoreOnly => return empty(RoleKind::Storage),
            Condition::WithoutMemory => return empty(RoleKind::Client),
            Condition::Computing => {}
        }
        let deployment = &record.deployment;
        let placement = record.placement.as_ref();
        let placed = || placement.into_iter().flat_map(|placement| placement.of(node));
        let experts = placed().filter(|(_, replica)| replica.ready.is_some()).count();
        let running = deployment.running.iter().filter(|(slot, _)| slot.node == node);
        let layers = Vec::from_iter(running.map(|(_, running)| ends(&running.stage.layers)));
        let has_stage = deployment.stages_of(node).next().is_some();
        let is_assigned = record.resident.is_some() && (has_stage || placed().next().is_some());
        let kind = if !layers.is_empty() {
            RoleKind::Layers
        } else if placement.is_some_and(|placed| deployment.has_loaded(placed, node)) {
            RoleKind::AllLayers
        } else if experts > 0 {
            RoleKind::Experts
        } else if is_assigned {
            RoleKind::Loading
        } else {
            RoleKind::Idle
        };
        Self::new(kind, layers, experts)
    }

    fn new(kind: RoleKind, layers: Vec<[u16; 2]>, experts: usize) -> Self {
        let mut role = Self { kind, layers, experts, text: String::new() };
        role.text = match experts {
            0 => role.headline(),
            1 => format!("{}, 1 expert", role.headline()),
            _ => format!("{}, {experts} experts", role.headline()),
        };
        role
    }

    /// The role without its experts, whose number changes more often.
    pub(crate) fn headline(&self) -> String {
        match self.kind {
            RoleKind::Down => "down".into(),
            RoleKind::Storage => "storage only".into(),
            RoleKind::Client => "client".into(),
            RoleKind::Loading => "loading".into(),
            RoleKind::AllLayers => "all layers".into(),
            RoleKind::Layers => format!("layers {}", Vec::from_iter(self.layers.iter().map(layers_text)).join(", ")),
            RoleKind::Experts | RoleKind::Idle => "no layers".into(),
        }
    }

    pub(crate) fn runs_layers(&self) -> bool {
        matches!(self.kind, RoleKind::AllLayers | RoleKind::Layers)
    }
}

fn ends(layers: &Range<u16>) -> [u16; 2] {
    [layers.start, layers.end]
}

/// A half-open range of layers as text: `0-11`, or `7`.
pub(crate) fn layers_text(&[first, end]: &[u16; 2]) -> String {
    let last = end.saturating_sub(1);
    if first == last { first.to_string() } else { format!("{first}-{last}") }
}

#[cfg(test)]
mod tests {
    use coel_store::{Epoch, ExpertId, ModelId, Placement, Precision, Replica, RunningStage, Slot, Stage};

    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    #[test]
    fn only_what_a_live_node_has_reported_counts() {
        let replica = |ready| Replica { precision: Precision::Q8, ready };
        let replicas = [(ExpertId::new(0, 0), [(A, replica(Some(Precision::Q8))), (B, replica(None))].into())].into();
        let placement = Placement { epoch: Epoch(1), model: ModelId([0; 32]), replicas, trunk_ready: [A].into() };
        let mut record = ModelRecord { placement: Some(placement), ..ModelRecord::default() };
        let text = |record: &ModelRecord, node| Role::of(record, node, Condition::Computing).text;
        assert_eq!([text(&record, A), text(&record, B)], ["all layers, 1 expert", "no layers"]);
        let others = [Condition::Down, Condition::StoreOnly, Condition::WithoutMemory];
        assert_eq!(others.map(|condition| Role::of(&record, A, condition).text), ["down", "storage only", "client"]);

        let stage = Stage::new(0..4, Precision::Q8);
        record.deployment.stages.insert(Slot::new(B, 0), stage.clone());
        assert_eq!(text(&record, A), "no layers, 1 expert");
        assert!(!Role::of(&record, B, Condition::Computing).runs_layers());
        record.deployment.running.insert(Slot::new(B, 0), RunningStage::new(stage, 64));
        assert_eq!(text(&record, B), "layers 0-3");
    }
}
