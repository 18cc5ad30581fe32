//! A frozen projection with a low-rank update: `y = x W^T + scale * (x A^T) B^T`.

use coel_weights::slices::Weight;

use crate::{
    Threads,
    matmul::{Output, matmul, product},
    operand::Operand,
};

/// A low-rank update.
#[derive(Clone, Copy)]
pub struct Update<'a> {
    pub rank: usize,
    pub scale: f32,
    /// A, `[rank, inputs]`, followed by the transpose of B, `[rank, outputs]`.
    pub values: &'a [f32],
}

#[derive(Clone, Copy)]
pub struct Linear<'a> {
    /// Matrices with the same input, whose outputs are concatenated.
    pub weights: &'a [Weight],
    pub update: Option<Update<'a>>,
}

impl Linear<'_> {
    pub(crate) fn inputs(&self) -> usize {
        self.weights[0].cols()
    }

    pub(crate) fn outputs(&self) -> usize {
        self.weights.iter().map(Weight::rows).sum()
    }

    /// The number of values in the update.
    pub(crate) fn parameters(&self) -> usize {
        self.update.map_or(0, |update| update.values.len())
    }

    fn factors<'a>(&self, update: Update<'a>) -> [Operand<'a>; 2] {
        let (a, bt) = update.values.split_at(update.rank * self.inputs());
        [Operand::new(a, self.inputs()), Operand::new(bt, self.outputs())]
    }

    /// The output, and `scale * x A^T` for [`update_gradient`](Self::update_gradient).
    pub fn forward(&self, threads: &Threads, x: &[f32]) -> (Vec<f32>, Vec<f32>) {
        let x = Operand::new(x, self.inputs());
        let outputs = self.outputs();
        let mut y = vec![0.0; x.shape()[0] * outputs];
        let mut first = 0;
        for weight in self.weights {
            matmul(threads, Output::set(&mut y[first..], outputs), x, Operand::weight(weight).t());
            first += weight.rows();
        }
        let Some(update) = self.update else { return (y, Vec::new()) };
        let [a, bt] = self.factors(update);
        let low = scaled(product(threads, x, a.t()), update.scale);
        matmul(threads, Output::add(&mut y, outputs), Operand::new(&low, update.rank), bt);
        (y, low)
    }

    /// The gradient of `x A^T`, given the output gradient `dy`. The input and update gradients both need it. Empty
    /// without an update.
    pub fn low_gradient(&self, threads: &Threads, dy: &[f32]) -> Vec<f32> {
        let Some(update) = self.update else { return Vec::new() };
        let [_, bt] = self.factors(update);
        scaled(product(threads, Operand::new(dy, self.outputs()), bt.t()), update.scale)
    }

    pub fn input_gradient(&self, threads: &Threads, dy: &[f32], d_low: &[f32]) -> Vec<f32> {
        let inputs = self.inputs();
        let outputs = self.outputs();
        let rows = dy.len() / outputs;
        let mut dx = vec![0.0; rows * inputs];
        let mut first = 0;
        for weight in self.weights {
            let dy = Operand::strided(&dy[first..], [rows, weight.rows()], outputs);
            matmul(threads, Output { values: &mut dx, stride: inputs, add: first > 0 }, dy, Operand::weight(weight));
            first += weight.rows();
        }
        if let Some(update) = self.update {
            let [a, _] = self.factors(update);
            matmul(threads, Output::add(&mut dx, inputs), Operand::new(d_low, update.rank), a);
        }
        dx
    }

    /// Writes the gradient of the update's values to `gradient`. Each pair is a matmul's input and the gradient of its
    /// output.
    pub fn update_gradient(
        &self,
        threads: &Threads,
        [x, d_low]: [&[f32]; 2],
        [low, dy]: [&[f32]; 2],
        gradient: &mut [f32],
    ) {
        let Some(Update { rank, .. }) = self.update else { return };
        let inputs = self.inputs();
        let outputs = self.outputs();
        let (da, dbt) = gradient.split_at_mut(rank * inputs);
        matmul(threads, Output::set(da, inputs), Operand::new(d_low, rank).t(), Operand::new(x, inputs));
        matmul(threads, Output::set(dbt, outputs), Operand::new(low, rank).t(), Operand::new(dy, outputs));
    }
}

fn scaled(mut values: Vec<f32>, scale: f32) -> Vec<f32> {
    values.iter_mut().for_each(|value| *value *= scale);
    values
}
