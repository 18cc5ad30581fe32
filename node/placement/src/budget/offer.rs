//! The resources that a node advertises to the mesh.

use coel_kernels::kv::KvPrecision;
use coel_store::{Bounds, Holdings, ModelId, Precision};
use serde::{Deserialize, Serialize};

use super::speed_report::SpeedReport;

/// The disk budget of a node that allows paging and has no `--disk`. Only its free space limits it.
pub const AUTO_DISK_BYTES: u64 = 1 << 50;

/// One node's budgets and capabilities. This is the gossip format, so fields are only ever added, with a default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The limit of its memory ledger, in bytes.
    pub memory_bytes: u64,
    /// Its disk budget for weights, in bytes. Only a node with one may page experts.
    pub disk_bytes: Option<u64>,
    /// Its KV cache size in tokens.
    pub kv_tokens: u64,
    /// Its KV cache precision.
    pub kv: Option<KvPrecision>,
    /// The expert precisions that it accepts.
    pub accepts: Bounds,
    /// Its device's expert speed, once measured.
    pub speed: Option<SpeedReport>,
    /// Its trunk's precision, once it knows a model.
    pub trunk: Option<Precision>,
    /// The models that it stores completely, and can therefore serve to new members.
    pub complete_models: Vec<ModelId>,
    /// It stores weights for other nodes and computes nothing.
    pub store_only: bool,
    /// The expert blobs on its disk.
    pub holds: Option<Holdings>,
}

impl Offer {
    /// Whether the node has every blob of the model.
    pub fn has_all_of(&self, model: ModelId) -> bool {
        self.complete_models.contains(&model)
    }

    /// Its `--disk`, if it has one.
    pub(crate) fn quota_bytes(&self) -> Option<u64> {
        self.disk_bytes.filter(|bytes| *bytes != AUTO_DISK_BYTES)
    }

    /// Whether it allows paging without having `--disk`.
    pub(crate) fn pages_automatically(&self) -> bool {
        self.disk_bytes == Some(AUTO_DISK_BYTES)
    }
}
