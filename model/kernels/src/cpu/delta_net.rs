//! Gated DeltaNet in its recurrent form, and the pool of its state.
//!
//! A unit of work is one value head of one span. It convolves the head's inputs, then updates the state for all rows,
//! one strip of columns at a time so that the strip stays in the L1 cache. Columns are independent and each is summed
//! in key order, so the bits do not depend on the split into spans, the threads or the instruction set.

// Loops over lanes and tiles index several arrays at once and unroll to registers; iterators would hide both.
#![allow(clippy::needless_range_loop)]

use std::ops::Range;

use coel_weights::memory::Buffer;

use super::{
    isa::{Isa, fetch, fetch_far, per_isa},
    lanes::{LANES, Lanes},
    primitives::tile,
    threads::{Pool, Shares},
};
use crate::{
    math,
    recurrent::{DeltaNet, DeltaShape, L2_EPS, StateShape, StateSpan},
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
    let columns = move |row: usize| STRIP.min(shape.value_dim - row / shape.key_dim % strips * STRIP);
    let runs = (0..rows).map(move |row| (row * STRIP, columns(row))).chain([(rows * STRIP, shape.window_values())]);
    runs.map(|(first, count)| 4 * first..4 * (first + count))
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
        let (index, bytes) = (slot as usize * layers + layer, 4 * layer_values(delta));
        index * bytes..(index + 1) * bytes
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
    /// The head's convolved query, key and padded value, for each row.
    inputs: Vec<f32>,
    gates: Vec<Gates>,
    /// The delta rule's outputs, `[rows, padded value_dim]`.
    outputs: Vec<f32>,
}

/// The scalars of one row and head.
#[derive(Clone, Copy, Debug)]
struct Gates {
    decay: f32,
    beta: f32,
    /// The dot product of the query and the key.
    overlap: f32,
}

/// One value head of one span.
struct Unit<'a> {
    shape: DeltaShape,
    weights: &'a DeltaNet<'a, Vec<f32>>,
    head: usize,
    /// The span's rows of `qkv`, `z`, `b` and `a`.
    rows: [&'a [f32]; 4],
    /// The convolution window and the head's state matrix before the first row. `None` means all zeros.
    before: Option<(&'a [f32], &'a [f32])>,
}

/// Runs the rows of `spans` through layer `layer` of `states`. Returns `[n, value_heads * value_dim]`. `scratch` has
/// one entry per thread.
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
    let widths = [shape.channels(), heads * value_dim, heads, heads];
    let n: usize = spans.iter().map(|span| span.rows).sum();
    assert!(layer < layers && rows.map(<[f32]>::len) == widths.map(|width| n * width));
    for (index, span) in spans.iter().enumerate() {
        let is_used = |(at, other): (usize, &StateSpan)| {
            at != index && (other.read == Some(span.write) || other.write == span.write)
        };
        assert!(!spans.iter().enumerate().any(is_used), "slot {} is written while it is in use", span.write);
        assert!(span.rows > 0 && span.read.into_iter().chain([span.write]).all(|slot| (slot as usize) < slots));
    }
    let firsts: Vec<usize> =
        spans.iter().scan(0, |next, span| Some(std::mem::replace(next, *next + span.rows))).collect();
    let start = |slot: u32| (slot as usize * layers + layer) * layer_values(shape);
    let (matrix, window) = (head_values(shape), shape.window_values());
    scratch.resize_with(pool.threads().max(scratch.len()), Scratch::default);
    let mut out = vec![0.0; rows[1].len()];
    let copies = Vec::from_iter(spans.iter().map(|span| {
        (span.read == Some(span.write)).then(|| states.values()[start(span.write)..][..layer_values(shape)].to_vec())
    }));
    let (scratch, shares, states) = (Shares::of(scratch), Shares::of(&mut out), Shares::of(states.values()));
    pool.each(spans.len() * heads, 1, |worker, index| {
        let (span, first, head) = (spans[index / heads], firsts[index / heads], index % heads);
        // SAFETY: a slot that is read is written only by the same span, as asserted above, and then has a copy.
        let stored = || span.read.map(|slot| unsafe { states.shared(start(slot), layer_values(shape)) });
        let before = copies[index / heads].as_deref().or_else(stored);
        let before = before.map(|all| (&all[heads * matrix..][..window], &all[head * matrix..][..matrix]));
        let rows = std::array::from_fn(|at| &rows[at][first * widths[at]..][..span.rows * widths[at]]);
        let unit = Unit { shape, weights, head, rows, before };
        // SAFETY: each worker has its own scratch and is in one unit at a time.
        let scratch = unsafe { &mut scratch.part(worker, 1)[0] };
        // SAFETY: only this span uses the slot, and only this unit uses the head.
        run(isa, &unit, unsafe { states.part(start(span.write) + head * matrix, matrix) }, scratch);
        for (row, values) in (first..).zip(scratch.outputs.chunks_exact(value_dim.next_multiple_of(STRIP))) {
            // SAFETY: no two units have a row and a head in common.
            unsafe { shares.part((row * heads + head) * value_dim, value_dim) }.copy_from_slice(&values[..value_dim]);
        }
        if head == 0 {
            // SAFETY: only this span uses the slot, and only this unit uses its window.
            let after = unsafe { states.part(start(span.write) + heads * matrix, window) };
            for (back, to) in after.chunks_exact_mut(widths[0]).rev().enumerate() {
                match unit.input(span.rows - 1, back) {
                    Some(row) => to.copy_from_slice(row),
                    None => to.fill(0.0),
                }
            }
        }
    });
    out
}

impl Unit<'_> {
    /// The convolution's input `back` positions before `row`; `None` before the start of the sequence.
    #[inline(always)]
    fn input(&self, row: usize, back: usize) -> Option<&[f32]> {
        let channels = self.shape.channels();
        match row.checked_sub(back) {
            Some(row) => Some(&self.rows[0][row * channels..][..channels]),
            None => self.before.map(|(window, _)| &window[window.len() - (back - row) * channels..][..channels]),
        }
    }

    /// Computes the SiLU of the convolution at `row`, for `out.len()` channels starting at `first`.
    #[inline(always)]
    fn convolve(&self, row: usize, first: usize, out: &mut [f32]) {
        let (channels, taps) = (self.shape.channels(), self.shape.taps);
        prefetch(self.rows[0], (row + ROWS_AHEAD) * channels + first, out.len());
        out.fill(0.0);
        for tap in 0..taps {
            let Some(input) = self.input(row, taps - 1 - tap) else { continue };
            let weights = &self.weights.convolution[tap * channels + first..];
            for ((out, x), weight) in out.iter_mut().zip(&input[first..]).zip(weights) {
                *out += x * weight;
            }
        }
        out.iter_mut().for_each(|value| *value = math::silu(*value));
    }
}

#[inline(always)]
fn prefetch(values: &[f32], first: usize, count: usize) {
    for at in (first..values.len().min(first + count)).step_by(LANES) {
        fetch(values.as_ptr().wrapping_add(at).cast());
    }
}

#[inline(always)]
unsafe fn dot<V: Lanes>(a: &[f32], b: &[f32]) -> f32 {
    // SAFETY: the caller enables the instruction set of `V`.
    unsafe { tile::<V, 1, 1>(a, b, a.len())[0][0] }
}

per_isa! {
    /// Writes the unit's outputs to `scratch.outputs` and its new state matrix to `after`.
    fn run(unit: &Unit<'_>, after: &mut [f32], scratch: &mut Scratch) = run_body
}

#[inline(always)]
unsafe fn run_body<V: Lanes, const R: usize, const C: usize>(
    unit: &Unit<'_>,
    after: &mut [f32],
    scratch: &mut Scratch,
) {
    let Unit { shape, weights, head, rows: [_, z, b, a], before } = *unit;
    let DeltaShape { key_heads, value_heads: heads, key_dim, value_dim, .. } = shape;
    let (rows, key_head, padded) = (b.len() / heads, weights.key_head(shape, head), value_dim.next_multiple_of(STRIP));
    let Scratch { inputs, gates, outputs } = scratch;
    inputs.resize(rows * (2 * key_dim + padded), 0.0);
    outputs.resize(rows * padded, 0.0);
    gates.clear();
    for (row, inputs) in inputs.chunks_exact_mut(2 * key_dim + padded).enumerate() {
        let (q, rest) = inputs.split_at_mut(key_dim);
        let (k, v) = rest.split_at_mut(key_dim);
        unit.convolve(row, key_head * key_dim, q);
        unit.convolve(row, (key_heads + key_head) * key_dim, k);
        unit.convolve(row, 2 * key_heads * key_dim + head * value_dim, &mut v[..value_dim]);
        v[value_dim..].fill(0.0);
        for (values, length) in [(&mut *q, 1.0 / (key_dim as f32).sqrt()), (&mut *k, 1.0)] {
            // SAFETY: the caller enables the instruction set of `V`.
            let scale = length / (unsafe { dot::<V>(values, values) } + L2_EPS).sqrt();
            values.iter_mut().for_each(|value| *value *= scale);
        }
        let step = math::softplus(a[row * heads + head] + weights.step_bias[head]);
        let (decay, beta) = (math::exp(weights.decay[head] * step), math::sigmoid(b[row * heads + head]));
        // SAFETY: as above.
        gates.push(Gates { decay, beta, overlap: unsafe { dot::<V>(q, k) } });
    }
    for (index, strip) in after.chunks_exact_mut(key_dim * STRIP).enumerate() {
        let mut from = before.map(|(_, matrix)| &matrix[index * strip.len()..][..strip.len()]);
        if from.is_none() {
            strip.fill(0.0);
        }
        let rows = inputs.chunks_exact(2 * key_dim + padded).zip(outputs.chunks_exact_mut(padded));
        for ((inputs, out), gates) in rows.zip(&*gates) {
            let (q, k, v) = (&inputs[..key_dim], &inputs[key_dim..2 * key_dim], &inputs[2 * key_dim..]);
            let columns = index * STRIP..(index + 1) * STRIP;
            // SAFETY: as above.
            unsafe { advance::<V>(from.take(), strip, [q, k, &v[columns.clone()]], *gates, &mut out[columns]) };
        }
    }
    for (row, out) in outputs.chunks_exact_mut(padded).enumerate() {
        let (out, first) = (&mut out[..value_dim], (row * heads + head) * value_dim);
        prefetch(z, first + ROWS_AHEAD * heads * value_dim, value_dim);
        // SAFETY: as above.
        let scale = 1.0 / (unsafe { dot::<V>(out, out) } / value_dim as f32 + weights.eps).sqrt();
        for ((out, weight), z) in out.iter_mut().zip(weights.norm).zip(&z[first..]) {
            *out = weight * (*out * scale) * if weights.sigmoid_gate { math::sigmoid(*z) } else { math::silu(*z) };
        }
    }
}

/// Applies one row's state update to a strip. The old state is read from `from` if given, otherwise from `strip`.
///
/// The output is `q^T S'` for the new state `S' = decay * S + k d^T`. It is computed as `decay * q^T S + (q . k) d`, so
/// that one pass over `S` gives both products and the second pass has no chain of additions.
#[inline(always)]
unsafe fn advance<V: Lanes>(
    from: Option<&[f32]>,
    strip: &mut [f32],
    [q, k, v]: [&[f32]; 3],
    Gates { decay, beta, overlap }: Gates,
    out: &mut [f32],
) {
    assert!(strip.len() == k.len() * STRIP && from.is_none_or(|from| from.len() == strip.len()));
    assert!(q.len() == k.len() && v.len() == STRIP && out.len() == STRIP);
    let (to, is_cold) = (strip.as_mut_ptr(), from.is_some());
    let from = from.map_or(to.cast_const(), <[f32]>::as_ptr);
    // SAFETY: the caller enables the instruction set of `V`, and all offsets are in bounds by the assertions.
    unsafe {
        let (mut recalled, mut read) = ([V::zero(); VECTORS], [V::zero(); VECTORS]);
        for index in 0..k.len() {
            let (q, k) = (V::splat(q[index]), V::splat(k[index]));
            for c in 0..VECTORS {
                if is_cold {
                    fetch_far(to.add(index * STRIP + c * LANES).cast());
                }
                let state = V::load(from.add(index * STRIP + c * LANES));
                recalled[c] = recalled[c].add_product(k, state);
                read[c] = read[c].add_product(q, state);
            }
        }
        let (mut delta, negated, decay) = ([V::zero(); VECTORS], V::splat(-decay), V::splat(decay));
        for c in 0..VECTORS {
            delta[c] = V::load(v.as_ptr().add(c * LANES)).add_product(negated, recalled[c]).times(V::splat(beta));
            delta[c].times(V::splat(overlap)).add_product(decay, read[c]).store(out.as_mut_ptr().add(c * LANES));
        }
        for index in 0..k.len() {
            let k = V::splat(k[index]);
            for c in 0..VECTORS {
                let at = index * STRIP + c * LANES;
                k.times(delta[c]).add_product(decay, V::load(from.add(at))).store(to.add(at));
            }
        }
    }
}
