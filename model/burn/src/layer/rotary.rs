//! The rotary embedding of a layer's mixer, which its pools and its indexer share.

use burn::tensor::backend::Backend;
use coel_kernels::{angles::Angles, images::Coordinates};

use super::Layer;
use crate::{array::Array, ops};

impl<B: Backend> Layer<'_, B> {
    pub(super) fn angles(&self, positions: Vec<Coordinates>) -> Angles {
        let (rotary, dims) = self.spec.rotary().expect("the layer has attention");
        ops::angles_at(&rotary.frequencies(dims), rotary, positions.into_iter())
    }

    /// Rotates the start of each head or, in compressed attention, adjacent pairs at its end.
    pub(super) fn rotate(&self, x: Array<B>, head_dim: usize, angles: &Angles) -> Array<B> {
        if angles.half() == 0 {
            return x;
        }
        if self.spec.compressed().is_none() {
            return self.ops.rotate(x, head_dim, angles);
        }
        let [_, width] = x.dims();
        let pairs = angles.half();
        let heads = x.rows_of(head_dim);
        let kept = head_dim - 2 * pairs;
        // `ops.rotate` pairs a head's two halves, so de-interleave the pairs first and interleave them after.
        let halves = heads.clone().slice(1, kept..head_dim).transpose_each(pairs, 2);
        let rotated = self.ops.rotate(halves.rows_of(width / head_dim * 2 * pairs), 2 * pairs, angles);
        let start = (kept > 0).then(|| heads.slice(1, 0..kept));
        let end = rotated.transpose_each(2, pairs).rows_of(2 * pairs);
        Array::cat(start.into_iter().chain([end]).collect(), 1).rows_of(width)
    }

    /// Rotates in the other direction.
    pub(super) fn unrotate(&self, x: Array<B>, head_dim: usize, angles: &Angles) -> Array<B> {
        let sin = angles.sin().iter().map(|sin| -sin).collect();
        self.rotate(x, head_dim, &Angles::new(angles.half(), angles.cos().to_vec(), sin))
    }
}
