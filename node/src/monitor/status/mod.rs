//! The status document of a node and its mesh, for `coel status`, the testnet and the tests.
//!
//! `StatusSource` builds a [`StatusDocument`].

mod deployment;
mod details;
mod devices;
mod document;
mod gossip;
mod gpus;
mod labels;
mod ladder;
mod lag;
mod members;
mod memory;
mod metrics;
mod models;
mod moves;
mod paging;
mod plan;
mod raises;
mod report;
pub(crate) mod unused;
pub mod warnings;

use std::collections::BTreeMap;

use coel_common::rounding::WireMode;
use coel_store::{ExpertId, MeshState, ModelId, ModelRecord, NodeId, Precision};
pub use deployment::{DeploymentStatus, HopStatus, StageState};
pub(crate) use deployment::{PendingStatus, StageStatus};
pub(crate) use details::{NodeAllowance, PlacementDetails};
use devices::DeviceStatus;
pub(crate) use devices::{budget_bytes, total_ledger};
pub use document::{OwnFigures, StatusDocument};
pub(crate) use gossip::GossipStatus;
pub(crate) use gpus::GpuFallback;
pub(crate) use ladder::LadderStatus;
pub use members::MemberStatus;
pub(crate) use members::role_of;
use memory::MemoryStatus;
pub(crate) use metrics::update_node_metrics;
pub(crate) use models::RemovalStatus;
pub use moves::MoveStatus;
pub(crate) use plan::PlanDocument;
pub(crate) use report::{Selected, StatusSource};
use serde::{Deserialize, Serialize};

use crate::deployment::adapters::AdapterStatus;
pub(crate) use crate::deployment::{ModelState, ModelSummary};
use crate::util::rung_names::RungNames;

/// The record of `model`. Without a model, it has the settings that the first one will get.
pub(crate) fn record_of(state: &MeshState, model: Option<ModelId>) -> &ModelRecord {
    model.map_or(&state.template, |id| state.record(id))
}

/// The process's resident memory without the executable's pages. It is measured at the first call, during startup, and
/// later calls return the same value.
pub(crate) fn data_bytes_at_start() -> u64 {
    static BYTES: std::sync::OnceLock<u64> = std::sync::OnceLock::new();
    *BYTES.get_or_init(|| coel_os::process::data_bytes(std::process::id()).unwrap_or(0))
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

/// The wire precision of a node's expert calls.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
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

/// The key of [`StatusDocument::placement`].
pub fn expert_key(expert: ExpertId) -> String {
    expert.to_string()
}
