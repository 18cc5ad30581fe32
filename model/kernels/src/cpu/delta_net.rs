//! Gated DeltaNet, Kimi delta attention and Mamba-2 in their recurrent form, and the pool of their state.
//!
//! A unit of work is one value head of one span. It convolves the head's inputs, then updates the state for all rows,
//! one strip of columns at a time so that the strip stays in the L1 cache. Columns are independent and each is summed
//! in key order, so the bits do not depend on the split into spans, the threads or the instruction set.

// Loops over lanes and tiles index several arrays at once and unroll to registers; iterators would hide both.
#![allow(clippy::needless_range_loop)]

use std::ops::Range;

use coel_weights::{isa::Isa, memory::Buffer};

use super::{
    isa::fetch_far,
    lanes::{LANES, Lanes, Line},
    primitives::tile,
    threads::{Pool, Shares},
};
use crate::{
    math, per_isa,
    recurrent::{DeltaNet, DeltaShape, L2_EPS, Rule, StateShape, StateSpan},
};

/// SIMD vectors per row of a strip. With a `key_dim` of 128, a strip takes 16 KiB.
const VECTORS: usize = 2;
const STRIP: usize = VECTORS * LANES;
/// Prefetch distance for a head's inputs, in rows. Their stride is too large for the hardware prefetcher.
const ROWS_AHEAD: usize = 4;

/// Slots of recurrent state. Slots that were never written take no memory.
///
/// For each layer, a slot holds the state matrices, `[value_heads, strips, key_dim, STRIP]` padded with zeros, followed
/// by the convolution window.
#[derive(Debug)]
pub(super) struct StatePool {
    shape: StateShape,
    bytes: Buffer,
}

/// The number of values in one head's state matrix, including padding.
fn head_values(shape: DeltaShape) -> usize {
    shape.key_dim * shape.value_dim.next_multiple_of(STRIP)
}

/// The number of values per layer in a slot, rounded up to whole cache lines.
fn layer_values(shape: DeltaShape) -> usize {
    shape.value_heads * head_values(shape) + shape.window_values().next_multiple_of(LANES)
}

/// The byte ranges in one layer of a slot that are not padding.
fn unpadded(shape: DeltaShape) -> impl Iterator<Item = Range<usize>> {
    let strips = shape.value_dim.div_ceil(STRIP);
    let rows = shape.value_heads * strips * shape.key_dim;
    let matrix_rows = (0..rows).map(move |row| {
        let strip = row / shape.key_dim % strips;
        let columns = STRIP.min(shape.value_dim - strip * STRIP);
        row * STRIP..row * STRIP + columns
    });
    let window = rows * STRIP..rows * STRIP + shape.window_values();
    matrix_rows.chain(std::iter::once(window)).map(|values| 4 * values.start..4 * values.end)
}

impl StatePool {
    pub(super) fn new(shape: StateShape) -> Self {
        let bytes = 4 * shape.slots * shape.layers * layer_values(shape.delta);
        Self { shape, bytes: Buffer::new(bytes).expect("cannot allocate the recurrent state") }
    }

    /// The size of one layer of a slot, without padding.
    fn exported_bytes(&self) -> usize {
        4 * (self.shape.delta.matrix_values() + self.shape.delta.window_values())
    }

    fn slot_range(&self, slot: u32, layer: usize) -> Range<usize> {
        let StateShape { layers, slots, delta } = self.shape;
        assert!(layer < layers && (slot as usize) < slots);
        let index = slot as usize * layers + layer;
        let bytes = 4 * layer_values(delta);
        index * bytes..(index + 1) * bytes
    }

    pub(super) fn key_heads(&self) -> usize {
        self.shape.delta.key_heads
    }

    pub(super) fn export(&self, layer: usize, slots: &[u32]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(slots.len() * self.exported_bytes());
        for &slot in slots {
            let stored = &self.bytes.as_slice()[self.slot_range(slot, layer)];
            unpadded(self.shape.delta).for_each(|range| bytes.extend_from_slice(&stored[range]));
        }
        bytes
    }

    pub(super) fn import(&mut self, layer: usize, slots: &[u32], mut bytes: &[u8]) {
        assert_eq!(bytes.len(), slots.len() * self.exported_bytes());
        for &slot in slots {
            let range = self.slot_range(slot, layer);
            let stored = &mut self.bytes.as_mut_slice()[range];
            stored.fill(0);
            for range in unpadded(self.shape.delta) {
                let (part, rest) = bytes.split_at(range.len());
                stored[range].copy_from_slice(part);
                bytes = rest;
            }
        }
    }

    fn values(&mut self) -> &mut [f32] {
        // SAFETY: any four bytes are an f32.
        let (before, values, _) = unsafe { self.bytes.as_mut_slice().align_to_mut() };
        assert!(before.is_empty(), "buffers are page-aligned");
        values
    }
}

/// One thread's buffers; kept between calls.
#[derive(Debug, Default)]
pub(super) struct Scratch {
    /// The inputs of each of the head's [`Row`]s, with the value's columns for all strips.
    inputs: Vec<Line>,
    /// The span and key head of the queries and keys in `inputs`, which the group's next head can reuse.
    group: Option<[usize; 2]>,
    gates: Vec<Gates>,
    /// The delta rule's outputs, `[rows, padded value_dim]`.
    outputs: Vec<f32>,
}

/// The scalars of one row and head.
#[derive(Clone, Copy, Debug)]
struct Gates {
    /// 1 if each key channel has its own decay.
    decay: f32,
    /// The strength of the write, which is the time step in Mamba-2.
    beta: f32,
    /// The dot product of the query and the key.
    overlap: f32,
}

/// One value head of one span.
struct Unit<'a> {
    shape: DeltaShape,
    weights: &'a DeltaNet<'a, Vec<f32>>,
    /// The span's index in the batch.
    span: usize,
    head: usize,
    /// The span's rows of the four projections: the convolution's input, the output gate, the write strength and the
    /// decay.
    qkv: &'a [f32],
    z: &'a [f32],
    b: &'a [f32],
    a: &'a [f32],
    /// The state before the first row. `None` means all zeros.
    before: Option<State<'a>>,
}

/// The convolution window, and one head's state matrix.
#[derive(Clone, Copy)]
struct State<'a> {
    window: &'a [f32],
    matrix: &'a [f32],
}

/// Panics unless every span has rows, uses only the first `slots` slots, and writes a slot that no other span uses.
fn check_spans(spans: &[StateSpan], slots: usize) {
    for (index, span) in spans.iter().enumerate() {
        for (other_index, other) in spans.iter().enumerate() {
            let uses_slot = other.read == Some(span.write) || other.write == span.write;
            assert!(other_index == index || !uses_slot, "slot {} is written while it is in use", span.write);
        }
        assert!(span.rows > 0 && span.read.is_none_or(|slot| (slot as usize) < slots) && (span.write as usize) < slots);
    }
}

/// The first row of each span in the batch.
fn first_rows(spans: &[StateSpan]) -> Vec<usize> {
    let mut firsts = Vec::with_capacity(spans.len());
    let mut next = 0;
    for span in spans {
        firsts.push(next);
        next += span.rows;
    }
    firsts
}

/// Runs the rows of `spans` through layer `layer` of `states`. Returns `[n, value_heads * value_dim]`. `scratch` has
/// one entry per thread, and `rows` is `[qkv, z, b, a]`. Mamba-2's norm spans several heads, and is left to the caller.
#[allow(clippy::too_many_arguments)]
pub(super) fn delta_net(
    pool: &mut Pool,
    isa: Isa,
    scratch: &mut Vec<Scratch>,
    states: &mut StatePool,
    layer: usize,
    spans: &[StateSpan],
    rows: [&[f32]; 4],
    weights: &DeltaNet<'_, Vec<f32>>,
) -> Vec<f32> {
    let StateShape { layers, slots, delta: shape } = states.shape;
    let DeltaShape { value_heads: heads, value_dim, .. } = shape;
    let decays_per_row = if matches!(weights.rule, Rule::ChannelDelta { .. }) { heads * shape.key_dim } else { heads };
    let widths = [shape.channels(), heads * value_dim, heads, decays_per_row];
    let n: usize = spans.iter().map(|span| span.rows).sum();
    assert!(layer < layers && rows.map(<[f32]>::len) == widths.map(|width| n * width));
    check_spans(spans, slots);
    let firsts = first_rows(spans);
    // Offsets and lengths in the values of the pool.
    let matrix_len = head_values(shape);
    let window_len = shape.window_values();
    let matrix_at = |slot: u32, head: usize| (slot as usize * layers + layer) * layer_values(shape) + head * matrix_len;
    // The window follows the last head's matrix.
    let window_at = |slot: u32| matrix_at(slot, heads);

    scratch.resize_with(pool.threads().max(scratch.len()), Scratch::default);
    scratch.iter_mut().for_each(|scratch| scratch.group = None);
    let mut out = Box::<[f32]>::new_uninit_slice(n * heads * value_dim);
    // All heads read the window, so a span that updates its slot in place needs a copy.
    let window_copies = Vec::from_iter(spans.iter().map(|span| {
        let is_in_place = span.read == Some(span.write);
        is_in_place.then(|| states.values()[window_at(span.write)..][..window_len].to_vec())
    }));
    // SAFETY: the units only write.
    let out_shares = unsafe { Shares::uninit(&mut out[..]) };
    let scratch = Shares::of(scratch);
    let states = Shares::of(states.values());
    pool.each(spans.len() * heads, 1, |worker, index| {
        let span_index = index / heads;
        let head = index % heads;
        let span = spans[span_index];
        let first = firsts[span_index];
        let stored = |at: usize, len: usize| {
            // SAFETY: a slot that is read is written only by the same span, as `check_spans` asserts. In that case, a
            // unit reads only its own head, and copies it before writing.
            unsafe { states.shared(at, len) }
        };
        let matrix_copy;
        let before = match &window_copies[span_index] {
            Some(window) => {
                matrix_copy = stored(matrix_at(span.write, head), matrix_len).to_vec();
                Some(State { window, matrix: &matrix_copy })
            }
            None => span.read.map(|slot| State {
                window: stored(window_at(slot), window_len),
                matrix: stored(matrix_at(slot, head), matrix_len),
            }),
        };
        let [qkv, z, b, a]: [&[f32]; 4] =
            std::array::from_fn(|at| &rows[at][first * widths[at]..][..span.rows * widths[at]]);
        let unit = Unit { shape, weights, span: span_index, head, qkv, z, b, a, before };
        // SAFETY: each worker has its own scratch and is in one unit at a time.
        let scratch = unsafe { &mut scratch.part(worker, 1)[0] };
        // SAFETY: only this span uses the slot, and only this unit uses the head.
        run(isa, &unit, unsafe { states.part(matrix_at(span.write, head), matrix_len) }, scratch);
        for (row, values) in (first..).zip(scratch.outputs.chunks_exact(value_dim.next_multiple_of(STRIP))) {
            // SAFETY: no two units have a row and a head in common.
            unsafe { out_shares.write((row * heads + head) * value_dim, &values[..value_dim]) };
        }
        // The window covers all heads, so only the first one's unit writes it.
        if head == 0 {
            // SAFETY: only this span uses the slot, and only this unit uses its window.
            unit.write_window(span.rows - 1, unsafe { states.part(window_at(span.write), window_len) });
        }
    });
    // SAFETY: the units have written every head of every row.
    unsafe { out.assume_init() }.into_vec()
}

impl Unit<'_> {
    /// Fills `window` with the convolution's inputs up to `last_row`, oldest first.
    fn write_window(&self, last_row: usize, window: &mut [f32]) {
        for (back, to) in window.chunks_exact_mut(self.shape.channels()).rev().enumerate() {
            match self.input(last_row, back) {
                Some(row) => to.copy_from_slice(row),
                None => to.fill(0.0),
            }
        }
    }

    /// The convolution's input `back` positions before `row`; `None` before the start of the sequence.
    #[inline(always)]
    fn input(&self, row: usize, back: usize) -> Option<&[f32]> {
        let channels = self.shape.channels();
        match row.checked_sub(back) {
            Some(row) => Some(&self.qkv[row * channels..][..channels]),
            None => {
                self.before.map(|State { window, .. }| &window[window.len() - (back - row) * channels..][..channels])
            }
        }
    }

    /// The inputs and weights of one tap at `row`, for `len` channels starting at `first`.
    #[inline(always)]
    fn tap(&self, row: usize, tap: usize, first: usize, len: usize) -> Option<(&[f32], &[f32])> {
        let input = self.input(row, self.shape.taps - 1 - tap)?;
        Some((&input[first..][..len], &self.weights.convolution[tap * self.shape.channels() + first..][..len]))
    }

    /// Computes the convolution at `row`, for `out.len()` channels starting at `first`.
    #[inline(always)]
    unsafe fn convolve<V: Lanes>(&self, row: usize, first: usize, out: &mut [f32]) {
        const RUN: usize = 4;
        let channels = self.shape.channels();
        let taps = self.shape.taps;
        prefetch(self.qkv, (row + ROWS_AHEAD) * channels + first, out.len());
        let (runs, tail) = out.as_chunks_mut::<{ RUN * LANES }>();
        for (run, out) in runs.iter_mut().enumerate() {
            // SAFETY: the caller enables the instruction set of `V`, and all slices have `RUN` vectors.
            unsafe {
                let mut sums = [V::zero(); RUN];
                for index in 0..taps {
                    let Some((x, weights)) = self.tap(row, index, first + run * out.len(), out.len()) else { continue };
                    for c in 0..RUN {
                        let x = V::load(x.as_ptr().add(c * LANES));
                        let weights = V::load(weights.as_ptr().add(c * LANES));
                        sums[c] = sums[c].plus(x.times(weights));
                    }
                }
                for c in 0..RUN {
                    sums[c].store(out.as_mut_ptr().add(c * LANES));
                }
            }
        }
        if !tail.is_empty() {
            tail.fill(0.0);
            for index in 0..taps {
                let Some((x, weights)) = self.tap(row, index, first + runs.len() * RUN * LANES, tail.len()) else {
                    continue;
                };
                tail.iter_mut().zip(x).zip(weights).for_each(|((out, x), weight)| *out += x * weight);
            }
        }
        if let Rule::StateSpace { convolution_bias, .. } = self.weights.rule {
            out.iter_mut().zip(&convolution_bias[first..]).for_each(|(out, bias)| *out += bias);
        }
    }

    /// Computes the decay of each key channel at `row`.
    #[inline(always)]
    fn channel_decays(&self, row: usize, lower_bound: Option<f32>, out: &mut [f32]) {
        let rate = self.weights.decay[self.head];
        let biases = self.weights.step_bias;
        let first = self.head * out.len();
        prefetch(self.a, (row + ROWS_AHEAD) * biases.len() + first, out.len());
        let channels = out.iter_mut().zip(&self.a[row * biases.len() + first..]).zip(&biases[first..]);
        if let Some(bound) = lower_bound {
            for ((out, a), bias) in channels {
                *out = math::exp(bound * math::sigmoid(-rate * (a + bias)));
            }
        } else {
            for ((out, a), bias) in channels {
                *out = math::exp(rate * math::softplus(a + bias));
            }
        }
    }
}

#[inline(always)]
fn prefetch(values: &[f32], first: usize, count: usize) {
    for at in (first..values.len().min(first + count)).step_by(LANES) {
        fetch_far(values.as_ptr().wrapping_add(at).cast());
    }
}

#[inline(always)]
unsafe fn dot<V: Lanes>(a: &[f32], b: &[f32]) -> f32 {
    // SAFETY: the caller enables the instruction set of `V`.
    unsafe { tile::<V, 1, 1>(a, b, a.len())[0][0] }
}

per_isa! {
    /// Writes the unit's outputs to `scratch.outputs` and its new state matrix to `after`.
    fn run(isa: Isa, unit: &Unit<'_>, after: &mut [f32], scratch: &mut Scratch)
        = run_body, is_batch: unit.b.len() > 4 * unit.shape.value_heads
}

#[inline(always)]
unsafe fn run_body<V: Lanes, const R: usize, const C: usize>(
    unit: &Unit<'_>,
    after: &mut [f32],
    scratch: &mut Scratch,
) {
    let Unit { shape, weights, span, head, z, b, a, before, .. } = *unit;
    let DeltaShape { key_heads, value_heads: heads, key_dim, value_dim, .. } = shape;
    let rows = b.len() / heads;
    let key_head = weights.key_head(shape, head);
    let padded = value_dim.next_multiple_of(STRIP);
    let Scratch { inputs, group, gates, outputs } = scratch;
    let by_channel = matches!(weights.rule, Rule::ChannelDelta { .. });
    let is_delta = !matches!(weights.rule, Rule::StateSpace { .. });
    // Decays by channel are multiplied into the query and the key, so the next head cannot reuse those.
    let reuses_keys = *group == Some([span, key_head]) && !by_channel;
    *group = Some([span, key_head]);
    // A row of `inputs` is the convolved query, key and padded value. With decays by channel, the key without decays
    // and the decays follow.
    let convolved = 2 * key_dim + padded;
    let stride = convolved + if by_channel { 2 * key_dim } else { 0 };
    let inputs = &mut Line::values(Line::grow(inputs, (rows * stride).div_ceil(LANES)))[..rows * stride];
    outputs.resize(rows * padded, 0.0);
    gates.clear();

    // Step 1: the inputs and the gates of each row. Its three parts are the query, the key and the value.
    let reused_parts = if reuses_keys { 2 } else { 0 };
    for (row, inputs) in inputs.chunks_exact_mut(stride).enumerate() {
        let (inputs, channel_inputs) = inputs.split_at_mut(convolved);
        let first_channels =
            [key_head * key_dim, (key_heads + key_head) * key_dim, 2 * key_heads * key_dim + head * value_dim];
        for (part, len) in [key_dim, key_dim, value_dim].into_iter().enumerate().skip(reused_parts) {
            // SAFETY: the caller enables the instruction set of `V`.
            unsafe { unit.convolve::<V>(row, first_channels[part], &mut inputs[part * key_dim..][..len]) };
        }
        inputs[2 * key_dim + value_dim..].fill(0.0);
        inputs[reused_parts * key_dim..].iter_mut().for_each(|value| *value = math::silu(*value));
        let (q, k) = inputs[..2 * key_dim].split_at_mut(key_dim);
        if is_delta && !reuses_keys {
            // Scale the query and the key to these lengths.
            for (values, length) in [(&mut *q, 1.0 / (key_dim as f32).sqrt()), (&mut *k, 1.0)] {
                // SAFETY: the caller enables the instruction set of `V`.
                let scale = length / (unsafe { dot::<V>(values, values) } + L2_EPS).sqrt();
                values.iter_mut().for_each(|value| *value *= scale);
            }
        }
        // SAFETY: as above.
        let overlap = unsafe { dot::<V>(q, k) };
        let beta = math::sigmoid(b[row * heads + head]);
        gates.push(if let Rule::ChannelDelta { lower_bound } = weights.rule {
            let (written, decays) = channel_inputs.split_at_mut(key_dim);
            written.copy_from_slice(k);
            unit.channel_decays(row, lower_bound, decays);
            for ((q, k), decay) in q.iter_mut().zip(k).zip(&*decays) {
                *q *= decay;
                *k *= decay;
            }
            Gates { decay: 1.0, beta, overlap }
        } else {
            let step = math::softplus(a[row * heads + head] + weights.step_bias[head]);
            Gates { decay: math::exp(weights.decay[head] * step), beta: if is_delta { beta } else { step }, overlap }
        });
    }

    // Step 2: the recurrence.
    let before = before.map(|state| state.matrix);
    // SAFETY: as above.
    unsafe {
        match weights.rule {
            Rule::Delta => scan::<V, C, DELTA>(key_dim, inputs, gates, before, after, outputs),
            Rule::ChannelDelta { .. } => scan::<V, C, CHANNEL_DELTA>(key_dim, inputs, gates, before, after, outputs),
            Rule::StateSpace { .. } => scan::<V, C, STATE_SPACE>(key_dim, inputs, gates, before, after, outputs),
        }
    }

    // Step 3: Mamba-2's skip connection or the delta rules' norm, and then the output gate.
    for (row, out) in outputs.chunks_exact_mut(padded).enumerate() {
        let out = &mut out[..value_dim];
        let first = (row * heads + head) * value_dim;
        prefetch(z, first + ROWS_AHEAD * heads * value_dim, value_dim);
        if let Rule::StateSpace { skip, .. } = weights.rule {
            let skip = skip[head];
            for ((out, v), z) in out.iter_mut().zip(&inputs[row * stride + 2 * key_dim..]).zip(&z[first..]) {
                *out = (*out + skip * v) * math::silu(*z);
            }
            continue;
        }
        // SAFETY: as above.
        let scale = 1.0 / (unsafe { dot::<V>(out, out) } / value_dim as f32 + weights.eps).sqrt();
        for ((out, weight), z) in out.iter_mut().zip(weights.norm).zip(&z[first..]) {
            let gate = if weights.sigmoid_gate { math::sigmoid(*z) } else { math::silu(*z) };
            *out = weight * (*out * scale) * gate;
        }
    }
}

/// The variants of [`Rule`], as const generic arguments.
const DELTA: u8 = 0;
const CHANNEL_DELTA: u8 = 1;
const STATE_SPACE: u8 = 2;

/// Takes a head's state matrix through the rows of `inputs`, from `before` to `after`.
#[inline(always)]
unsafe fn scan<V: Lanes, const C: usize, const RULE: u8>(
    key_dim: usize,
    inputs: &[f32],
    gates: &[Gates],
    before: Option<&[f32]>,
    after: &mut [f32],
    outputs: &mut [f32],
) {
    let rows = gates.len();
    let stride = inputs.len() / gates.len();
    let padded = outputs.len() / gates.len();
    for (index, strip) in after.chunks_exact_mut(key_dim * STRIP).enumerate() {
        let from = before.map(|matrix| &matrix[index * strip.len()..][..strip.len()]);
        if from.is_none() {
            strip.fill(0.0);
        }
        let row = |row: usize| {
            let (keys, rest) = inputs[row * stride..].split_at(2 * key_dim);
            let (q, k) = keys.split_at(key_dim);
            let (written, decays) =
                if RULE == CHANNEL_DELTA { rest[padded..][..2 * key_dim].split_at(key_dim) } else { (k, &[][..]) };
            Row { q, k, v: &rest[index * STRIP..][..STRIP], written, decays }
        };
        let to = strip.as_mut_ptr();
        let mut from = from.map_or(to.cast_const(), <[f32]>::as_ptr);
        // With a tile width `C` of at most `VECTORS`, the registers do not hold both sums and the update of a whole
        // strip. Mamba-2 needs only one of the sums.
        let strip_fits_registers = C > VECTORS || RULE == STATE_SPACE;
        // SAFETY: the caller enables the instruction set of `V`. Both strips have `key_dim` rows.
        unsafe {
            // The first pass only reads. Each later one applies a row's update and computes the next row's products.
            let mut products = pass::<V, VECTORS, RULE>(from, to, key_dim, None, Some(row(0)));
            for (at, gates) in gates.iter().enumerate() {
                let update =
                    Some(products.output(row(at), *gates, &mut outputs[at * padded + index * STRIP..][..STRIP]));
                products = if at + 1 == rows {
                    pass::<V, VECTORS, RULE>(from, to, key_dim, update, None)
                } else if strip_fits_registers {
                    pass::<V, VECTORS, RULE>(from, to, key_dim, update, Some(row(at + 1)))
                } else {
                    pass::<V, 1, RULE>(from, to, key_dim, update, Some(row(at + 1)))
                };
                from = to;
            }
        }
    }
}

/// One row's inputs to a strip.
#[derive(Clone, Copy)]
struct Row<'a> {
    /// The query and key that read the state before it decays. They are multiplied by `decays`, if there are any.
    q: &'a [f32],
    k: &'a [f32],
    /// The value's columns in the strip.
    v: &'a [f32],
    /// The key without decays.
    written: &'a [f32],
    /// One for each key channel, or none.
    decays: &'a [f32],
}

/// `k^T S` and `q^T S` for one row and a strip of the state `S` before it. Mamba-2 recalls zeros.
struct Products<V> {
    recalled: [V; VECTORS],
    read: [V; VECTORS],
}

/// One row's change to a strip: `S' = decay * S + k delta^T`.
#[derive(Clone, Copy)]
struct Update<'a, V> {
    decay: V,
    row: Row<'a>,
    delta: [V; VECTORS],
}

impl<V: Lanes> Products<V> {
    /// Writes the row's output `q^T S'`, computed as `decay * q^T S + (q . k) delta`.
    #[inline(always)]
    unsafe fn output<'a>(&self, row @ Row { v, .. }: Row<'a>, gates: Gates, out: &mut [f32]) -> Update<'a, V> {
        assert!(v.len() == STRIP && out.len() == STRIP);
        // SAFETY: the caller enables the instruction set of `V`, and the assertion checks the bounds.
        unsafe {
            let mut delta = [V::zero(); VECTORS];
            let minus_decay = V::splat(-gates.decay);
            let decay = V::splat(gates.decay);
            for c in 0..VECTORS {
                let v = V::load(v.as_ptr().add(c * LANES));
                let out = out.as_mut_ptr().add(c * LANES);
                delta[c] = v.add_product(minus_decay, self.recalled[c]).times(V::splat(gates.beta));
                delta[c].times(V::splat(gates.overlap)).add_product(decay, self.read[c]).store(out);
            }
            Update { decay, row, delta }
        }
    }
}

/// One pass over the strip at `from`. Writes it to `to` with one row's `update`, and multiplies it with the `next` row.
/// It takes `W` vectors of columns at a time.
///
/// # Safety
/// As [`Lanes`]. The strips, queries, keys and decays have `key_dim` rows.
#[inline(always)]
unsafe fn pass<V: Lanes, const W: usize, const RULE: u8>(
    from: *const f32,
    to: *mut f32,
    key_dim: usize,
    update: Option<Update<'_, V>>,
    next: Option<Row<'_>>,
) -> Products<V> {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let mut recalled = [V::zero(); VECTORS];
        let mut read = [V::zero(); VECTORS];
        for part in 0..VECTORS / W {
            for index in 0..key_dim {
                let written = V::splat(update.as_ref().map_or(0.0, |update| *update.row.written.get_unchecked(index)));
                let [q, k] =
                    next.map_or([0.0; 2], |Row { q, k, .. }| [*q.get_unchecked(index), *k.get_unchecked(index)]);
                let decay = match &update {
                    Some(update) if RULE == CHANNEL_DELTA => V::splat(*update.row.decays.get_unchecked(index)),
                    Some(update) => update.decay,
                    None => V::zero(),
                };
                for c in part * W..(part + 1) * W {
                    let at = index * STRIP + c * LANES;
                    let mut state = V::load(from.add(at));
                    match &update {
                        Some(update) => {
                            state = written.times(update.delta[c]).add_product(decay, state);
                            state.store(to.add(at));
                        }
                        None => fetch_far(to.add(at).cast()),
                    }
                    if next.is_some() {
                        if RULE != STATE_SPACE {
                            recalled[c] = recalled[c].add_product(V::splat(k), state);
                        }
                        read[c] = read[c].add_product(V::splat(q), state);
                    }
                }
            }
        }
        Products { recalled, read }
    }
}
