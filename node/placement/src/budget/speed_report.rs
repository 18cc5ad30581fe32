//! The measured speed of a node's device.

use coel_kernels::speed::ExpertSpeed;
use serde::{Deserialize, Serialize};

/// A device's expert throughput.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpeedReport {
    /// Decode bandwidth for exact experts, in bytes per second.
    pub bytes_s: u64,
    /// Decode bandwidth for Q4 and for Q8 experts.
    pub sliced_bytes_s: Option<[u64; 2]>,
    /// Prefill rows per second through one expert.
    pub rows_s: u64,
}

/// The separate speeds of a GPU and of the CPU that computes the experts in host memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OffloadSpeeds {
    pub gpu: SpeedReport,
    pub host: SpeedReport,
    /// The CPU's prefill speed with Q4 and with Q8 weights, in percent of that with exact weights.
    pub host_prefill_percent: [u32; 2],
}

impl From<ExpertSpeed> for SpeedReport {
    fn from(speed: ExpertSpeed) -> Self {
        let [q4, q8, exact] = speed.bytes_s.map(|bytes_s| bytes_s as u64);
        Self { bytes_s: exact, sliced_bytes_s: Some([q4, q8]), rows_s: speed.rows_s as u64 }
    }
}
