//! What a node offers for pipeline stages, beside its [`Offer`](super::Offer).

use coel_store::Bounds;
use serde::{Deserialize, Serialize};

use super::speed_report::SpeedReport;

/// A node's devices. It is gossiped as it is here, so fields are only ever added, with a default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StageOffer {
    /// In the order of `--device`; never empty.
    pub devices: Vec<DeviceOffer>,
    /// The precisions at which it accepts a stage's trunk.
    pub trunk: Bounds,
    /// Its smallest KV pool, if plans may reserve a larger one. `None` if the pool has the size in its offer.
    #[serde(default)]
    pub kv_tokens_min: Option<u32>,
    /// The disk space that the model may take without `--disk`, including what it has there. `None` sets no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub space_bytes: Option<u64>,
}

/// What one device can give a stage.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DeviceOffer {
    /// Its name, such as `cpu` or `cuda:1`.
    pub name: String,
    /// Bytes that its ledger may reach.
    pub memory_bytes: u64,
    /// Of those, the bytes in which trunk, KV cache and buffers must fit. It is less only on a GPU with CPU offload.
    pub fixed_bytes_max: u64,
    /// How fast it computes.
    pub speed: Option<SpeedReport>,
    /// Its prefill speed with Q4 and with Q8 weights, in percent of that with exact weights.
    #[serde(default)]
    pub prefill_percent: Option<[u32; 2]>,
}

impl DeviceOffer {
    /// Records how many times as fast it prefills with Q4 and with Q8 weights as with exact ones.
    pub fn set_prefill_speedup(&mut self, speedup: [f64; 2]) {
        self.prefill_percent = Some(speedup.map(|times| (times * 100.0).round() as u32));
    }
}
