//! The recurrent mixers: the gated delta net, with a decay per head or per channel, and Mamba-2.

use burn::tensor::backend::Backend;
use coel_weights::{
    config::{DeltaNet, Recurrence},
    layout::Role,
};

use super::{Layer, Sequences};
use crate::{array::Array, ops};

impl<B: Backend> Layer<'_, B> {
    /// The recurrent mixer for the normed rows `x`.
    pub(super) fn recur(&self, spec: &DeltaNet, x: &Array<B>, sequences: &mut dyn Sequences<B>) -> Array<B> {
        match spec.recurrence {
            Recurrence::Delta => self.delta_net(spec, x, None, sequences),
            Recurrence::ChannelDelta { lower_bound, .. } => self.delta_net(spec, x, lower_bound, sequences),
            Recurrence::Mamba2 => self.mamba(spec, x, sequences),
        }
    }

    fn delta_net(
        &self,
        spec: &DeltaNet,
        x: &Array<B>,
        lower_bound: Option<f32>,
        sequences: &mut dyn Sequences<B>,
    ) -> Array<B> {
        let beta = self.linear(x, Role::DeltaBeta).sigmoid();
        let alpha = self.linear(&self.project(x.clone(), Role::DeltaAlphaDown), Role::DeltaAlpha);
        let alpha = alpha + self.vector(Role::DecayBias);
        let rate = self.by_head(Role::DecayRate, spec.decay_width());
        let decay = match lower_bound {
            Some(bound) => ((alpha * (rate * -1.0)).sigmoid() * bound).exp(),
            None => (ops::softplus(alpha) * rate).exp(),
        };

        let [q, k, v] = self.convolved(spec, x, sequences);
        let l2_normalize = |rows: Array<B>| {
            let heads = rows.rows_of(spec.key_dim);
            let lengths = ((heads.clone() * heads.clone()).row_sums() + DeltaNet::L2_EPS).sqrt();
            (heads / lengths).rows_of(spec.key_width())
        };
        let q = l2_normalize(q);
        let k = l2_normalize(k);
        let mixed = sequences.delta_rule(spec, [q / (spec.key_dim as f32).sqrt(), k, v, beta, decay]);

        let gate = self.linear(&self.project(x.clone(), Role::DeltaGateDown), Role::DeltaGate);
        let gated =
            self.norm(mixed, Role::DeltaNorm) * if spec.sigmoid_gate { gate.sigmoid() } else { ops::silu(gate) };
        self.linear(&gated, Role::Output)
    }

    /// Mamba's C, B and x are `q`, `k` and `v`.
    fn mamba(&self, spec: &DeltaNet, x: &Array<B>, sequences: &mut dyn Sequences<B>) -> Array<B> {
        let step = ops::softplus(self.linear(x, Role::DeltaAlpha) + self.vector(Role::DecayBias));
        let decay = (step.clone() * self.vector(Role::DecayRate)).exp();

        let [q, k, v] = self.convolved(spec, x, sequences);
        let skipped = v.clone() * self.by_head(Role::Skip, spec.value_width());
        let mixed = sequences.delta_rule(spec, [q, k, v, step, decay]) + skipped;

        let gated = mixed * ops::silu(self.linear(x, Role::DeltaGate));
        let normed = ops::rms(gated, spec.value_width() / spec.key_heads, self.spec.norm.eps);
        self.linear(&(normed * self.vector(Role::DeltaNorm)), Role::Output)
    }

    /// Queries, keys and values after the convolution and its activation.
    fn convolved(&self, spec: &DeltaNet, x: &Array<B>, sequences: &mut dyn Sequences<B>) -> [Array<B>; 3] {
        let projected = if self.has(Role::DeltaInput) {
            self.linear(x, Role::DeltaInput)
        } else {
            Array::cat(self.ops.linears(x, &[Role::Query, Role::Key, Role::Value]), 1)
        };
        let taps = self.vector(Role::Convolution).rows_of(spec.conv_kernel).transposed();
        let mut qkv = sequences.convolve(projected, taps, 1, None);
        if let Some(bias) = self.ops.vector(Role::ConvolutionBias) {
            qkv = qkv + bias;
        }
        let qkv = ops::silu(qkv);
        let width = spec.key_width();
        [0..width, width..2 * width, 2 * width..spec.conv_width()].map(|part| qkv.clone().slice(1, part))
    }

    /// Repeats each head's value of a vector over that head's part of a row, `[1, width]`.
    fn by_head(&self, role: Role, width: usize) -> Array<B> {
        let values = self.vector(role);
        match width / values.dims::<2>()[1] {
            1 => values,
            repeats => values.rows_of(1).rows((0..width).map(|at| at / repeats)).rows_of(width),
        }
    }
}
