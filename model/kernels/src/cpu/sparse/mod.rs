//! Attention over a list of stored rows, and the indexer that chooses them.
//!
//! Each row of a batch has its own list, so only its heads can share a loaded key. Heads therefore take the lanes of a vector, and
//! the values of keys are broadcast. No sum crosses lanes: each is a chain of fused multiply-adds in order of columns or of the
//! list, whatever the unit of work and the instruction set.

pub(super) use self::{attention::attend_groups, indexer::top_groups, products::Scratch};

mod attention;
mod indexer;
mod products;
