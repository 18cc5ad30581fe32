//! The released types of the status document, which read its JSON and gain no fields, and the released [`StatusView`].

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use coel_api::service::{ModelInfo, Readiness};
use coel_model::serve::ledger::Ledger;
use coel_store::{Blobs, Bounds, NodeId, Precision, Preference};
use coel_transfer::fetch::Fetcher;
use serde::{Deserialize, Serialize};

use super::readiness::ReadinessView;
use crate::budget::Limits;
use crate::catalog::imports::ImportProgress;
use crate::catalog::registry::ModelRegistry;
use crate::deployment::hosting::Loaded;
use crate::deployment::readiness::ModelReadiness;
use crate::mesh::MeshView;
use crate::mesh::view::progress::WorkStatus;
use crate::monitor::status::{
    AdapterStatus, Ages, Counts, DeploymentStatus, DeviceStatus, Extended, GossipStatus, GpuFallback, LadderStatus,
    MemberStatus, MemoryStatus, ModelSummary, OwnFigures, PlacementDetails, RemovalStatus, ReplicaStatus, Selected,
    SingleCopy, StatusDocument, StatusSource, WireStatus,
};
use crate::util::metrics::Metrics;
use crate::util::system::ProcessLimits;

/// The document of `coel status --json`.
pub type FullStatus = Extended<Status, StatusDetails>;

/// The fields of [`FullStatus`] that [`Status`] does not have.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StatusDetails {
    /// Merged with [`Status::own`].
    pub own: OwnDetails,
    /// Settings, load and moves.
    #[serde(flatten)]
    pub placement: PlacementDetails,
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
    single_copies: Vec<SingleCopy>,
    /// The imports, loads and background work of all members.
    #[serde(default)]
    progress: Vec<WorkStatus>,
    /// The rungs that are in use, if the selected model is a ladder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ladder: Option<LadderStatus>,
    /// The context length of each model, by id. For text output only.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    context_tokens: BTreeMap<String, usize>,
    /// Limitations of a healthy mesh, which need no action. Shown by `--verbose` and `coel doctor`.
    #[serde(default)]
    notes: Vec<String>,
    /// The expected speed and the missing memory, if the selected model is paged from disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    paging: Option<String>,
}

/// A node's own figures that [`OwnStatus`] does not have.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct OwnDetails {
    /// The capacity of its smallest KV pool in tokens, once it has loaded layers.
    pub kv_tokens: Option<usize>,
    /// Its devices that run layers.
    pub devices: Vec<DeviceStatus>,
    /// The GPUs that it avoids, or uses with simpler kernels.
    gpu_fallbacks: Vec<GpuFallback>,
    /// The rounding of this node's expert calls, and its cost in quality.
    pub wire: WireStatus,
    /// Experts that this node has moved to disk on its own under memory pressure, since it started.
    pub pressure_paged_experts: u64,
    /// The memory of the adapters that are loaded.
    pub adapter_bytes: u64,
    /// The memory of the vision towers and embedding models that are loaded.
    encoder_bytes: u64,
    #[serde(flatten)]
    memory: MemoryStatus,
    /// Like [`OwnStatus::rss_before_bytes`], but without the executable's resident pages, whose count varies with the
    /// state of the page cache.
    pub data_before_bytes: u64,
    /// `None` for a node of a release that does not count its updates.
    gossip: Option<GossipStatus>,
}

/// A node's view of itself and the mesh.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Status {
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
    pub nodes: Vec<NodeStatus>,
    /// This node's own figures.
    pub own: OwnStatus,
    /// Every expert's replicas.
    pub placement: BTreeMap<String, Vec<ReplicaStatus>>,
}

/// A member, as the reporting node sees it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Id in the log.
    pub node_id: NodeId,
    /// Its name.
    pub name: String,
    /// Its libp2p identity.
    pub peer_id: String,
    /// `up`, `suspect`, `down`, or `incompatible` if it runs another release; `self` for the reporting node.
    pub liveness: String,
    /// Whether it is leaving the mesh.
    pub leaving: bool,
    /// Whether it is a Raft voter, as of the last completed change of voters.
    pub voter: bool,
    /// Its known addresses, the most recently confirmed first.
    #[serde(default)]
    pub addresses: Vec<String>,
    /// Seconds since the last direct message from it.
    #[serde(default)]
    pub heard_s: Option<f64>,
    /// Smoothed round-trip time.
    pub rtt_ms: Option<f64>,
    /// The member that relays traffic between the reporting node and this member, while there is no direct path.
    #[serde(default)]
    pub relay: Option<String>,
    /// The fraction of the node's memory budget that is usable now. This counts both allocated memory and memory that
    /// could still be allocated.
    pub memory_headroom: Option<f64>,
    /// Fraction of its threads' CPU time that other programs leave it.
    pub compute_headroom: Option<f64>,
    /// Its memory budget for models, summed over its devices.
    pub memory_budget_bytes: Option<u64>,
    /// Whether it only stores weights for the others, and computes nothing.
    #[serde(default)]
    pub store_only: bool,
    /// Its disk quota for weights, if it has one.
    pub disk_budget_bytes: Option<u64>,
    /// Bytes of its placed experts that exceed its memory allowance and are paged. `None` if the reporting node does
    /// not know the model's sizes.
    pub paged_bytes: Option<u64>,
    /// Experts placed on it.
    pub experts: usize,
    /// Placed experts that it has reported ready at the planned precision.
    pub experts_ready: usize,
    /// Experts that it has reported ready, by current precision.
    pub precisions: Counts,
    /// The size of those experts, if the reporting node knows the model.
    pub expert_bytes: Option<u64>,
    /// The precision of its layers' trunk; the lowest if its stages differ. `None` if it runs no layers.
    pub trunk: Option<Precision>,
    /// The release of coel that it runs.
    pub version: Option<String>,
    /// The GPU's part of its memory budget.
    pub vram_budget_bytes: Option<u64>,
    /// The rate at which its device reads expert weights, measured at startup.
    pub read_bytes_s: Option<u64>,
    /// Its prefill FLOP/s, measured at startup. `None` if the reporting node does not know the model.
    pub flop_s: Option<f64>,
    /// Rate at which large frames arrive from it.
    pub throughput_bytes_s: Option<f64>,
    /// The age of these values.
    #[serde(default)]
    pub ages: Ages,
}

/// The reporting node's own figures, which it does not know for other members.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnStatus {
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
}

/// The handles from which the status document is built.
#[derive(Clone)]
pub struct StatusView {
    /// This node's name.
    pub name: String,
    /// Its data folder.
    pub data: PathBuf,
    /// The base URL of its HTTP API.
    pub api: String,
    /// The mesh.
    pub view: MeshView,
    /// Model metadata, without tensors.
    pub registry: ModelRegistry,
    /// The weights and engines loaded on this node.
    pub loaded: Loaded,
    /// Weights on disk.
    pub blobs: Arc<Blobs>,
    /// Whether a request would be served.
    pub readiness: ReadinessView,
    /// Blob downloads and their sources.
    pub fetcher: Fetcher,
    /// This node's metrics.
    pub metrics: Arc<Metrics>,
    /// The configured resource limits.
    pub limits: Limits,
    /// Resident memory after startup, in bytes.
    pub rss_before_bytes: u64,
}

impl StatusView {
    pub(crate) fn source(&self) -> StatusSource {
        let Self {
            name,
            data,
            api,
            view,
            registry,
            loaded,
            blobs,
            readiness,
            fetcher,
            metrics,
            limits,
            rss_before_bytes,
        } = self.clone();
        let view = view.served().whole().clone();
        let imports = readiness.imports;
        let wire = loaded.wire();
        StatusSource {
            name,
            data,
            api,
            view,
            registry,
            blobs,
            fetcher,
            imports,
            metrics,
            limits,
            wire,
            lossy: Default::default(),
            api_pull: false,
            rss_before_bytes,
        }
    }

    /// The handles of the [served](super::served) model, if there is one.
    pub(crate) fn served(&self) -> Option<ModelReadiness> {
        let view = self.view.served();
        view.snapshot().registered_id()?;
        Some(ModelReadiness { loaded: self.loaded.clone(), ..self.readiness.of(view) })
    }

    /// The node's current status.
    pub fn now(&self) -> Status {
        released_status(self.source().document_of_one(self.served().as_ref().map(Selected::from)))
    }
}

fn released_status(document: StatusDocument) -> Status {
    Status {
        mesh: document.mesh,
        node_id: document.node_id,
        name: document.name,
        peer_id: document.peer_id,
        api: document.api,
        device: document.device,
        leader: document.leader,
        term: document.term,
        applied: document.applied,
        state_hash: document.state_hash,
        epoch: document.epoch,
        flips_last_hour: document.flips_last_hour,
        models: document.models,
        model: document.model,
        precisions: document.precisions,
        preference: document.preference,
        coverage: document.coverage,
        replicas_min: document.replicas_min,
        planner: document.planner,
        awaited: document.awaited,
        warnings: document.warnings,
        importing: document.importing,
        readiness: document.readiness,
        nodes: document.nodes.into_iter().map(released_member).collect(),
        own: released_own(document.own),
        placement: document.placement,
    }
}

fn released_member(member: MemberStatus) -> NodeStatus {
    NodeStatus {
        node_id: member.node_id,
        name: member.name,
        peer_id: member.peer_id,
        liveness: member.liveness,
        leaving: member.leaving,
        voter: member.voter,
        addresses: member.addresses,
        heard_s: member.heard_s,
        rtt_ms: member.rtt_ms,
        relay: member.relay,
        memory_headroom: member.memory_headroom,
        compute_headroom: member.compute_headroom,
        memory_budget_bytes: member.memory_budget_bytes,
        store_only: member.store_only,
        disk_budget_bytes: member.disk_budget_bytes,
        paged_bytes: member.paged_bytes,
        experts: member.experts,
        experts_ready: member.experts_ready,
        precisions: member.precisions,
        expert_bytes: member.expert_bytes,
        trunk: member.trunk,
        version: member.version,
        vram_budget_bytes: member.vram_budget_bytes,
        read_bytes_s: member.read_bytes_s,
        flop_s: member.flop_s,
        throughput_bytes_s: member.throughput_bytes_s,
        ages: member.ages,
    }
}

fn released_own(own: OwnFigures) -> OwnStatus {
    OwnStatus {
        experts: own.experts,
        precisions: own.precisions,
        paged: own.paged,
        disk_bytes: own.disk_bytes,
        bytes_fetched: own.bytes_fetched,
        blobs_repaired: own.blobs_repaired,
        memory_bytes: own.memory_bytes,
        ledger: own.ledger,
        rss_before_bytes: own.rss_before_bytes,
        memory_budget_bytes: own.memory_budget_bytes,
        host_budget_bytes: own.host_budget_bytes,
        allowance: own.allowance,
        rows_local: own.rows_local,
        rows_remote: own.rows_remote,
        rows_served: own.rows_served,
        answers_waiting: own.answers_waiting,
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

    #[test]
    fn the_released_types_read_what_the_document_writes() {
        let document: StatusDocument = serde_json::from_str(DOCUMENT).unwrap();
        let released: FullStatus = serde_json::from_value(serde_json::to_value(&document).unwrap()).unwrap();
        assert_eq!(released, serde_json::from_str(DOCUMENT).unwrap());
        assert_eq!(released_status(document), released.base);
    }
}
