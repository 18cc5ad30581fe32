//! The two figures by which plans are compared, and what speed is worth in precision and in downloads.

use serde::{Deserialize, Serialize};

/// How much faster answers must be for fewer bits.
pub(crate) const WORTH: f64 = 1.1;
/// How much faster answers must be without a node, although others then hold some experts less exactly.
pub(crate) const WORTH_BITS: f64 = 2.0;
/// What is moved must save so many times the seconds of its fetching, if answers were written for an hour on end.
pub(crate) const REPAID: f64 = 1.5;
pub(crate) const HORIZON_S: f64 = 3600.0;

/// How well a mesh would serve.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Outlook {
    /// Tokens a second of one answer, on average over the homes that there are.
    pub tokens_s: f64,
    /// Share of the experts that are held as in the checkpoint.
    pub exact: f64,
}
