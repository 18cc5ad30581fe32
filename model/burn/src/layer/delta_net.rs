//! The gated delta net in its recurrent form, one token after the other.

use burn::tensor::backend::Backend;
use coel_kernels::recurrent::StateSpan;
use coel_weights::{config::DeltaNet, layout::Role};

use super::Layer;
use crate::{array::Array, ops, states::States};

impl<B: Backend> Layer<'_, B> {
    /// The delta net for the normed rows `x` of `spans`, whose state is in layer `slot` of `states`.
    pub(crate) fn recur(
        &self,
        spec: &DeltaNet,
        x: &Array<B>,
        (states, slot): (&mut States<B>, usize),
        spans: &[StateSpan],
    ) -> Array<B> {
        let inputs = self.linear(x, Role::DeltaInput);
        let beta = self.linear(x, Role::DeltaBeta).sigmoid();
        let step = ops::softplus(self.linear(x, Role::DeltaAlpha) + self.vector(Role::DecayBias));
        let decay = (step * self.vector(Role::DecayRate)).exp();

        let (window_values, history) = (spec.window_values(), spec.conv_kernel - 1);
        let (mut outputs, mut first) = (Vec::new(), 0);
        for span in spans {
            let [mut inputs, beta, decay] =
                [&inputs, &beta, &decay].map(|x| x.clone().slice(0, first..first + span.rows));
            first += span.rows;
            let state = states.read(self.platform, slot, span.read);
            let mut next = Vec::new();
            if history > 0 {
                let window = state.clone().slice(0, 0..window_values).rows_of(spec.conv_width());
                inputs = Array::cat(vec![window, inputs], 0);
                next.push(inputs.clone().slice(0, span.rows..span.rows + history).rows_of(1));
            }
            let matrices = state.slice(0, window_values..window_values + spec.matrix_values());
            let (output, matrices) = self.scan(spec, self.convolve(spec, inputs), [beta, decay], matrices);
            next.push(matrices.rows_of(1));
            states.write(self.platform, slot, span.write, Array::cat(next, 0));
            outputs.push(output);
        }
        let gated = self.norm(Array::cat(outputs, 0), Role::DeltaNorm) * ops::silu(self.linear(x, Role::DeltaGate));
        self.linear(&gated, Role::Output)
    }

    /// The causal convolution and its activation. `inputs` starts with the `conv_kernel - 1` rows before the span.
    fn convolve(&self, spec: &DeltaNet, inputs: Array<B>) -> Array<B> {
        let rows = inputs.dims::<2>()[0] + 1 - spec.conv_kernel;
        let taps = self.vector(Role::Convolution).rows_of(spec.conv_kernel).transposed();
        let tap = |tap: usize| inputs.clone().slice(0, tap..tap + rows) * taps.clone().slice(0, tap..tap + 1);
        ops::silu((1..spec.conv_kernel).map(tap).fold(tap(0), |sum, term| sum + term))
    }

    /// Applies the delta rule to `state` for each row of `qkv`. Returns `[n, value_width]` and the new state.
    fn scan(&self, spec: &DeltaNet, qkv: Array<B>, gates: [Array<B>; 2], state: Array<B>) -> (Array<B>, Array<B>) {
        let DeltaNet { value_heads: heads, key_dim, value_dim, .. } = *spec;
        let (rows, key_width) = (qkv.dims::<2>()[0], spec.key_width());
        // Unit vectors, with a row for each token and value head.
        let unit = |first: usize| {
            let x = qkv.clone().slice(1, first..first + key_width).rows_of(key_dim);
            let x = x.clone() / ((x.clone() * x).row_sums() + DeltaNet::L2_EPS).sqrt();
            x.rows((0..rows * heads).map(|row| row / heads * spec.key_heads + spec.key_head(row % heads)))
        };
        let (q, k) = (unit(0) / (key_dim as f32).sqrt(), unit(key_width));
        let v = qkv.slice(1, 2 * key_width..spec.conv_width()).rows_of(value_dim);
        let [beta, decay] = gates.map(|gate| gate.rows_of(1));

        let mut state = state.reshape([heads, key_dim, value_dim]);
        let mut outputs = Vec::with_capacity(rows);
        for row in 0..rows {
            let of = |x: &Array<B>| {
                let width = x.dims::<2>()[1];
                x.clone().slice(0, row * heads..(row + 1) * heads).reshape([heads, 1, width])
            };
            state = state * of(&decay);
            let delta = (of(&v) - self.platform.matmul(of(&k), state.clone())) * of(&beta);
            state = state + of(&k).reshape([heads, key_dim, 1]) * delta;
            outputs.push(self.platform.matmul(of(&q), state.clone()).rows_of(heads * value_dim));
        }
        (Array::cat(outputs, 0), state)
    }
}
