//! The gated delta net.

use burn::tensor::backend::Backend;
use coel_weights::{config::DeltaNet, layout::Role};

use super::{Layer, Sequences};
use crate::{array::Array, ops};

impl<B: Backend> Layer<'_, B> {
    /// The delta net for the normed rows `x`.
    pub(super) fn recur(&self, spec: &DeltaNet, x: &Array<B>, sequences: &mut dyn Sequences<B>) -> Array<B> {
        let beta = self.linear(x, Role::DeltaBeta).sigmoid();
        let step = ops::softplus(self.linear(x, Role::DeltaAlpha) + self.vector(Role::DecayBias));
        let decay = (step * self.vector(Role::DecayRate)).exp();

        let taps = self.vector(Role::Convolution).rows_of(spec.conv_kernel).transposed();
        let (qkv, width) =
            (ops::silu(sequences.convolve(self.linear(x, Role::DeltaInput), taps, 1, None)), spec.key_width());
        let unit = |first: usize| {
            let x = qkv.clone().slice(1, first..first + width).rows_of(spec.key_dim);
            (x.clone() / ((x.clone() * x).row_sums() + DeltaNet::L2_EPS).sqrt()).rows_of(width)
        };
        let (q, k) = (unit(0) / (spec.key_dim as f32).sqrt(), unit(width));
        let mixed = sequences.delta_rule(spec, [q, k, qkv.slice(1, 2 * width..spec.conv_width()), beta, decay]);

        let gate = self.linear(x, Role::DeltaGate);
        let gated =
            self.norm(mixed, Role::DeltaNorm) * if spec.sigmoid_gate { gate.sigmoid() } else { ops::silu(gate) };
        self.linear(&gated, Role::Output)
    }
}
