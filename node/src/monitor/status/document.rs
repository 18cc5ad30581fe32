//! The type of the status document, and what commands ask of it. Pure.
//!
//! Invariant: `coel status` reads the documents of older nodes, so fields are only ever added, with a default.

use std::collections::BTreeMap;

use coel_api::service::{ModelInfo, Readiness};
use coel_base::system::ProcessLimits;
use coel_common::ledger::Ledger;
use coel_store::{Bounds, NodeId, Preference};
use serde::{Deserialize, Serialize};

use super::{
    AdapterStatus, Counts, DeploymentStatus, DeviceStatus, GossipStatus, GpuFallback, LadderStatus, MemberStatus,
    MemoryStatus, ModelState, ModelSummary, PlacementDetails, RemovalStatus, ReplicaStatus, WireStatus,
};
use crate::catalog::imports::ImportProgress;
use crate::mesh::view::progress::{WorkKind, WorkStatus};
use crate::mesh::weights::single_copies::SingleCopy;
use crate::monitor::idle::IdleMember;

/// A node's view of itself, the mesh and one selected model, as `coel status --json` prints it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StatusDocument {
    /// The mesh id, in hex.
    pub mesh: String,
    /// This node's id in the log.
    pub node_id: NodeId,
    /// This node's name.
    pub name: String,
    /// This node's libp2p identity.
    pub peer_id: String,
    /// The base URL of its HTTP API, such as `http://127.0.0.1:PORT`.
    pub api: String,
    /// The kernel class of its engine, such as `cpu-avx2`. `None` while no model is loaded.
    pub device: Option<String>,
    /// The leader, as far as this node knows.
    pub leader: Option<NodeId>,
    /// Raft term.
    pub term: u64,
    /// Index of the last applied log entry.
    pub applied: u64,
    /// BLAKE3 hash of the encoded replicated state. Nodes with the same `applied` have the same hash.
    pub state_hash: String,
    /// Version of the placement; 0 before the first.
    pub epoch: u64,
    /// The number of flips that this node saw in the last hour. A flip is an expert moving back to a node within an
    /// hour of leaving that node.
    #[serde(default)]
    pub flips_last_hour: u64,
    /// The registered models.
    pub models: Vec<ModelInfo>,
    /// The placed model.
    pub model: Option<ModelInfo>,
    /// The accepted range of expert precisions.
    pub precisions: Bounds,
    /// The planner's preference within that range.
    #[serde(default)]
    pub preference: Preference,
    /// Fraction of the model's experts with a ready replica on a live node, as this node sees it. For a dense model, 1
    /// once this node has loaded it.
    pub coverage: f64,
    /// The smallest number of ready replicas on live nodes, over all experts. For a dense model, the smallest number of
    /// live nodes that have loaded a layer, over all layers.
    pub replicas_min: usize,
    /// The reason why the placement is missing or partial. Only the leader reports it.
    pub planner: Option<String>,
    /// Members that are down but expected to return, so their experts are not reassigned yet. Only the leader reports
    /// them.
    #[serde(default)]
    pub awaited: Vec<NodeId>,
    /// Problems and risks to the quorum, each with its remedy.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// The import that runs on this node.
    #[serde(default)]
    pub importing: Option<ImportProgress>,
    /// Whether a request would be served now, and if not, why.
    pub readiness: Readiness,
    /// All members, this node included.
    pub nodes: Vec<MemberStatus>,
    /// This node's own figures.
    pub own: OwnFigures,
    /// Every expert's replicas.
    pub placement: BTreeMap<String, Vec<ReplicaStatus>>,
    /// Settings, load and moves.
    #[serde(flatten)]
    pub planning: PlacementDetails,
    /// Stages and the route.
    #[serde(default)]
    pub deployment: DeploymentStatus,
    /// The adapters of the selected model.
    #[serde(default)]
    pub adapters: Vec<AdapterStatus>,
    /// The model that the rest of the document describes: the default one, unless the request named another.
    #[serde(default)]
    pub selected_model: Option<ModelInfo>,
    /// Every registered model, by name.
    #[serde(default)]
    pub model_details: Vec<ModelSummary>,
    /// Removed models whose weights some members have not yet deleted.
    #[serde(default)]
    pub removals: Vec<RemovalStatus>,
    /// Whether this node is in local mode: the mesh has no quorum, so the node loads models on its own.
    #[serde(default)]
    pub local: bool,
    /// The models with weights that exist on one disk only.
    #[serde(default)]
    pub single_copies: Vec<SingleCopy>,
    /// The imports, loads and background work of all members.
    #[serde(default)]
    pub progress: Vec<WorkStatus>,
    /// The rungs that are in use, if the selected model is a ladder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ladder: Option<LadderStatus>,
    /// The context length of each model, by id. For text output only.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub context_tokens: BTreeMap<String, usize>,
    /// Limitations of a healthy mesh, which need no action. Shown by `--verbose` and `coel doctor`.
    #[serde(default)]
    pub notes: Vec<String>,
    /// One sentence for each lossy setting of this node that has no effect in the present layout.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unused_settings: Vec<String>,
    /// The idle peers that have computed part of this node's tokens in the last ten minutes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub helpers: Vec<NodeId>,
    /// The expected speed and the missing memory, if the selected model is paged from disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paging: Option<String>,
    /// The members that the selected model's layout leaves out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub idle_members: Vec<IdleMember>,
    /// One sentence for each reason that experts are below the precision that a user has requested for them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unmet_precisions: Vec<String>,
}

/// The reporting node's own figures, which it does not know for other members.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct OwnFigures {
    /// Experts held.
    pub experts: usize,
    /// Held experts by precision.
    pub precisions: Counts,
    /// Held experts that are paged from disk.
    #[serde(default)]
    pub paged: usize,
    /// Bytes of weights in this node's own files.
    #[serde(default)]
    pub disk_bytes: u64,
    /// Bytes received over the weight stream since the node started.
    pub bytes_fetched: u64,
    /// Damaged blobs that were replaced since the node started.
    #[serde(default)]
    pub blobs_repaired: u64,
    /// The memory reserved for the trunk, experts, KV cache and buffers.
    pub memory_bytes: u64,
    /// The breakdown of `memory_bytes`, summed over devices, once an engine runs.
    #[serde(default)]
    pub ledger: Option<Ledger>,
    /// Resident memory of the process after startup, before any model was opened.
    pub rss_before_bytes: u64,
    /// The limit of `memory_bytes`.
    pub memory_budget_bytes: u64,
    /// The part of that limit that is host memory and not a GPU's.
    #[serde(default)]
    pub host_budget_bytes: u64,
    /// The process's resource limits.
    #[serde(default)]
    pub allowance: ProcessLimits,
    /// (row, expert) pairs this home computed itself.
    pub rows_local: u64,
    /// (row, expert) pairs that peers computed for this home.
    pub rows_remote: u64,
    /// (row, expert) pairs computed here for other homes.
    pub rows_served: u64,
    /// This home's requests that are waiting for experts whose hosts are unavailable.
    #[serde(default)]
    pub answers_waiting: u64,
    /// The capacity of its smallest KV pool in tokens, once it has loaded layers.
    pub kv_tokens: Option<usize>,
    /// Its devices that run layers.
    #[serde(default)]
    pub devices: Vec<DeviceStatus>,
    /// The GPUs that it avoids, or uses with simpler kernels.
    #[serde(default)]
    pub gpu_fallbacks: Vec<GpuFallback>,
    /// The rounding of this node's expert calls, and its cost in quality.
    #[serde(default)]
    pub wire: WireStatus,
    /// Experts that this node has moved to disk on its own under memory pressure, since it started.
    #[serde(default)]
    pub pressure_paged_experts: u64,
    /// The memory of the adapters that are loaded.
    #[serde(default)]
    pub adapter_bytes: u64,
    /// The memory of the vision towers and embedding models that are loaded.
    #[serde(default)]
    pub encoder_bytes: u64,
    #[serde(flatten)]
    pub memory: MemoryStatus,
    /// Like `rss_before_bytes`, but without the executable's resident pages, whose count varies with the state of the
    /// page cache.
    #[serde(default)]
    pub data_before_bytes: u64,
    /// `None` for a node of a release that does not count its updates.
    pub gossip: Option<GossipStatus>,
}

impl StatusDocument {
    /// Whether the placed model has no experts.
    pub fn is_dense(&self) -> bool {
        self.model.is_some() && self.placement.is_empty()
    }

    /// The model that the document describes. A node of an older release omits `selected_model`, but has only one
    /// model.
    pub(crate) fn selected_model(&self) -> Option<&ModelInfo> {
        let only = self.models.first().filter(|_| self.model_details.is_empty());
        self.selected_model.as_ref().or(self.model.as_ref()).or(only)
    }

    /// Whether the node's log includes its own admission, and therefore the models that the mesh had then.
    pub fn has_joined(&self) -> bool {
        self.nodes.iter().any(|node| node.node_id == self.node_id)
    }

    /// An import that runs on any member.
    pub fn any_import(&self) -> Option<&WorkStatus> {
        self.progress.iter().find(|work| work.kind == WorkKind::Import)
    }

    /// The selected model's entry in the list of models.
    pub(crate) fn selected_summary(&self) -> Option<&ModelSummary> {
        let selected = self.selected_model()?;
        self.model_details.iter().find(|model| model.id == selected.id)
    }

    /// Summaries of all models. A node of an older release sends none, so a summary of its only model is built from the
    /// other fields.
    pub(crate) fn model_list(&self) -> Vec<ModelSummary> {
        let Some(only) = self.selected_model().filter(|_| self.selected_model.is_none()) else {
            return self.model_details.clone();
        };
        vec![ModelSummary {
            id: only.id.clone(),
            name: only.name.clone(),
            default: true,
            state: if self.readiness.ready { ModelState::Loaded } else { ModelState::Loading },
            source_type: self.planning.source_type.clone(),
            ..ModelSummary::default()
        }]
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    /// An abridged `coel status --json` of a mesh with two nodes and two models.
    const DOCUMENT: &str = include_str!("status.json");

    /// The paths of all values, in the order of the text.
    fn paths(value: &Value, prefix: &str) -> Vec<String> {
        match value {
            Value::Object(map) => {
                map.iter().flat_map(|(key, inner)| paths(inner, &format!("{prefix}.{key}"))).collect()
            }
            Value::Array(list) => list.iter().flat_map(|inner| paths(inner, &format!("{prefix}[]"))).collect(),
            leaf => vec![format!("{prefix} = {leaf}")],
        }
    }

    #[test]
    fn the_document_keeps_its_fields_and_their_order() {
        let document: StatusDocument = serde_json::from_str(DOCUMENT).unwrap();
        let mut written = paths(&serde_json::to_value(&document).unwrap(), "").into_iter();
        for path in paths(&serde_json::from_str(DOCUMENT).unwrap(), "") {
            assert!(written.any(|found| found == path), "{path}");
        }
    }
}
