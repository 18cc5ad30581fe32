//! The rotary embedding.

use coel_kernels::{angles::Angles, per_isa};

use crate::Isa;

per_isa! {
    /// Rotates the first `2 * angles.half()` values of each head by its row's angles, times `direction`: 1, or -1 for the
    /// gradient.
    pub fn rotate_heads(isa: Isa, x: &mut [f32], width: usize, head_dim: usize, angles: &Angles, direction: f32) {
        for (row, x) in x.chunks_exact_mut(width).enumerate() {
            let (cos, sin) = angles.row(row);
            for head in x.chunks_exact_mut(head_dim) {
                let (first, second) = head.split_at_mut(cos.len());
                for ((a, b), (cos, sin)) in first.iter_mut().zip(second).zip(cos.iter().zip(sin)) {
                    (*a, *b) = (*a * cos - *b * sin * direction, *b * cos + *a * sin * direction);
                }
            }
        }
    }
}
