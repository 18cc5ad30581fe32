//! A node's whole budget, and the limits that a share of it gives a model.

use coel_kernels::kv::KvPrecision;
use coel_store::{Bounds, Slot};
use serde::{Deserialize, Serialize};

use crate::budget::Limits;

/// A node's budget for all models together. This is the gossip format, so fields are only ever added, with a default.
/// `Default` is a node that computes nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeBudget {
    /// The memory of all its devices, scratch included. The shares of its models add up to at most this.
    pub memory_bytes: u64,
    /// The part of `memory_bytes` that is on GPUs.
    pub vram_bytes: Option<u64>,
    /// The part of `memory_bytes` that is host memory for CPU offload.
    pub offload_bytes: Option<u64>,
    /// The number of devices. Each has an equal part of `memory_bytes`.
    pub devices: u8,
    /// Its disk quota.
    pub disk_bytes: Option<u64>,
    /// Whether it pages a model that fits in no other way, although it has no disk quota.
    pub auto_paging: bool,
    /// An upper bound on the space that its file system has for a new model, if known.
    pub space_bytes: Option<u64>,
    /// Its disk's read rate in bytes per second, once measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_bytes_s: Option<u64>,
    /// The smallest KV cache that it gives a model.
    pub kv_tokens: u64,
    /// Whether plans may reserve a KV cache larger than `kv_tokens`.
    pub grows_kv: bool,
    /// The precision of the KV cache.
    pub kv: KvPrecision,
    /// The precisions at which it accepts experts.
    pub experts: Bounds,
    /// The precisions at which it accepts trunks.
    pub trunk: Bounds,
}

impl NodeBudget {
    /// The budget of a node whose `devices` have these `limits` together.
    pub fn new(limits: &Limits, devices: usize) -> Self {
        let Limits { memory_bytes, vram_bytes, offload_bytes, disk_bytes, kv_tokens, kv, experts, trunk } = *limits;
        let devices = devices.min(Slot::DEVICES_MAX) as u8;
        let kv_tokens = kv_tokens as u64;
        Self {
            memory_bytes,
            vram_bytes,
            offload_bytes,
            devices,
            disk_bytes,
            kv_tokens,
            space_bytes: None,
            disk_bytes_s: None,
            auto_paging: false,
            grows_kv: false,
            kv,
            experts,
            trunk,
        }
    }

    /// The limits of each device for a model with a share of `share_bytes`. GPU and host memory shrink in proportion.
    pub fn limits(&self, share_bytes: u64) -> Limits {
        let share = u128::from(share_bytes.min(self.memory_bytes));
        let whole = u128::from(self.memory_bytes.max(1)) * self.device_count() as u128;
        let part = |bytes: u64| (u128::from(bytes.min(self.memory_bytes)) * share / whole) as u64;
        let memory_bytes = part(self.memory_bytes);
        let vram_bytes = self.vram_bytes.map(part);
        Limits {
            memory_bytes,
            vram_bytes,
            offload_bytes: self.offload_bytes.and(vram_bytes).map(|vram| memory_bytes - vram),
            disk_bytes: self.disk_bytes,
            kv_tokens: usize::try_from(self.kv_tokens).unwrap_or(usize::MAX),
            kv: self.kv,
            experts: self.experts,
            trunk: self.trunk,
        }
    }

    pub(super) fn device_count(&self) -> usize {
        usize::from(self.devices).clamp(1, Slot::DEVICES_MAX)
    }
}
