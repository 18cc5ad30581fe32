//! The resources that a node advertises for pipeline stages, in addition to its [`Offer`](super::Offer).

use coel_common::times::EngineTimes;
use coel_store::{Bounds, Precision};
use serde::{Deserialize, Serialize};

use super::speed_report::{OffloadSpeeds, SpeedReport};

/// A node's devices. This is the gossip format, so fields are only ever added, with a default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StageOffer {
    /// In the order of `--device`; never empty.
    pub devices: Vec<DeviceOffer>,
    /// The precisions at which it accepts a stage's trunk.
    pub trunk: Bounds,
    /// Its smallest KV pool, if plans may reserve a larger one. `None` if the pool has the size in its offer.
    pub kv_tokens_min: Option<u32>,
    /// The space that the file system has for the model, including what it already uses. `None` sets no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub space_bytes: Option<u64>,
    /// Its disk's read rate in bytes per second, once measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_bytes_s: Option<u64>,
}

/// One device's resources for a stage.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceOffer {
    /// Its name, such as `cpu` or `cuda:1`.
    pub name: String,
    /// The limit of its memory ledger, in bytes.
    pub memory_bytes: u64,
    /// The part of `memory_bytes` in which trunk, KV cache and buffers must fit. It is less only on a GPU with CPU
    /// offload.
    pub fixed_bytes_max: u64,
    /// Its measured speed. With CPU offload, this is a mean over the experts on the GPU and in host memory.
    pub speed: Option<SpeedReport>,
    /// Its prefill speed with Q4 and with Q8 weights, in percent of that with exact weights.
    pub prefill_percent: Option<[u32; 2]>,
    /// The two parts of `speed`, on a GPU with CPU offload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offload: Option<OffloadSpeeds>,
    /// Whether the benchmark competed for the CPU and has yet to be repeated. The speeds are then only lower bounds.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_disturbed: bool,
    /// The timings of its latest stage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub times: Option<StageTimes>,
}

/// A stage's batches in its fastest recent request, for each phase.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StageTimes {
    pub(crate) trunk: Precision,
    pub(crate) engine: EngineTimes,
    /// The length of the longest stage on which the device has been timed.
    pub(crate) layers_max: usize,
}

impl DeviceOffer {
    /// Records its prefill speedup with Q4 and with Q8 weights, relative to exact ones.
    pub fn set_prefill_speedup(&mut self, speedup: [f64; 2]) {
        self.prefill_percent = Some(speedup.map(|times| (times * 100.0).round() as u32));
    }
}
