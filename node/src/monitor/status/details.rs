//! The reasons behind the placement: mesh settings, the load from other programs on each node, and recent moves.
//!
//! `coel status`, `coel plan`, the metrics and the dashboard all report these.

use std::collections::BTreeMap;

use coel_placement::size::Size;
use coel_store::{Cause, MeshState, ModelId, ModelRecord, NodeId, Slot};
use serde::{Deserialize, Serialize};

use super::{MoveStatus, budget_bytes, record_of};
use crate::mesh::MeshView;
use crate::util::ids;
use crate::util::rung_names::{RungNames, source_type};

/// The settings, load and history behind the placement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PlacementDetails {
    /// The setting of `coel model replicas`.
    pub replicas_wanted: usize,
    /// Whether the precision of each expert is frozen.
    pub precision_frozen: bool,
    /// The resources that other programs leave to each member that is not down.
    pub allowances: Vec<NodeAllowance>,
    /// The decode speed of each member whose requests the present layout has served.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub measured_speeds: Vec<MeasuredSpeed>,
    /// The latest moves, oldest first.
    pub moves: Vec<MoveStatus>,
    /// Replicas changed since the mesh was created, by cause.
    pub move_totals: BTreeMap<String, u64>,
    /// The type of a model that was quantized before it was imported, such as `Q4_K_M`. Exact weights have this type.
    /// For a ladder it is a range, such as `Q2_K..Q8_0`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_type: Option<String>,
    /// The rungs of a ladder.
    #[serde(skip_serializing_if = "RungNames::is_empty")]
    pub rungs: RungNames,
}

impl Default for PlacementDetails {
    fn default() -> Self {
        Self {
            replicas_wanted: MeshState::default().settings.replicas(),
            precision_frozen: false,
            allowances: Vec::new(),
            measured_speeds: Vec::new(),
            moves: Vec::new(),
            move_totals: BTreeMap::new(),
            source_type: None,
            rungs: RungNames::default(),
        }
    }
}

/// The speed at which the recent requests of one node were decoded.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MeasuredSpeed {
    pub node: NodeId,
    pub name: String,
    /// The speed of one request. It is always finite.
    pub tokens_s: f64,
}

impl Eq for MeasuredSpeed {}

/// The resources that a node currently offers to the planner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAllowance {
    /// Its id.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// Its `--memory`, without the share of devices that are not in use.
    pub memory_budget_bytes: u64,
    /// The part of that budget that it may use now.
    pub memory_bytes: u64,
    /// Whether the `memory_bytes` limit has made it shed experts. A limit above the node's usage is not pressure.
    pub memory_pressure: bool,
    /// Other programs keep its CPUs busy.
    pub busy: bool,
    /// Its machine is about to run out of memory.
    pub critical: bool,
}

impl NodeAllowance {
    /// Describes the load from other programs; `None` if there is none.
    pub(crate) fn describe(&self) -> Option<String> {
        let limit = format!("{} of its {} budget", Size(self.memory_bytes), Size(self.memory_budget_bytes));
        let is_limited = self.memory_bytes < self.memory_budget_bytes;
        let memory = match (self.critical, is_limited) {
            (true, true) => Some(format!("almost out of memory: other programs leave it {limit}")),
            (true, false) => Some("almost out of memory".to_owned()),
            (false, true) if self.memory_pressure => Some(format!("short of memory: other programs leave it {limit}")),
            (false, true) => Some(format!("sharing its memory: other programs leave it {limit}")),
            (false, false) => None,
        };
        match (self.busy, memory) {
            (true, Some(memory)) => Some(format!("short of CPU time and {memory}")),
            (true, None) => Some("busy with other programs".to_owned()),
            (false, memory) => memory,
        }
    }
}

impl PlacementDetails {
    /// The details of `model` as this node sees them now.
    pub(crate) fn of(view: &MeshView, model: Option<ModelId>) -> Self {
        let state = view.mesh();
        let peers = view.peers();
        let down = view.down();

        let record = record_of(&state, model);
        let meta = model.and_then(|model| view.model_meta(model));
        let members = state.members.iter().filter(|(node, _)| !down.contains(node));
        let measured_speeds = members.clone().filter_map(|(&node, member)| {
            let peer = ids::peer_id(&member.peer).and_then(|peer| peers.get(&peer));
            let decode = view.advert_for(model, node, peer)?.decode.filter(|decode| decode.epoch == record.epoch())?;
            Some(MeasuredSpeed { node, name: member.name.clone(), tokens_s: 1e6 / decode.token_us.get() as f64 })
        });
        let allowances = members.filter_map(|(&node, member)| {
            let peer = ids::peer_id(&member.peer).and_then(|peer| peers.get(&peer));
            let has_stage = |device| record.deployment.stages.contains_key(&Slot::new(node, device));
            let advert = view.advert_for(model, node, peer)?;
            let budget = budget_bytes(&*view.offer_for(model, node, peer)?, advert.stage_offer.as_ref(), has_stage);
            let allowance = advert.allowance;
            let memory_bytes = allowance.memory_bytes.map_or(budget, |bytes| bytes.min(budget));
            Some(NodeAllowance {
                node,
                name: member.name.clone(),
                memory_budget_bytes: budget,
                memory_bytes,
                memory_pressure: memory_bytes < budget && has_shed_memory(record, node),
                busy: allowance.busy,
                critical: allowance.critical,
            })
        });
        let labels = state.labels();
        // The state keeps no name of a node that has gone.
        let name_of = |node| labels.get(node).or(Some("a former member"));
        Self {
            replicas_wanted: state.settings.replicas(),
            precision_frozen: record.precision.frozen.is_some(),
            allowances: allowances.collect(),
            measured_speeds: measured_speeds.collect(),
            source_type: meta.as_ref().and_then(|meta| source_type(&meta.sizes)),
            rungs: meta.as_ref().map(|meta| RungNames::of(meta.sizes.rungs())).unwrap_or_default(),
            moves: record.moves.iter().map(|recorded| MoveStatus::new(recorded, name_of)).collect(),
            move_totals: state.move_totals.iter().map(|(cause, total)| (cause.name().to_owned(), *total)).collect(),
        }
    }

    pub(crate) fn allowance(&self, node: NodeId) -> Option<&NodeAllowance> {
        self.allowances.iter().find(|allowance| allowance.node == node)
    }
}

/// Whether a node has shed experts for memory pressure and not taken them back.
fn has_shed_memory(record: &ModelRecord, node: NodeId) -> bool {
    let mut causes = record.moves.iter().filter(|one| one.node == node).map(|one| one.cause);
    causes.rfind(|cause| matches!(cause, Cause::MemoryPressure | Cause::LoadEnded)) == Some(Cause::MemoryPressure)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allowance_describes_busy_cpu_and_memory_limits() {
        const GIB: u64 = 1 << 30;
        let describe = |memory_bytes, memory_pressure, busy, critical| {
            let (node, name) = (NodeId(1), "laptop".to_owned());
            NodeAllowance { node, name, memory_budget_bytes: 2 * GIB, memory_bytes, memory_pressure, busy, critical }
                .describe()
        };
        let limit = "1.0 GiB of its 2.0 GiB budget";
        assert_eq!(describe(2 * GIB, false, false, false), None);
        assert_eq!(describe(2 * GIB, false, true, false).unwrap(), "busy with other programs");
        assert_eq!(
            describe(GIB, false, false, false).unwrap(),
            format!("sharing its memory: other programs leave it {limit}")
        );
        assert_eq!(
            describe(GIB, true, false, false).unwrap(),
            format!("short of memory: other programs leave it {limit}")
        );
        assert_eq!(
            describe(GIB, true, true, true).unwrap(),
            format!("short of CPU time and almost out of memory: other programs leave it {limit}")
        );
    }

    #[test]
    fn memory_pressure_lasts_until_the_node_takes_experts_back() {
        let mut record = ModelRecord::default();
        let moves =
            [(2, Cause::MemoryPressure), (1, Cause::MemoryPressure), (1, Cause::Traffic), (1, Cause::LoadEnded)];
        let after_each = moves.map(|(node, cause)| {
            record.moves.push_back(coel_store::Move::new(NodeId(node), cause));
            has_shed_memory(&record, NodeId(1))
        });
        assert_eq!(after_each, [false, true, true, false]);
    }

    #[test]
    fn a_document_of_an_earlier_release_has_the_default_settings() {
        let details: PlacementDetails = serde_json::from_str("{}").unwrap();
        assert_eq!((details.replicas_wanted, details.precision_frozen, details.moves.len()), (2, false, 0));
    }
}
