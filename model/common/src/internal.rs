//! Items that are public only for coel's other crates.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::CHUNK_ROWS;
pub use crate::shares::{
    HELPERS_MAX, PIECE_ROWS,
    division::{Divisible, Division, HelperPace},
    tuner::{Allotted, IdleHelper, ReplyArrival, ShareTuner, SharedTimes},
};

/// Maximum rows of a chunk that cannot be split: a Gemma 4 image. It runs alone, in the buffers of a full batch.
pub const WHOLE_ROWS_MAX: usize = 280;
/// Maximum rows of a long chunk that are computed at once. The other half of the buffers holds the rows that wait.
pub const TILE_ROWS: usize = CHUNK_ROWS / 2;
/// Maximum rows of a long chunk on an engine that pages experts. Each absent expert is read once for them.
pub const PAGED_CHUNK_ROWS_MAX: usize = 4096;

/// An expert's output for one row.
pub struct SumTerm<'a> {
    /// The row's tile, and its index there.
    pub place: (usize, usize),
    pub weight: f32,
    pub output: &'a [f32],
}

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
