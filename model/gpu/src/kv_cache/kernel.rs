//! The two attention kernels: the caches that each supports, and the size of its tiles.

use coel_kernels::kv::{CacheShape, KvPrecision, Span};

use super::SCRATCH_FLOATS_MAX;
use crate::device::{attention, attention_mma};

/// The kernel that computes the runs of a cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttentionKernel {
    /// [`attention`], in f32.
    Portable,
    /// [`attention_mma`], in f16.
    TensorCores,
}

impl AttentionKernel {
    /// Whether the kernel reads keys and values of this size and precision. An F32 cache is never rounded.
    pub(crate) fn supports(self, head_dim: usize, precision: KvPrecision) -> bool {
        match self {
            Self::Portable => true,
            Self::TensorCores => attention_mma::DIMS.contains(&head_dim) && precision != KvPrecision::F32,
        }
    }

    /// The most rows in a tile of the batch `spans`. It changes no result.
    pub(super) fn tile_rows(self, shape: CacheShape, spans: &[Span<'_>]) -> usize {
        let row_queries = shape.heads / shape.kv_heads;
        match self {
            // The fewest rows that fill whole cubes: `QUERIES / gcd(QUERIES, row_queries)`, for a power of two.
            Self::Portable => attention::QUERIES >> row_queries.trailing_zeros().min(attention::QUERIES.ilog2()),
            // The rows of one cube, or as many as have room for their partial results.
            Self::TensorCores => {
                let positions = spans.iter().map(|span| span.past + span.rows).fold(1, usize::max);
                let row_floats = shape.heads * positions.div_ceil(attention::RUN) * (shape.head_dim + 2);
                (attention_mma::QUERIES / row_queries).min(SCRATCH_FLOATS_MAX / row_floats).max(1)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tile_for_tensor_cores_fills_a_cube_within_the_scratch_memory() {
        let tile_rows = |heads, kv_heads, past| {
            let precision = KvPrecision::F16;
            let shape = CacheShape { layers: 1, pages: 1, page_tokens: 32, heads, kv_heads, head_dim: 128, precision };
            AttentionKernel::TensorCores.tile_rows(shape, &[Span { rows: 256, past, pages: &[] }])
        };
        assert_eq!(tile_rows(32, 4, 32_000), 8);
        assert_eq!(tile_rows(96, 8, 0), 5);
        assert_eq!(tile_rows(128, 1, 0), 1);
        assert_eq!(tile_rows(16, 16, 0), 64);
        assert_eq!(tile_rows(16, 16, 127_744), 16, "a row has 16 x 500 x 130 floats");
    }
}
