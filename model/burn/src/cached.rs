//! The blocks' [`Sequences`] for serving: earlier tokens are in pages or in recurrent state.

use std::iter;

use burn::tensor::backend::Backend;
use coel_kernels::{
    images::{Coordinates, ImageLayout, causal_parts, coordinates},
    kv::Span,
    recurrent::StateSpan,
    side::Side,
};
use coel_weights::config::{DeltaNet, Recurrence};

use crate::{
    array::Array,
    attention::{Attention, Selection},
    cache::Cache,
    layer::{Attend, GroupKeys, Groups, Sequences},
    platform::Platform,
    side_cache::SideCache,
};

/// A batch's sequences in layer `slot` of `cache`.
pub(crate) struct Cached<'a, B: Backend> {
    pub(crate) platform: &'a dyn Platform<B>,
    pub(crate) cache: &'a mut Cache<B>,
    pub(crate) slot: usize,
    /// Unused in a recurrent layer.
    pub(crate) spans: &'a [Span<'a>],
    /// Empty in a layer with pages.
    pub(crate) states: &'a [StateSpan],
    /// One for each span, or empty.
    pub(crate) images: &'a [ImageLayout],
    pub(crate) sides: Vec<(Side, SideCache<'a, B>)>,
    pub(crate) selection: Vec<Vec<usize>>,
}

impl<'a, B: Backend> Cached<'a, B> {
    /// A layer uses each of its side caches in one operation.
    fn take(&mut self, side: Side) -> SideCache<'a, B> {
        let index = self.sides.iter().position(|(each, _)| *each == side);
        self.sides.swap_remove(index.expect("a layer gets its side caches")).1
    }

    /// The selection as rows that the engine can keep between layers, padded with -1.
    pub(crate) fn selection_rows(&self) -> Array<B> {
        let width = self.selection.iter().map(Vec::len).fold(1, usize::max);
        let mut values = Vec::with_capacity(self.selection.len() * width);
        for groups in &self.selection {
            values.extend(groups.iter().map(|group| *group as f32).chain(iter::repeat(-1.0)).take(width));
        }
        Array::new(values, [self.selection.len(), width], self.platform.device())
    }

    /// The inverse of [`selection_rows`](Self::selection_rows).
    pub(crate) fn load_selection(&mut self, rows: Array<B>) {
        let [_, width] = rows.dims();
        let values = self.platform.download(rows);
        let groups = |row: &[f32]| row[..row.partition_point(|it| *it >= 0.0)].iter().map(|it| *it as usize).collect();
        self.selection = values.chunks(width).map(groups).collect();
    }

    /// Prepends the `history` rows in the recurrent state of `span` to `x`, and stores the last `history` rows of the
    /// result as the new state.
    fn slide(&mut self, span: &StateSpan, x: Array<B>, history: usize) -> Array<B> {
        if history == 0 {
            return x;
        }
        let [rows, width] = x.dims();
        let pool = self.cache.states_mut();
        let window = pool.read(self.platform, self.slot, span.read, 0..history * width);
        let x = Array::cat(vec![window.rows_of(width), x], 0);
        pool.write(self.platform, self.slot, span.write, 0, x.clone().slice(0, rows..rows + history));
        x
    }
}

impl<B: Backend> Sequences<B> for Cached<'_, B> {
    fn coordinates(&self, ratio: usize) -> Vec<Coordinates> {
        coordinates(self.spans, self.images, ratio)
    }

    fn attend(&mut self, q: Array<B>, k: Array<B>, v: Option<Array<B>>, how: Attend<B>) -> Array<B> {
        self.cache.pages_mut().write(self.platform, self.slot, self.spans, [k].into_iter().chain(v).collect());
        self.attend_cached(q, how)
    }

    fn attend_cached(&mut self, q: Array<B>, how: Attend<B>) -> Array<B> {
        let &Attend { value_dim, scale, window, .. } = &how;
        let sinks = how.sinks.as_ref();
        let mut pooled = None;
        if let Some(Groups { ratio, keys: GroupKeys::Pooled(rows), .. }) = &how.groups {
            let mut side = self.take(Side::Compressed);
            side.store_groups(self.platform, rows.clone(), *ratio);
            pooled = Some(side);
        }
        let pooled = pooled.as_ref().map(|side| (&*side.pages, side.slot, &side.spans[..]));
        let selection = how.groups.as_ref().map(|groups| Selection {
            ratio: groups.ratio,
            chosen: groups.chosen.as_deref(),
            pooled,
        });
        let plain = Attention::new(self.platform, self.cache.pages(), self.slot, scale);
        let mut attention = Attention { window, sinks, value_dim, selection, ..plain };
        // Bidirectional images under a sliding window take several calls, each with its own window.
        let Some(parts) = causal_parts(self.spans, self.images, window) else { return attention.apply(q, self.spans) };
        let outputs = parts.into_iter().map(|part| {
            attention.window = Some(part.window);
            attention.apply(q.clone().slice(0, part.rows), &part.spans)
        });
        Array::cat(outputs.collect(), 0)
    }

    fn convolve(&mut self, x: Array<B>, taps: Array<B>, dilation: usize, side: Option<Side>) -> Array<B> {
        let [kernel, _] = taps.dims();
        let history = (kernel - 1) * dilation;
        // The argument has `history` earlier rows before those that get an output.
        let convolve = |x: Array<B>| {
            let rows = x.dims::<2>()[0] - history;
            let tap = |tap: usize| {
                x.clone().slice(0, tap * dilation..tap * dilation + rows) * taps.clone().slice(0, tap..tap + 1)
            };
            (1..kernel).map(tap).fold(tap(0), |sum, term| sum + term)
        };
        let platform = self.platform;
        let mut outputs = Vec::new();
        // The earlier rows come from the side cache if there is one, and otherwise from the recurrent state.
        if let Some(mut side) = side.map(|side| self.take(side)) {
            side.store(platform, x);
            for span in &side.spans {
                outputs.push(convolve(side.before(platform, span, span.past + span.rows, history + span.rows)));
            }
        } else {
            let mut first = 0;
            for span in self.states {
                outputs.push(convolve(self.slide(span, x.clone().slice(0, first..first + span.rows), history)));
                first += span.rows;
            }
        }
        Array::cat(outputs, 0)
    }

    fn group_rows(&mut self, side: Side, x: Array<B>, ratio: usize, len: usize) -> Option<(Array<B>, Vec<usize>)> {
        let mut side = self.take(side);
        let mut rows = Vec::new();
        let mut groups = Vec::new();
        side.store(self.platform, x);
        for span in &side.spans {
            for group in span.past / ratio..(span.past + span.rows) / ratio {
                rows.push(side.before(self.platform, span, (group + 1) * ratio, len));
                groups.push(group);
            }
        }
        (!groups.is_empty()).then(|| (Array::cat(rows, 0), groups))
    }

    fn top_groups(
        &mut self,
        q: Array<B>,
        weights: Option<Array<B>>,
        keys: Option<Array<B>>,
        ratio: usize,
        count: usize,
    ) -> Vec<Vec<usize>> {
        let mut side = self.take(Side::IndexKeys);
        side.store_groups(self.platform, keys, ratio);
        side.top_groups(self.platform, q, weights, ratio, count)
    }

    fn selection(&mut self) -> &mut Vec<Vec<usize>> {
        &mut self.selection
    }

    /// The recurrent form, one token after the other.
    fn delta_rule(&mut self, spec: &DeltaNet, [q, k, v, beta, decay]: [Array<B>; 5]) -> Array<B> {
        let DeltaNet { value_heads: heads, key_dim, value_dim, .. } = *spec;
        let platform = self.platform;
        let pool = self.cache.states_mut();
        let [rows, _] = q.dims();
        // Each input gets a row for each token and value head.
        let key_rows = (0..rows * heads).map(|row| row / heads * spec.key_heads + spec.key_head(row % heads));
        let [q, k] = [q, k].map(|x| x.rows_of(key_dim).rows(key_rows.clone()));
        let decays_per_head = spec.decay_width() / heads;
        let v = v.rows_of(value_dim);
        let beta = beta.rows_of(1);
        let decay = decay.rows_of(decays_per_head);

        // In a state, the matrices follow the convolution's window.
        let matrices_at = spec.window_values();
        let mut outputs = Vec::with_capacity(rows);
        for span in self.states {
            let state = pool.read(platform, self.slot, span.read, matrices_at..matrices_at + spec.matrix_values());
            let mut state = state.reshape([heads, key_dim, value_dim]);
            let first_row = outputs.len();
            for row in first_row..first_row + span.rows {
                let of_row = |x: &Array<B>| {
                    let width = x.dims::<2>()[1];
                    x.clone().slice(0, row * heads..(row + 1) * heads).reshape([heads, 1, width])
                };
                state = state * of_row(&decay).reshape([heads, decays_per_head, 1]);
                let error = match spec.recurrence {
                    Recurrence::Mamba2 => of_row(&v),
                    _ => of_row(&v) - platform.matmul(of_row(&k), state.clone()),
                };
                state = state + of_row(&k).reshape([heads, key_dim, 1]) * (error * of_row(&beta));
                outputs.push(platform.matmul(of_row(&q), state.clone()).rows_of(heads * value_dim));
            }
            pool.write(platform, self.slot, span.write, matrices_at, state);
        }
        Array::cat(outputs, 0)
    }
}
