//! The [`Sequences`] of the burn executor's blocks, for a batch that holds whole sequences with shared prefixes.

use std::{iter, sync::Arc};

use burn::tensor::backend::Backend;
use burn_autodiff::Autodiff;
use coel_autodiff_cpu::{
    Threads,
    attention::{Attention, QUERIES},
    delta_rule::DeltaRule,
    rows::accumulate,
};
use coel_burn::{
    array::Array,
    layer::{Attend, GroupKeys, Groups, Sequences},
};
use coel_kernels::{images::Coordinates, side::Side};
use coel_weights::config::DeltaNet;

use crate::{
    batch::Layout,
    graph::{Var, operation, unary, value},
    masking::{Grouped, Masking},
    primitives::{Primitives, download, gather},
};

pub(crate) struct Whole<'a, B: Backend, K> {
    pub(crate) primitives: &'a K,
    pub(crate) threads: &'a Arc<Threads>,
    pub(crate) layout: &'a Arc<Layout>,
    /// Values that the layer's output does not depend on, because no sequence is as long as a group.
    pub(crate) unused: Vec<Var<B>>,
    pub(crate) selection: Vec<Vec<usize>>,
}

impl<B: Backend, K: Primitives<B>> Whole<'_, B, K> {
    /// Output row `i` is row `rows[i]` of `x`, or zeros for `None`. The backward pass is a scatter-add on the host.
    fn gather(&self, x: &Var<B>, rows: Vec<Option<usize>>) -> Var<B> {
        let platform = self.primitives.platform().clone();
        let [count, width] = x.dims();
        unary(x, gather(value(x), &rows), move |d| {
            let mut sums = vec![0.0; count * width];
            for (row, d) in rows.into_iter().zip(download(&*platform, d).chunks(width)) {
                if let Some(row) = row {
                    accumulate(&mut sums[row * width..], d);
                }
            }
            Array::new(sums, [count, width], platform.device())
        })
    }
}

impl<B: Backend, K: Primitives<B>> Sequences<Autodiff<B>> for Whole<'_, B, K> {
    fn coordinates(&self, ratio: usize) -> Vec<Coordinates> {
        self.layout.group_ends(ratio).iter().map(|end| (self.layout.positions[*end] + 1 - ratio).into()).collect()
    }

    fn attend_cached(&mut self, _q: Var<B>, _how: Attend<Autodiff<B>>) -> Var<B> {
        unreachable!("`Model::open` refuses layers that share keys and values")
    }

    fn attend(&mut self, q: Var<B>, k: Var<B>, v: Option<Var<B>>, how: Attend<Autodiff<B>>) -> Var<B> {
        let Attend { head_dim, value_dim, scale, window, sinks, groups } = how;
        let [heads, kv_heads] = [&q, &k].map(|x| x.dims::<2>()[1] / head_dim);
        let mut all_keys = vec![k];
        let groups = groups.map(|Groups { ratio, chosen, keys }| match keys {
            GroupKeys::Positions => Grouped { ratio, chosen, pooled: None },
            GroupKeys::Pooled(entries) => {
                all_keys.extend(entries);
                Grouped { ratio, chosen, pooled: Some(self.layout.group_ends(ratio)) }
            }
        });
        let k = Array::cat(all_keys, 0);
        let shape = Attention { heads, kv_heads, head_dim, window, scale };
        let sinks = sinks.map(|sinks| self.primitives.download(value(&sinks))).unwrap_or_default();
        let masking = Masking { shape, layout: self.layout.clone(), sinks, groups };
        // Without separate values, the keys serve as values, and the result is cut to `value_dim`.
        let mixed = self.primitives.attend([q, k.clone(), v.unwrap_or(k)], masking);
        if value_dim == head_dim {
            mixed
        } else {
            mixed.rows_of(head_dim).slice(1, 0..value_dim).rows_of(heads * value_dim)
        }
    }

    fn convolve(&mut self, x: Var<B>, taps: Var<B>, dilation: usize, _: Option<Side>) -> Var<B> {
        let [kernel, _] = taps.dims();
        let [rows, _] = x.dims();
        let tap = |age: usize| taps.clone().slice(0, kernel - 1 - age..kernel - age);
        let earlier = |age: usize| (0..rows).map(|row| self.layout.forest.path(row).nth(age * dilation)).collect();
        (1..kernel).fold(x.clone() * tap(0), |sum, age| sum + self.gather(&x, earlier(age)) * tap(age))
    }

    /// A custom operation on the host, for every backend. Differentiating token by token would keep the state after
    /// each one.
    fn delta_rule(&mut self, spec: &DeltaNet, inputs: [Var<B>; 5]) -> Var<B> {
        let platform = self.primitives.platform().clone();
        let threads = self.threads.clone();
        let spec = spec.clone();
        let layout = self.layout.clone();
        let [rows, _] = inputs[0].dims();
        let values = inputs.each_ref().map(|x| download(&*platform, value(x)));
        let device = platform.device().clone();
        let upload = move |values: Vec<f32>| {
            let shape = [rows, values.len() / rows];
            Array::<B>::new(values, shape, &device)
        };
        let rule = DeltaRule { spec: &spec, forest: &layout.forest, inputs: values.each_ref().map(Vec::as_slice) };
        operation(inputs.each_ref(), upload(rule.forward(&threads)), move |d, _| {
            let rule = DeltaRule { spec: &spec, forest: &layout.forest, inputs: values.each_ref().map(Vec::as_slice) };
            rule.backward(&threads, &download(&*platform, d)).map(upload).map(Some)
        })
    }

    fn group_rows(&mut self, _: Side, x: Var<B>, ratio: usize, len: usize) -> Option<(Var<B>, Vec<usize>)> {
        let ends = self.layout.group_ends(ratio);
        if ends.is_empty() {
            self.unused.push(x);
            return None;
        }
        // The `len` rows up to each group's end, with zeros before the start of the sequence.
        let newest_first = |end: &usize| self.layout.forest.path(*end).map(Some).chain(iter::repeat(None)).take(len);
        let mut rows: Vec<_> = ends.iter().flat_map(newest_first).collect();
        rows.chunks_mut(len).for_each(<[_]>::reverse);
        Some((self.gather(&x, rows), ends.iter().map(|end| self.layout.positions[*end] / ratio).collect()))
    }

    fn selection(&mut self) -> &mut Vec<Vec<usize>> {
        &mut self.selection
    }

    fn top_groups(
        &mut self,
        q: Var<B>,
        weights: Option<Var<B>>,
        keys: Option<Var<B>>,
        ratio: usize,
        count: usize,
    ) -> Vec<Vec<usize>> {
        let Layout { forest, positions } = &**self.layout;
        let ends = self.layout.group_ends(ratio);
        // The number of complete groups that a row sees. If that is at most `count`, it chooses them all.
        let seen = |row: usize| (positions[row] + 1) / ratio;
        let mut chosen: Vec<Vec<_>> = (0..positions.len()).map(|row| (0..seen(row).min(count)).collect()).collect();
        let Some(keys) = keys else { return chosen };
        let [_, dim] = keys.dims();
        for rows in self.layout.runs(QUERIES).filter(|rows| seen(rows.end - 1) > count) {
            // The rows of `keys` for the groups in this run's sequence, newest first.
            let key_rows: Vec<_> = forest.path(rows.end - 1).filter_map(|row| ends.binary_search(&row).ok()).collect();
            let keys = value(&keys).rows(key_rows.iter().rev().copied());
            let of_rows = |x: &Var<B>| value(x).slice(0, rows.clone());
            // `[groups, rows * heads]`
            let scores = self.primitives.platform().matmul(keys, of_rows(&q).rows_of(dim).swap(0, 1));
            let [_, width] = scores.dims();
            let mut scores = scores.clamp(0.0, f32::MAX);
            if let Some(weights) = &weights {
                scores = scores * of_rows(weights).rows_of(width);
            }
            // Summing over the heads leaves `[groups, rows]`.
            let heads = width / rows.len();
            let scores = self.primitives.download(scores.rows_of(heads).row_sums());
            for row in rows.clone() {
                // Adding zero turns -0 into 0, and the stable sort gives ties to the earlier group.
                let score = |group: &usize| scores[group * rows.len() + row - rows.start] + 0.0;
                let mut order: Vec<_> = (0..seen(row)).collect();
                order.sort_by(|a, b| score(b).total_cmp(&score(a)));
                chosen[row].copy_from_slice(&order[..seen(row).min(count)]);
                chosen[row].sort_unstable();
            }
        }
        chosen
    }
}
