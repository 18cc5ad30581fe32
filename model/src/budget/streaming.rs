//! The GPU memory with which a prompt streams experts: a staging area, and the rows of a long chunk.

use coel_common::PAGED_CHUNK_ROWS_MAX;
use coel_weights::config::ModelSpec;

/// The smallest staging area holds this many experts within this many bytes, but at least two.
const STAGED_EXPERTS: u64 = 16;
const STAGING_BYTES_MAX: u64 = 32 << 20;
/// The limit on a chunk's rows. Wide models take shorter chunks.
const ROWS_BYTES_MAX: usize = 256 << 20;

/// The size of the smallest staging area for experts of `expert_bytes`.
pub(crate) fn staging_bytes(expert_bytes: u64) -> u64 {
    (STAGED_EXPERTS * expert_bytes).min(STAGING_BYTES_MAX).max(2 * expert_bytes)
}

/// A row's residual stream, two copies of the experts' input with its int8 form, and its sums of two words each.
fn row_bytes(spec: &ModelSpec) -> usize {
    4 * spec.residual_width() + (2 * 5 + 8) * spec.expert_row_width()
}

/// The longest chunk on a GPU.
pub(crate) fn rows_max(spec: &ModelSpec) -> usize {
    PAGED_CHUNK_ROWS_MAX.min(ROWS_BYTES_MAX / row_bytes(spec)).min(spec.max_position_embeddings())
}

/// The smallest staging area of a model, whose experts count as 8-bit.
pub(crate) fn least_staging_bytes(spec: &ModelSpec) -> u64 {
    staging_bytes(spec.expert_weights() * 9 / 8)
}

/// The memory to leave free beside the experts on a GPU that lacks some.
pub(crate) fn stream_device_bytes(spec: &ModelSpec) -> u64 {
    least_staging_bytes(spec) + (rows_max(spec) * row_bytes(spec)) as u64
}
