//! Attention within each sequence of a batch, with an online softmax over blocks of keys.
//!
//! Blocks are counted from the start of their sequence, so its offset in the batch changes no bit. A strip that several
//! sequences share is computed once for each, and only that sequence's lanes are kept.

use std::{array, f32::consts::LOG2_E, ops::Range};

use coel_kernels::{cpu::lanes::LANES, per_isa};

use super::{
    Cpu, GROUP, GROUP_ROWS,
    elementwise::exp2,
    simd::{Line, Simd, lanes},
    strips::{Block, Strips},
    tiles::{Layout, Product, multiply},
};
use crate::spec::{HEAD_SIZE_MAX, Spec};

/// Keys in a block. Changing it changes the bits of every result.
const KEYS: usize = 128;
/// The most strips that a block overlaps.
const KEY_STRIPS: usize = KEYS / LANES + 1;
/// Multiply-adds per thread in one step.
const STEP_TERMS: usize = 1 << 30;
pub(super) const SCRATCH_LINES: usize = GROUP * (KEY_STRIPS * LANES + HEAD_SIZE_MAX);

/// One layer's keys and values for a whole batch.
pub(crate) struct Attention<'a> {
    spec: &'a Spec,
    /// The rows of each sequence that is not empty.
    sequences: Vec<Range<usize>>,
    keys: Vec<&'a [Line]>,
    values: Vec<&'a [Line]>,
}

/// The largest score so far, and the sum of the weights relative to it.
#[derive(Clone, Copy)]
struct Softmax {
    max: Line,
    total: Line,
}

impl<'a> Attention<'a> {
    pub(crate) fn new(spec: &'a Spec, lengths: &[usize], keys: &'a [Strips], values: &'a [Strips]) -> Self {
        let mut sequences = Vec::new();
        let mut start = 0;
        for &length in lengths {
            if length > 0 {
                sequences.push(start..start + length);
            }
            start += length;
        }
        let keys = keys.iter().flat_map(Strips::iter).collect();
        let values = values.iter().flat_map(Strips::iter).collect();
        Self { spec, sequences, keys, values }
    }

    /// Replaces the queries of the batch's rows `first_row..` with their results. Each step starts by calling `step`.
    pub(crate) fn attend<E>(
        &self,
        cpu: &mut Cpu,
        first_row: usize,
        queries: &mut Strips,
        mut step: impl FnMut() -> Result<(), E>,
    ) -> Result<(), E> {
        let longest = self.sequences.iter().map(Range::len).max().unwrap_or(1);
        // The most multiply-adds of one block of queries: its scores, and its weighted values.
        let block_terms = 2 * GROUP_ROWS * longest * self.spec.head_size;
        let blocks_per_step = cpu.threads() * STEP_TERMS.div_ceil(block_terms);
        for blocks in queries.blocks(GROUP, self.spec.head_size).chunks_mut(blocks_per_step) {
            step()?;
            self.blocks(cpu, first_row, blocks);
        }
        Ok(())
    }

    fn blocks(&self, cpu: &mut Cpu, first_row: usize, blocks: &mut [Block<'_>]) {
        let simd = cpu.simd;
        let Spec { heads, kv_heads, head_size, .. } = *self.spec;
        cpu.each(blocks, |&mut Block { first_strip, first_column, ref mut strips }, scratch| {
            let kv_head = first_column / head_size / (heads / kv_heads);
            let column = kv_head * head_size;
            let start = first_row + first_strip * LANES;
            let end = first_row + (first_strip + strips.len()) * LANES;
            let first_sequence = self.sequences.partition_point(|rows| rows.end <= start);
            for rows in self.sequences[first_sequence..].iter().take_while(|rows| rows.start < end) {
                // The strips of the block that hold rows of this sequence.
                let own_start = rows.start.saturating_sub(start) / LANES;
                let own_end = (rows.end.min(end) - start).div_ceil(LANES);
                self.head(simd, rows, column, start + own_start * LANES, &mut strips[own_start..own_end], scratch);
            }
        });
    }

    /// Computes one head for a group of strips that start at `first_row`. Its keys and values start at `column`.
    fn head(
        &self,
        simd: Simd,
        sequence: &Range<usize>,
        column: usize,
        first_row: usize,
        queries: &mut [&mut [Line]],
        scratch: &mut [Line],
    ) {
        let head_size = self.spec.head_size;
        let strip_count = queries.len();
        let scale = self.spec.score_scale() * LOG2_E;
        let (sums, scores) = scratch.split_at_mut(strip_count * head_size);
        sums.fill(Line::ZERO);
        let sums = &mut padded::<_, GROUP>(sums.chunks_mut(head_size))[..strip_count];
        let mut states = [Softmax { max: Line([f32::MIN; LANES]), total: Line::ZERO }; GROUP];
        let keys_end = if self.spec.causal { sequence.end.min(first_row + strip_count * LANES) } else { sequence.end };
        for first_key in (sequence.start..keys_end).step_by(KEYS) {
            // The lanes of the first strip that come before this block of keys.
            let skip = first_key % LANES;
            let len = KEYS.min(keys_end - first_key);
            let [keys, values] = &[&self.keys, &self.values].map(|all| {
                padded::<_, KEY_STRIPS>(all[first_key / LANES..].iter().map(|strip| &strip[column..][..head_size]))
            });
            // scores = queries * keys^T
            let out = &mut padded::<_, GROUP>(scores.chunks_mut((skip + len).next_multiple_of(4)))[..strip_count];
            let x = &padded::<_, GROUP>(queries.iter().map(|strip| &**strip));
            let layout = Layout::OutputsInLanes;
            multiply(simd, &mut Product { factors: keys, layout, x, out, accumulate: false, ahead: &[] });
            for strip in 0..strip_count {
                let scores = &mut out[strip][skip..skip + len];
                let row = first_row + strip * LANES;
                if self.spec.causal {
                    // Mask each key in the lanes of the queries that precede it.
                    for key in first_key.max(row)..first_key + len {
                        scores[key - first_key].0[..LANES.min(key - row)].fill(f32::NEG_INFINITY);
                    }
                }
                weigh(simd, scores, scale, &mut states[strip], sums[strip]);
            }
            // sums += weights * values
            let x = &padded::<_, GROUP>(out.iter().map(|weights| &weights[skip..skip + len]));
            let layout = Layout::TermsInLanes { skip };
            multiply(simd, &mut Product { factors: values, layout, x, out: sums, accumulate: true, ahead: &[] });
        }
        for strip in 0..strip_count {
            let is_own = array::from_fn(|lane| sequence.contains(&(first_row + strip * LANES + lane)));
            divide(simd, sums[strip], &states[strip].total, is_own, queries[strip]);
        }
    }
}

/// The first `N` items, padded with defaults.
fn padded<T: Default, const N: usize>(mut items: impl Iterator<Item = T>) -> [T; N] {
    array::from_fn(|_| items.next().unwrap_or_default())
}

per_isa! {
    /// Turns a block's scores into weights, and rescales the `sums` of earlier blocks to the new maximum.
    fn weigh(simd: Simd, scores: &mut [Line], scale: f32, state: &mut Softmax, sums: &mut [Line]) {
        let mut max = state.max;
        let mut total = Line::ZERO;
        for score in &*scores {
            max = lanes!(|l| if max.0[l] > score.0[l] { max.0[l] } else { score.0[l] });
        }
        for score in scores {
            *score = lanes!(|l| exp2((score.0[l] - max.0[l]) * scale));
            total = lanes!(|l| total.0[l] + score.0[l]);
        }
        let factor = lanes!(|l| exp2((state.max.0[l] - max.0[l]) * scale));
        *state = Softmax { max, total: lanes!(|l| state.total.0[l] * factor.0[l] + total.0[l]) };
        for sum in sums {
            *sum = lanes!(|l| sum.0[l] * factor.0[l]);
        }
    }
}

per_isa! {
    /// `out = sums / total` in the selected lanes.
    fn divide(simd: Simd, sums: &[Line], total: &Line, is_selected: [bool; LANES], out: &mut [Line]) {
        let factor = lanes!(|l| 1.0 / total.0[l]);
        let mask = is_selected.map(|is_selected| if is_selected { u32::MAX } else { 0 });
        for (out, sum) in out.iter_mut().zip(sums) {
            let new = lanes!(|l| sum.0[l] * factor.0[l]);
            *out = lanes!(|l| f32::from_bits(new.0[l].to_bits() & mask[l] | out.0[l].to_bits() & !mask[l]));
        }
    }
}
