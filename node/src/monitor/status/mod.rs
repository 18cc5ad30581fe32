//! The status document of a node and its mesh, for `coel status`, the testnet and the tests.
//!
//! [`StatusView`] builds the document ([`Status`]), and [`ReadinessView`] tells whether a request would be served.
//! Fields are only ever added, with a default. New ones go into [`StatusDetails`].

mod deployment;
mod details;
mod devices;
mod extended;
mod gossip;
mod gpus;
mod labels;
mod ladder;
mod lag;
mod memory;
mod metrics;
mod models;
mod moves;
mod paging;
mod report;
mod single_copies;
pub(crate) mod warnings;

use std::collections::BTreeMap;

use coel_model::nn::rounding::WireMode;
use coel_model::serve::ledger::Ledger;
use coel_store::{Bounds, ExpertId, NodeId, Precision, Preference};
use serde::{Deserialize, Serialize};

pub use crate::compat::in_status::*;
pub use crate::deployment::adapters::{AdapterStatus, VersionStatus};
pub use crate::deployment::readiness::ReadinessView;
pub use crate::deployment::{ModelShare, ModelState, ModelSummary};
pub use deployment::{DeploymentStatus, HopStatus, PendingStatus, StageState, StageStatus};
pub use details::{NodeAllowance, PlacementDetails};
pub use devices::DeviceStatus;
pub(crate) use devices::{budget_bytes, total_ledger};
pub use extended::Extended;
pub(crate) use gossip::GossipStatus;
pub(crate) use gpus::GpuFallback;
pub(crate) use ladder::LadderStatus;
pub(crate) use memory::MemoryStatus;
pub(crate) use metrics::{update_loaded, update_node_metrics, update_placement};
pub use models::RemovalStatus;
pub use moves::{Handover, MoveStatus};
pub use report::StatusView;
pub(crate) use single_copies::SingleCopy;

use crate::base::rung_names::RungNames;
use crate::base::system::Allowance;
use crate::catalog::imports::ImportProgress;
use crate::mesh::view::progress::WorkStatus;
use crate::placement::Proposal;
use coel_api::service::{ModelInfo, Readiness};

/// The document of `coel status --json`.
pub type FullStatus = Extended<Status, StatusDetails>;
/// The document of `coel plan --json` for a running mesh.
pub type FullPlan = Extended<Proposal, PlacementDetails>;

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
    pub(crate) single_copies: Vec<SingleCopy>,
    /// The imports, loads and background work of all members.
    #[serde(default)]
    pub(crate) progress: Vec<WorkStatus>,
    /// The rungs that are in use, if the selected model is a ladder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) ladder: Option<LadderStatus>,
    /// The context length of each model, by id. For text output only.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) context_tokens: BTreeMap<String, usize>,
    /// Limitations of a healthy mesh, which need no action. Shown by `--verbose` and `coel doctor`.
    #[serde(default)]
    pub(crate) notes: Vec<String>,
    /// The expected speed and the missing memory, if the selected model is paged from disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) paging: Option<String>,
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
    pub(crate) gpu_fallbacks: Vec<GpuFallback>,
    /// The rounding of this node's expert calls, and its cost in quality.
    pub wire: WireStatus,
    /// Experts that this node has moved to disk on its own under memory pressure, since it started.
    pub pressure_paged_experts: u64,
    /// The memory of the adapters that are loaded.
    pub adapter_bytes: u64,
    /// The memory of the vision towers and embedding models that are loaded.
    pub(crate) encoder_bytes: u64,
    #[serde(flatten)]
    pub(crate) memory: MemoryStatus,
    /// Like [`OwnStatus::rss_before_bytes`], but without the executable's resident pages, whose count varies with the
    /// state of the page cache.
    pub data_before_bytes: u64,
    /// `None` for a node of a release that does not count its updates.
    pub(crate) gossip: Option<GossipStatus>,
}

/// The process's resident memory without the executable's pages. It is measured at the first call, during startup, and
/// later calls return the same value.
pub(crate) fn data_bytes_at_start() -> u64 {
    static BYTES: std::sync::OnceLock<u64> = std::sync::OnceLock::new();
    *BYTES.get_or_init(|| coel_os::process::data_bytes(std::process::id()).unwrap_or(0))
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

impl Status {
    /// Whether the placed model has no experts.
    pub(crate) fn is_dense(&self) -> bool {
        self.model.is_some() && self.placement.is_empty()
    }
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

/// Seconds since a member's values were advertised or measured. Budgets and load are advertised again when they change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Ages {
    pub budgets_s: Option<f64>,
    pub load_s: Option<f64>,
    pub speed_s: Option<f64>,
    pub rtt_s: Option<f64>,
    pub throughput_s: Option<f64>,
}

/// Experts by precision.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    pub q4: usize,
    pub q8: usize,
    pub exact: usize,
}

/// `12 q4, 30 exact`, or `-` for none.
impl std::fmt::Display for Counts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text(&RungNames::default()))
    }
}

impl Counts {
    /// Formats the counts like `Display`, but with a ladder's rung names in place of `q4`, `q8` and `exact`.
    pub(crate) fn text(&self, rungs: &RungNames) -> String {
        let each = [(self.q4, Precision::Q4), (self.q8, Precision::Q8), (self.exact, Precision::Exact)];
        let each =
            each.iter().filter(|(count, _)| *count > 0).map(|(count, at)| format!("{count} {}", rungs.name(*at)));
        each.reduce(|all, one| format!("{all}, {one}")).unwrap_or_else(|| "-".into())
    }

    /// Counts the occurrences of each precision.
    pub fn of(precisions: impl Iterator<Item = Precision>) -> Self {
        let mut counts = Self::default();
        for precision in precisions {
            match precision {
                Precision::Q4 => counts.q4 += 1,
                Precision::Q8 => counts.q8 += 1,
                Precision::Exact => counts.exact += 1,
            }
        }
        counts
    }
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
    pub allowance: Allowance,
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

/// The wire precision of a node's expert calls.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct WireStatus {
    /// The mode in use. If a KL budget was set, this is the mode that the budget selects for this model.
    pub mode: WireMode,
    /// The mode's KL divergence on this model if every expert is remote. Until the model is calibrated, this is an
    /// assumed value. `None` if the model cannot be calibrated.
    pub kl_nats: Option<f32>,
    /// The KL divergence of every wire precision, by name.
    pub costs: BTreeMap<String, f32>,
}

/// One replica of an expert.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaStatus {
    /// The node that holds it.
    pub node: NodeId,
    /// The planned precision.
    pub precision: Precision,
    /// The precision that is served now: verified, loaded and reported.
    pub serves: Option<Precision>,
    /// Whether the served precision is the planned one.
    pub ready: bool,
}

/// The key of [`Status::placement`].
pub fn expert_key(expert: ExpertId) -> String {
    expert.to_string()
}
