//! The speed that a node measures of its device.

use coel_kernels::speed::ExpertSpeed;
use serde::{Deserialize, Serialize};

/// How fast a node computes experts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpeedReport {
    /// Bytes of experts that it reads in a second while decoding, as the checkpoint has them.
    pub bytes_s: u64,
    /// The same where they are held at Q4, and at Q8. Older versions do not say.
    #[serde(default)]
    pub sliced_bytes_s: Option<[u64; 2]>,
    /// Rows of a prompt that pass through an expert in a second.
    pub rows_s: u64,
}

impl From<ExpertSpeed> for SpeedReport {
    fn from(speed: ExpertSpeed) -> Self {
        let [q4, q8, exact] = speed.bytes_s.map(|bytes_s| bytes_s as u64);
        Self { bytes_s: exact, sliced_bytes_s: Some([q4, q8]), rows_s: speed.rows_s as u64 }
    }
}
