//! A layer's routed experts: `y = sum over chosen experts of gate weight * down(activation(gate x, up x))`.
//!
//! Each matrix carries its bias, and the first one also carries the activation. An ungated expert has only up in
//! `gate_up`.

use std::cmp::Reverse;

use crate::{
    Isa, Threads,
    activation::Gating,
    linear::Linear,
    rows::{add, sum},
};

/// An expert that at least one row has chosen.
pub struct Expert<'a> {
    /// Its column in the gate weights.
    pub index: usize,
    pub rows: &'a [usize],
    pub gate_up: Linear<'a>,
    pub down: Linear<'a>,
}

impl Expert<'_> {
    fn gating(&self) -> Gating {
        Gating::of(self.gate_up.weights[0].activation())
    }
}

/// The experts in use, and their inputs.
pub struct Mixture<'a> {
    pub experts: Vec<Expert<'a>>,
    /// `[n, hidden]`.
    pub x: &'a [f32],
    /// `[n, experts of the layer]`.
    pub gates: &'a [f32],
}

/// An expert's activations, saved for the backward pass.
#[derive(Default)]
pub struct Kept {
    gate_up: Vec<f32>,
    /// The low-rank intermediates of the two updates.
    gate_up_low: Vec<f32>,
    down_low: Vec<f32>,
}

pub struct Gradients {
    pub x: Vec<f32>,
    pub gates: Vec<f32>,
    /// Gradients of each expert's two updates, in order.
    pub updates: Vec<f32>,
}

impl Mixture<'_> {
    fn hidden(&self) -> usize {
        self.experts[0].gate_up.inputs()
    }

    /// The index in `gates` of a row's weight for `expert`.
    fn weight_index(&self, expert: &Expert<'_>, row: usize) -> usize {
        let row_count = self.x.len() / self.hidden();
        row * (self.gates.len() / row_count) + expert.index
    }

    /// Runs `task` for each expert and its item, busiest expert first, and scatter-adds the returned rows. `keep`
    /// receives the task's second result.
    fn sum_experts<T: Send, R: Send>(
        &self,
        threads: &Threads,
        items: impl Iterator<Item = T>,
        task: impl Fn(&Threads, &Expert<'_>, T) -> (Vec<f32>, R) + Sync,
        mut keep: impl FnMut(usize, R) + Send,
    ) -> Vec<f32> {
        let mut tasks: Vec<_> = items.enumerate().collect();
        tasks.sort_by_key(|(index, _)| Reverse(self.experts[*index].rows.len()));
        // Parallelize over experts if there are enough, and otherwise within each matmul.
        let (outer, inner) =
            if tasks.len() >= 2 * threads.count() { (threads, Threads::SERIAL) } else { (Threads::SERIAL, threads) };
        let hidden = self.hidden();
        let mut sums = vec![0.0; self.x.len()];
        let run = |(index, item): (usize, T)| (index, task(inner, &self.experts[index], item));
        outer.in_order(tasks.into_iter(), run, |_, (index, (values, rest))| {
            for (row, values) in self.experts[index].rows.iter().zip(values.chunks_exact(hidden)) {
                add(Isa::best(), &mut sums[row * hidden..][..hidden], values);
            }
            keep(index, rest);
        });
        sums
    }

    /// The input of the down projection, with the gate weights applied.
    fn activate(&self, expert: &Expert<'_>, gate_up: &[f32]) -> Vec<f32> {
        let width = expert.down.inputs();
        let gate_up_width = expert.gate_up.outputs();
        let mut out = vec![0.0; expert.rows.len() * width];
        for ((row, gate_up), out) in expert.rows.iter().zip(gate_up.chunks(gate_up_width)).zip(out.chunks_mut(width)) {
            let gate = &gate_up[..width];
            // Without a gate, both slices are the whole row.
            let up = &gate_up[gate_up_width - width..];
            expert.gating().forward(gate, up, self.gates[self.weight_index(expert, *row)], out);
        }
        out
    }

    /// The output, and each expert's saved activations if `keep` is set.
    pub fn forward(&self, threads: &Threads, keep: bool) -> (Vec<f32>, Vec<Kept>) {
        let mut kept: Vec<_> = self.experts.iter().map(|_| Kept::default()).collect();
        let task = |threads: &Threads, expert: &Expert<'_>, kept: &mut Kept| {
            let (mut gate_up, gate_up_low) =
                expert.gate_up.forward(threads, &gather(self.x, self.hidden(), expert.rows));
            add_biases(&expert.gate_up, &mut gate_up, |_| 1.0);
            let (mut y, down_low) = expert.down.forward(threads, &self.activate(expert, &gate_up));
            add_biases(&expert.down, &mut y, |row| self.gates[self.weight_index(expert, expert.rows[row])]);
            if keep {
                *kept = Kept { gate_up, gate_up_low, down_low };
            }
            (y, ())
        };
        (self.sum_experts(threads, kept.iter_mut(), task, |_, ()| ()), kept)
    }

    pub fn backward(&self, threads: &Threads, kept: Vec<Kept>, dy: &[f32]) -> Gradients {
        let sizes = self.experts.iter().map(|expert| expert.gate_up.parameters() + expert.down.parameters());
        let mut updates = vec![0.0; sizes.clone().sum()];
        let mut gates = vec![0.0; self.gates.len()];
        let mut rest = &mut updates[..];
        let places = sizes.map(|size| rest.split_off_mut(..size).expect("the sizes add up"));
        let task = |threads: &Threads, expert: &Expert<'_>, (kept, place): (Kept, &mut [f32])| {
            self.expert_backward(threads, expert, kept, dy, place)
        };
        let x = self.sum_experts(threads, kept.into_iter().zip(places), task, |index, d_gates| {
            let expert = &self.experts[index];
            expert.rows.iter().zip(d_gates).for_each(|(row, d)| gates[self.weight_index(expert, *row)] = d);
        });
        Gradients { x, gates, updates }
    }

    /// Returns the gradients of the expert's input rows and gate weights, and writes the gradients of its updates to
    /// `updates`.
    fn expert_backward(
        &self,
        threads: &Threads,
        expert: &Expert<'_>,
        kept: Kept,
        dy: &[f32],
        updates: &mut [f32],
    ) -> (Vec<f32>, Vec<f32>) {
        let Expert { rows, gate_up, down, .. } = expert;
        let Kept { gate_up: mut values, gate_up_low, down_low } = kept;
        let (d_gate_up_update, d_down_update) = updates.split_at_mut(gate_up.parameters());

        let dy = gather(dy, self.hidden(), rows);
        let d_low = down.low_gradient(threads, &dy);
        if down.update.is_some() {
            down.update_gradient(threads, [&self.activate(expert, &values), &d_low], [&down_low, &dy], d_down_update);
        }
        let width = down.inputs();
        let mut d_active = down.input_gradient(threads, &dy, &d_low);
        // A gate weight also scales the down projection's bias, which gives the first term of its gradient.
        let through_bias = |dy| down.weights[0].bias().map_or(0.0, |bias| sum(dy, bias, |dy, bias| dy * bias));
        let mut d_gates: Vec<_> = dy.chunks(self.hidden()).map(through_bias).collect();
        drop(dy);

        // This loop replaces `values` with their gradient.
        let each = rows.iter().zip(values.chunks_mut(gate_up.outputs())).zip(d_active.chunks_mut(width));
        for (((row, values), d), d_gate) in each.zip(&mut d_gates) {
            let mut backward = |gate: &mut [f32], up: &mut [f32]| {
                *d_gate += expert.gating().backward(gate, up, self.gates[self.weight_index(expert, *row)], d);
            };
            match values.split_at_mut(width) {
                // An ungated expert uses up as its gate, so up gets both gradients.
                (up, []) => {
                    let mut gate = up.to_vec();
                    backward(&mut gate, up);
                    add(Isa::best(), up, &gate);
                }
                (gate, up) => backward(gate, up),
            }
        }

        let d_low = gate_up.low_gradient(threads, &values);
        if gate_up.update.is_some() {
            gate_up.update_gradient(
                threads,
                [&gather(self.x, self.hidden(), rows), &d_low],
                [&gate_up_low, &values],
                d_gate_up_update,
            );
        }
        (gate_up.input_gradient(threads, &values, &d_low), d_gates)
    }
}

/// Adds the biases of `linear` to each row of its output `y`, times the row's `factor`.
fn add_biases(linear: &Linear<'_>, y: &mut [f32], factor: impl Fn(usize) -> f32) {
    let mut first = 0;
    for weight in linear.weights {
        if let Some(bias) = weight.bias() {
            for (row, y) in y.chunks_mut(linear.outputs()).enumerate() {
                let factor = factor(row);
                y[first..].iter_mut().zip(bias).for_each(|(y, bias)| *y += factor * bias);
            }
        }
        first += weight.rows();
    }
}

/// Gathers `rows` of a matrix with `width` columns.
pub(crate) fn gather(values: &[f32], width: usize, rows: &[usize]) -> Vec<f32> {
    let mut out = Vec::with_capacity(rows.len() * width);
    rows.iter().for_each(|row| out.extend_from_slice(&values[row * width..][..width]));
    out
}
