//! The recurrence of a gated delta net or of Mamba-2, over sequences that share prefixes.
//!
//! No state is kept between the passes. A segment replays its prefix, and the backward pass recomputes states from
//! checkpoints.

use coel_kernels::per_isa;
use coel_weights::config::{DeltaNet, Recurrence};

use crate::{
    Isa, Threads,
    attention::{Forest, sequence},
    rows::{accumulate, sum},
};

/// Tokens between two checkpoints of the state.
const RUN: usize = 32;
/// Smaller state gradients are flushed to zero. They would decay to subnormal numbers, which are many times slower.
const NEGLIGIBLE: f32 = 1e-28;

/// Indices into [`DeltaRule::inputs`].
const QUERY: usize = 0;
const KEY: usize = 1;
const VALUE: usize = 2;

/// The delta rule for a batch.
pub struct DeltaRule<'a> {
    pub spec: &'a DeltaNet,
    pub forest: &'a Forest,
    /// Queries, keys, values, beta and decay, with a row for each token.
    pub inputs: [&'a [f32]; 5],
}

/// One head's part of a row.
struct Token<'a> {
    /// The decay is one value, or one for each key channel.
    inputs: [&'a [f32]; 5],
    /// Whether the update subtracts the state's prediction from the value, which Mamba-2 does not.
    corrects: bool,
}

impl DeltaRule<'_> {
    /// The number of per-head states that a thread holds, for sequences of up to `longest` tokens.
    pub fn states(longest: f64) -> f64 {
        // The checkpoints, the recomputed states of one run, and a few working states.
        longest / RUN as f64 + RUN as f64 + 4.0
    }

    /// Values of one head in each input.
    fn widths(&self) -> [usize; 5] {
        [self.spec.key_dim, self.spec.key_dim, self.spec.value_dim, 1, self.spec.decay_width() / self.spec.value_heads]
    }

    /// The offset of a value head's part of a row in an input.
    fn start(&self, input: usize, row: usize, head: usize) -> usize {
        let index = match input {
            QUERY | KEY => row * self.spec.key_heads + self.spec.key_head(head),
            _ => row * self.spec.value_heads + head,
        };
        index * self.widths()[input]
    }

    fn token(&self, row: usize, head: usize) -> Token<'_> {
        let inputs =
            std::array::from_fn(|input| &self.inputs[input][self.start(input, row, head)..][..self.widths()[input]]);
        Token { inputs, corrects: self.spec.recurrence != Recurrence::Mamba2 }
    }

    /// Adds one head's `values` to `sums`, which are shaped like an input.
    fn add_head(&self, sums: &mut [f32], input: usize, head: usize, values: &[f32]) {
        for (row, values) in values.chunks(self.widths()[input]).enumerate() {
            accumulate(&mut sums[self.start(input, row, head)..], values);
        }
    }

    /// The result, which is shaped like the values.
    pub fn forward(&self, threads: &Threads) -> Vec<f32> {
        let dim = self.spec.value_dim;
        let isa = Isa::best();
        let mut out = vec![0.0; self.inputs[VALUE].len()];
        let run_head = |head: usize| {
            let mut out = vec![0.0; self.forest.parents.len() * dim];
            let mut error = vec![0.0; dim];
            for segment in &self.forest.segments {
                let mut state = vec![0.0; self.spec.key_dim * dim];
                for row in sequence(self.forest, segment) {
                    advance(isa, self.token(row, head), &mut state, &mut error);
                    if segment.contains(&row) {
                        read(isa, &state, self.token(row, head).inputs[QUERY], &mut out[row * dim..][..dim]);
                    }
                }
            }
            out
        };
        threads
            .in_order(0..self.spec.value_heads, run_head, |head, values| self.add_head(&mut out, VALUE, head, &values));
        out
    }

    /// The gradients of the inputs from that of the result.
    pub fn backward(&self, threads: &Threads, d: &[f32]) -> [Vec<f32>; 5] {
        let mut gradients = self.inputs.map(|values| vec![0.0; values.len()]);
        let run_head = |head| self.head_backward(d, head);
        threads.in_order(0..self.spec.value_heads, run_head, |head, values| {
            (0..5).for_each(|input| self.add_head(&mut gradients[input], input, head, &values[input]));
        });
        gradients
    }

    fn head_backward(&self, d: &[f32], head: usize) -> [Vec<f32>; 5] {
        let dim = self.spec.value_dim;
        let rows = self.forest.parents.len();
        let isa = Isa::best();
        let state_len = self.spec.key_dim * dim;
        let zeros = vec![0.0; dim];
        let mut gradients = self.widths().map(|width| vec![0.0; rows * width]);
        let mut states = vec![0.0; (RUN + 1) * state_len];
        let mut errors = vec![0.0; RUN * dim];
        for segment in &self.forest.segments {
            let sequence = sequence(self.forest, segment);
            // The state before each run. The last token is left out, since no run starts after it.
            let mut checkpoints = vec![vec![0.0; state_len]];
            for (index, run) in sequence[..sequence.len() - 1].as_chunks::<RUN>().0.iter().enumerate() {
                let mut state = checkpoints[index].clone();
                run.iter().for_each(|row| advance(isa, self.token(*row, head), &mut state, &mut errors[..dim]));
                checkpoints.push(state);
            }
            let mut d_state = vec![0.0; state_len];
            for (run, checkpoint) in sequence.chunks(RUN).zip(checkpoints).rev() {
                // Recompute the state after each token of the run, then backpropagate through the run.
                states[..state_len].copy_from_slice(&checkpoint);
                for (at, (row, error)) in run.iter().zip(errors.chunks_mut(dim)).enumerate() {
                    states.copy_within(at * state_len..(at + 1) * state_len, (at + 1) * state_len);
                    advance(isa, self.token(*row, head), &mut states[(at + 1) * state_len..][..state_len], error);
                }
                for (at, (&row, error)) in run.iter().zip(errors.chunks(dim)).enumerate().rev() {
                    // Prefix rows get their output gradient from the segment that owns them.
                    let d = if segment.contains(&row) { &d[self.start(VALUE, row, head)..][..dim] } else { &zeros };
                    let sums = gradients.each_mut().map(|sums| {
                        let width = sums.len() / rows;
                        &mut sums[row * width..][..width]
                    });
                    advance_backward(
                        isa,
                        self.token(row, head),
                        &states[at * state_len..][..2 * state_len],
                        error,
                        d,
                        &mut d_state,
                        sums,
                    );
                }
            }
        }
        gradients
    }
}

#[inline(always)]
fn add_scaled(sums: &mut [f32], factor: f32, values: &[f32]) {
    for (sum, value) in sums.iter_mut().zip(values) {
        *sum += factor * value;
    }
}

#[inline(always)]
fn dot(a: &[f32], b: &[f32]) -> f32 {
    sum(a, b, |a, b| a * b)
}

per_isa! {
    /// Updates `state [key_dim, value_dim]` with a token. Sets `error` to the token's value, minus the decayed state's
    /// prediction for its key if it `corrects`.
    fn advance(isa: Isa, token: Token<'_>, state: &mut [f32], error: &mut [f32]) {
        let [_, k, v, betas, decays] = token.inputs;
        let beta = betas[0];
        let channels = k.iter().copied().zip(decays.iter().copied().cycle());
        error.copy_from_slice(v);
        if token.corrects {
            for ((k, decay), state) in channels.clone().zip(state.chunks_exact(v.len())) {
                add_scaled(error, -decay * k, state);
            }
        }
        for ((k, decay), state) in channels.zip(state.chunks_exact_mut(v.len())) {
            for (state, error) in state.iter_mut().zip(&*error) {
                *state = decay * *state + beta * k * error;
            }
        }
    }
}

per_isa! {
    /// Adds `q * state` to `out`.
    fn read(isa: Isa, state: &[f32], q: &[f32], out: &mut [f32]) {
        for (q, state) in q.iter().zip(state.chunks_exact(out.len())) {
            add_scaled(out, *q, state);
        }
    }
}

per_isa! {
    /// Backpropagates through one token. Adds its gradients to `sums`, and steps `d_state` back to the previous state.
    /// `states` has the states before and after the token, and `d` is its output gradient.
    fn advance_backward(
        isa: Isa,
        token: Token<'_>,
        states: &[f32],
        error: &[f32],
        d: &[f32],
        d_state: &mut [f32],
        sums: [&mut [f32]; 5],
    ) {
        let [q, k, _, betas, decays] = token.inputs;
        let beta = betas[0];
        let [dq, dk, dv, d_beta, d_decay] = sums;
        let dim = d.len();
        let (before, after) = states.split_at(d_state.len());
        // The gradient of `beta * error`.
        let mut d_update = vec![0.0; dim];
        for (i, (d_state, after)) in d_state.chunks_exact_mut(dim).zip(after.chunks_exact(dim)).enumerate() {
            dq[i] += dot(after, d);
            add_scaled(d_state, q[i], d);
            add_scaled(&mut d_update, k[i], d_state);
        }
        add_scaled(dv, beta, &d_update);
        d_beta[0] += dot(&d_update, error);
        for (i, (d_state, before)) in d_state.chunks_exact_mut(dim).zip(before.chunks_exact(dim)).enumerate() {
            // A single decay is shared by all key channels.
            let channel = i.min(decays.len() - 1);
            let decay = decays[channel];
            let mut d_key = dot(d_state, error);
            if token.corrects {
                d_key -= decay * dot(before, &d_update);
                add_scaled(d_state, -beta * k[i], &d_update);
            }
            dk[i] += beta * d_key;
            d_decay[channel] += dot(d_state, before);
            for d in d_state {
                *d = if (*d * decay).abs() < NEGLIGIBLE { 0.0 } else { *d * decay };
            }
        }
    }
}
