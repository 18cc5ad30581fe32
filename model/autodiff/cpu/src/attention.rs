//! Causal grouped-query attention over sequences that share prefixes.
//!
//! Scores exist for one block of queries at a time, and the backward pass computes them again.

use std::ops::Range;

pub mod heads;

/// Queries in a block.
pub const QUERIES: usize = 48;

/// The rows of a batch as a forest: each row follows one earlier row, or starts a sequence.
#[derive(Clone, Debug, Default)]
pub struct Forest {
    /// Runs of rows in which each follows the one before it. They cover all rows, in order.
    pub segments: Vec<Range<usize>>,
    pub parents: Vec<Option<usize>>,
}

impl Forest {
    /// `row` and the rows before it in its sequence, nearest first.
    pub fn path(&self, row: usize) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(row), |row| self.parents[*row])
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Attention {
    pub heads: usize,
    pub kv_heads: usize,
    pub head_dim: usize,
    /// The sliding window in positions, including the query's own.
    pub window: Option<usize>,
    pub scale: f32,
}

/// The row of each position of the sequence that ends with `segment`.
pub(crate) fn sequence(forest: &Forest, segment: &Range<usize>) -> Vec<usize> {
    let mut rows: Vec<_> = forest.path(segment.end - 1).collect();
    rows.reverse();
    rows
}
