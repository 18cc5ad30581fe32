//! How long an engine's batches took, as it reports them to the planner.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// Totals over some batches of one session each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchTimes {
    pub batches: u64,
    pub rows: u64,
    /// The sum of the rows' positions.
    pub positions: u64,
    pub micros: u64,
}

/// The durations of an engine's batches, and the weights that they ran on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineTimes {
    pub layers: Range<usize>,
    /// The count and the bytes of these layers' experts, by precision.
    pub experts: [(u64, u64); 3],
    /// Decode steps, and chunks of prompts.
    pub phases: [BatchTimes; 2],
}
