//! The speed and precision of a plan, and the speedups that justify lower precision or downloads.

use serde::{Deserialize, Serialize};

/// The speedup that justifies a lower precision.
pub(crate) const LOWER_PRECISION_GAIN: f64 = 1.1;
/// The slowdown up to which higher precision is preferred. Beyond it a slow node is left out, even if other nodes must
/// then lower some experts' precision.
pub(crate) const PRECISION_SLOWDOWN_MAX: f64 = 2.0;
/// A move is worthwhile only if it saves `PAYBACK_FACTOR` times its download time within `HORIZON_S` of continuous
/// decoding.
pub(crate) const PAYBACK_FACTOR: f64 = 1.5;
pub(crate) const HORIZON_S: f64 = 3600.0;

/// A mesh's predicted speed and precision.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Outlook {
    /// Decode speed of one request in tokens per second, averaged over the homes.
    pub tokens_s: f64,
    /// The fraction of experts at exact precision.
    pub exact: f64,
}
