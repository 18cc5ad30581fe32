//! Batched evaluation of feed-forward experts, with or without a gate.
//!
//! [`experts`] uses two main parallel regions regardless of the number of experts. The first computes `gate(x)` and
//! `up(x)` and combines them with the [`Activation`], in pieces of [`GROUP`] hidden columns. That is also the
//! quantization group of a `down` that reads int8, so each piece quantizes its own output. The second computes `down`.
//! A matrix's bias is added before its LoRA term. An output depends only on its own row and expert.
//!
//! Stripes do not line up with groups, so striped gate and up matmuls run in an earlier region.
//!
//! The LoRA terms of gate and up are computed by the first piece that needs them, or in a separate region for larger
//! batches. The LoRA terms of `down` are extra pieces of the last region.

use std::{cmp::Reverse, ops::Range, sync::OnceLock};

use coel_weights::{
    isa::Isa,
    matrix::Activation,
    slices::{BLOCK_ROWS, GROUP, Weight},
};

use super::{
    activations::{Quantized, Slots},
    exact::Floats,
    lanes::Lanes,
    low_rank::{self, Input, Job, Piece},
    primitives,
    product::{
        Batch, CHUNK_ROWS, CHUNK_ROWS_LARGE, CHUNK_ROWS_SMALL, Held, block, blocks, columns, pass_rows, reads_int8,
        striped,
    },
    threads::{Pool, Shares},
};
use crate::{
    ExpertWork,
    low_rank::{GatedPairs, LowRank},
    math, per_isa,
};

/// Buffers passed between the parallel regions; kept between calls.
#[derive(Debug, Default)]
pub(super) struct Scratch {
    input: Quantized,
    hidden: Vec<Hidden>,
    /// One for each worker.
    gathered: Vec<Gathered>,
    /// The outputs of striped matmuls. It never shrinks, because growing it again would zero it on one thread.
    striped: Vec<f32>,
}

/// Numbers the pieces of a region whose parts have different numbers of them. Decode has a thousand pieces per region,
/// and listing them would keep the other threads waiting.
struct Numbering {
    /// For each part, the pieces up to and including its own.
    ends: Vec<usize>,
}

impl Numbering {
    fn new(counts: impl Iterator<Item = usize>) -> Self {
        let ends = counts.scan(0, |end, count| {
            *end += count;
            Some(*end)
        });
        Self { ends: ends.collect() }
    }

    fn count(&self) -> usize {
        self.ends.last().copied().unwrap_or(0)
    }

    /// The pieces of `part`.
    fn range(&self, part: usize) -> Range<usize> {
        let start = part.checked_sub(1).map_or(0, |before| self.ends[before]);
        start..self.ends[part]
    }

    /// The part that `piece` belongs to, and its index within that.
    fn locate(&self, piece: usize) -> (usize, usize) {
        let part = self.ends.partition_point(|end| *end <= piece);
        (part, piece - self.range(part).start)
    }
}

/// A contiguous copy of the input rows of a worker's current expert. Scattered rows touch more cache lines and pages,
/// defeat hardware prefetch, and cannot share a tile of a packed matrix.
#[derive(Debug, Default)]
struct Gathered {
    expert: Option<usize>,
    rows: Quantized,
}

/// The hidden activations of one expert, as f32 or int8 depending on the input type of its `down` matrix.
#[derive(Debug, Default)]
struct Hidden {
    /// `[rows, width]`
    values: Vec<f32>,
    quantized: Quantized,
}

/// One expert's part of the work.
#[derive(Clone, Copy)]
struct Item<'a> {
    work: ExpertWork<'a, Weight>,
    /// Write access to the two fields of the expert's [`Hidden`].
    values: Shares<'a, f32>,
    slots: Slots<'a>,
    /// The low-rank terms of gate and up, each `[rows, width]` or empty.
    terms: [&'a [f32]; 2],
    /// The outputs of gate and up from [`striped_outputs`].
    striped: [&'a [f32]; 2],
}

/// Runs each expert of `work` on its rows of `x [n, d]`. Returns `[sum of rows, d]`, ordered by `work` and then by row.
/// `pairs` is empty or has one entry per item of `work`.
pub(super) fn experts(
    pool: &mut Pool,
    isa: Isa,
    scratch: &mut Scratch,
    x: &[f32],
    work: &[ExpertWork<'_, Weight>],
    pairs: &[Option<&GatedPairs>],
) -> Vec<f32> {
    assert!(pairs.is_empty() || pairs.len() == work.len());
    let (work, pairs) = split_into_passes(work, pairs);
    let Some(first) = work.first() else {
        return Vec::new();
    };
    let d = first.expert.gate.cols();
    assert!(x.len().is_multiple_of(d));
    let rows_max = work.iter().map(|work| work.rows.len()).max().unwrap_or(0);
    let row_indices: Vec<u32> = (0..rows_max as u32).collect();
    let call = Call { isa, d, work: &work, pairs: &pairs, row_indices: &row_indices };

    let Scratch { input, hidden, gathered, striped } = scratch;
    if work.iter().any(|work| reads_int8(&work.expert.gate) || reads_int8(&work.expert.up)) {
        input.fill(pool, isa, x, d);
    } else {
        input.reset(0, 0);
    }
    let batch = Batch { x: Floats::new(x), quantized: input.view() };
    // For small batches, the first piece that needs an expert's LoRA terms computes them.
    let terms: Vec<OnceLock<Terms>> = if rows_max > CHUNK_ROWS_SMALL {
        gate_up_terms(Some(pool), isa, batch, &work, &pairs).into_iter().map(OnceLock::from).collect()
    } else {
        vec![OnceLock::new(); pairs.len()]
    };
    hidden.resize_with(hidden.len().max(work.len()), Hidden::default);
    let buffer_indices = buffer_indices(&work);
    let outputs = striped_outputs(pool, isa, batch, &work, striped);
    let items = prepare_items(&work, d, hidden, &buffer_indices, &outputs);
    call.compute_hidden(pool, batch, &items, &terms, gathered);

    let buffers = buffer_indices.iter().map(|index| &hidden[*index]);
    let down_inputs: Vec<_> =
        buffers.map(|buffer| Batch { x: Floats::new(&buffer.values), quantized: buffer.quantized.view() }).collect();
    call.compute_down(pool, &down_inputs)
}

/// Turns an expert with many rows into one item for each pass, which leaves the order of the outputs unchanged. Returns
/// the new `work` and `pairs`.
fn split_into_passes<'a>(
    work: &[ExpertWork<'a, Weight>],
    pairs: &[Option<&'a GatedPairs>],
) -> (Vec<ExpertWork<'a, Weight>>, Vec<Option<&'a GatedPairs>>) {
    let mut passes = Vec::with_capacity(work.len());
    let mut pass_pairs = Vec::new();
    for (index, &ExpertWork { expert, rows }) in work.iter().enumerate() {
        for rows in rows.chunks(pass_rows(rows.len(), &expert.up)) {
            passes.push(ExpertWork { expert, rows });
            if !pairs.is_empty() {
                pass_pairs.push(pairs[index]);
            }
        }
    }
    (passes, pass_pairs)
}

/// For each of `work`, the index of its [`Hidden`] buffer. Buffers are assigned by descending size, so retained memory
/// does not depend on the order of `work`.
fn buffer_indices(work: &[ExpertWork<'_, Weight>]) -> Vec<usize> {
    let mut by_size: Vec<usize> = (0..work.len()).collect();
    by_size.sort_by_key(|index| Reverse(work[*index].rows.len() * work[*index].expert.up.rows()));
    let mut indices = vec![0; work.len()];
    for (buffer, index) in by_size.into_iter().enumerate() {
        indices[index] = buffer;
    }
    indices
}

/// Checks each expert's shape, and resizes its buffer in `hidden`. The items have no LoRA terms yet.
fn prepare_items<'a>(
    work: &[ExpertWork<'a, Weight>],
    d: usize,
    hidden: &'a mut [Hidden],
    buffer_indices: &[usize],
    outputs: &[[&'a [f32]; 2]],
) -> Vec<Item<'a>> {
    let mut free: Vec<_> = hidden.iter_mut().map(Some).collect();
    let mut items = Vec::with_capacity(work.len());
    for (index, work) in work.iter().enumerate() {
        let Hidden { values, quantized } = free[buffer_indices[index]].take().expect("each expert has its own buffer");
        let expert = work.expert;
        let rows = work.rows.len();
        let width = expert.up.rows();
        let gate_rows = if expert.gate.activation().is_gated() { width } else { 0 };
        assert!(expert.gate.cols() == d && expert.up.cols() == d && expert.down.rows() == d);
        assert!(expert.gate.rows() == gate_rows && expert.down.cols() == width);
        if reads_int8(&expert.down) {
            quantized.reset(rows, width);
            values.clear();
        } else {
            quantized.reset(0, 0);
            values.resize(rows * width, 0.0);
        }
        items.push(Item {
            work: *work,
            values: Shares::of(values),
            slots: quantized.slots(),
            terms: [&[]; 2],
            striped: outputs[index],
        });
    }
    items
}

/// The inputs that the two main parallel regions of [`experts`] share.
struct Call<'a> {
    isa: Isa,
    /// The width of the input and of the output.
    d: usize,
    work: &'a [ExpertWork<'a, Weight>],
    pairs: &'a [Option<&'a GatedPairs>],
    /// `0, 1, 2, ...`, as many as any expert has rows. A prefix selects all rows of a buffer of one expert.
    row_indices: &'a [u32],
}

impl Call<'_> {
    /// The first region, which fills the hidden buffers of `items`. It computes those `terms` that are still missing.
    fn compute_hidden(
        &self,
        pool: &mut Pool,
        batch: Batch<'_>,
        items: &[Item<'_>],
        terms: &[OnceLock<Terms>],
        gathered: &mut Vec<Gathered>,
    ) {
        let Self { isa, d, work, pairs, row_indices } = *self;
        let n = batch.x.values().len() / d;
        let pieces = Numbering::new(work.iter().map(|work| work.expert.up.rows().div_ceil(GROUP)));
        gathered.resize_with(pool.threads(), Gathered::default);
        gathered.iter_mut().for_each(|buffer| buffer.expert = None);
        let gathered = Shares::of(gathered);
        pool.each(pieces.count(), 1, |worker, piece| {
            let (index, group) = pieces.locate(piece);
            let mut item = items[index];
            let mut batch = batch;
            if let Some(Some(_)) = pairs.get(index) {
                let compute = || gate_up_terms(None, isa, batch, &work[index..=index], &pairs[index..=index]).remove(0);
                item.terms = terms[index].get_or_init(compute).each_ref().map(Vec::as_slice);
            }
            let ExpertWork { expert, rows: chosen } = item.work;
            // A single row is contiguous already, and so is the whole batch.
            let is_scattered = (2..n).contains(&chosen.len());
            if is_scattered && reads_int8(&expert.gate) && reads_int8(&expert.up) {
                // SAFETY: each worker has its own buffer and runs one piece at a time.
                let buffer = unsafe { &mut gathered.part(worker, 1)[0] };
                if buffer.expert != Some(index) {
                    buffer.expert = Some(index);
                    buffer.rows.gather(batch.quantized, chosen);
                }
                item.work.rows = &row_indices[..chosen.len()];
                batch = Batch { x: Floats::EMPTY, quantized: buffer.rows.view() };
            }
            // SAFETY: each piece is a distinct group of an expert, so no other worker accesses these columns.
            unsafe {
                match chosen.len() {
                    ..=CHUNK_ROWS_SMALL => gate_up::<CHUNK_ROWS_SMALL>(isa, item, group, batch),
                    count if count <= CHUNK_ROWS => gate_up::<CHUNK_ROWS>(isa, item, group, batch),
                    _ => gate_up::<CHUNK_ROWS_LARGE>(isa, item, group, batch),
                }
            }
        });
    }

    /// The second region, which multiplies each expert's `hidden` rows by its `down`. Returns the result of [`experts`].
    fn compute_down(&self, pool: &mut Pool, hidden: &[Batch<'_>]) -> Vec<f32> {
        let Self { isa, d, work, pairs, row_indices } = *self;
        let total_rows: usize = work.iter().map(|work| work.rows.len()).sum();
        let mut output = Box::<[f32]>::new_uninit_slice(total_rows * d);
        let mut unassigned = &mut *output;
        let mut parts = Vec::with_capacity(work.len());
        for work in work {
            let (part, later_parts) = unassigned.split_at_mut(work.rows.len() * d);
            // SAFETY: `columns` only writes.
            parts.push(unsafe { Shares::uninit(part) });
            unassigned = later_parts;
        }
        let mut down_terms = vec![Vec::new(); pairs.len()];
        let jobs = pairs.iter().zip(&mut down_terms).enumerate().filter_map(|(index, (pairs, terms))| {
            let ExpertWork { expert, rows: chosen } = work[index];
            let pair = (*pairs)?.down.as_ref()?;
            Some((job(&expert.down, pair, hidden[index], &row_indices[..chosen.len()]), terms))
        });
        let term_pieces = low_rank::pieces(jobs);

        // The pieces are the LoRA terms, followed by each block of each expert.
        let down_blocks = d.div_ceil(BLOCK_ROWS);
        pool.each(term_pieces.len() + work.len() * down_blocks, 1, |_, piece| {
            let Some(piece) = piece.checked_sub(term_pieces.len()) else { return term_pieces[piece].compute(isa) };
            let index = piece / down_blocks;
            let block = piece % down_blocks;
            let down = &work[index].expert.down;
            let rows = &row_indices[..work[index].rows.len()];
            let next = work.get(index + 1).map(|work| &work.expert.down);
            // SAFETY: no two pieces are the same block of the same expert.
            unsafe { columns(isa, (down, down.bias()), next, block, hidden[index], rows, parts[index]) }
        });
        // SAFETY: the pieces have written every column of every row.
        let mut output = unsafe { output.assume_init() }.into_vec();
        // Add the LoRA terms, which are empty for experts that have none.
        let mut first = 0;
        for (work, terms) in work.iter().zip(&down_terms) {
            let adapted = &mut output[first..][..terms.len()];
            pool.rows().update(adapted, d, |row, output| low_rank::add(output, &terms[row * d..]));
            first += work.rows.len() * d;
        }
        output
    }
}

/// For each of `work`, the outputs of gate and up without their biases, padded to whole blocks with unspecified values.
/// They are empty unless the matrix is read in stripes.
fn striped_outputs<'a>(
    pool: &mut Pool,
    isa: Isa,
    batch: Batch<'_>,
    work: &[ExpertWork<'_, Weight>],
    buffer: &'a mut Vec<f32>,
) -> Vec<[&'a [f32]; 2]> {
    // Matmul `2 * index` is the gate of `work[index]`, and the next one is its up.
    let matmul = |index: usize| Some((work.get(index / 2)?.expert.each()[index % 2], work[index / 2].rows));
    let stripes = |(weight, rows): (&Weight, &[u32])| {
        if rows.len() == 1 && striped(weight).is_some() { blocks(weight) } else { 0 }
    };
    let pieces = Numbering::new((0..2 * work.len()).filter_map(matmul).map(stripes));
    buffer.resize(buffer.len().max(pieces.count() * BLOCK_ROWS), 0.0);
    let outputs = Shares::of(buffer);
    pool.each(pieces.count(), 1, |_, piece| {
        let (index, block) = pieces.locate(piece);
        let (weight, rows) = matmul(index).expect("a piece belongs to a matmul");
        let next_index = (index + 1..2 * work.len()).find(|later| !pieces.range(*later).is_empty());
        let next = next_index.and_then(matmul).map(|(weight, _)| weight);
        let output = outputs.skip((piece - block) * BLOCK_ROWS);
        // SAFETY: no two pieces are the same block of the same matrix, and each matrix has its own part of the buffer.
        unsafe { columns(isa, (weight, None), next, block, batch, rows, output) }
    });
    let output = |index: usize| {
        let Range { start, end } = pieces.range(index);
        &buffer[start * BLOCK_ROWS..end * BLOCK_ROWS]
    };
    Vec::from_iter((0..work.len()).map(|index| [output(2 * index), output(2 * index + 1)]))
}

/// The LoRA job of `pair` on `weight`. It reads the same input as `weight`, int8 or f32.
fn job<'a>(weight: &Weight, pair: &'a LowRank, batch: Batch<'a>, rows: &'a [u32]) -> Job<'a> {
    assert_eq!([pair.outputs(), pair.inputs()], [weight.rows(), weight.cols()]);
    let narrow = reads_int8(weight);
    Job {
        pair,
        narrow,
        input: if narrow { Input::Int8(batch.quantized) } else { Input::Floats(batch.x.values()) },
        rows,
    }
}

/// See [`Item::terms`].
type Terms = [Vec<f32>; 2];

/// Computes the gate and up LoRA terms for each of `pairs`, on `pool` if given and otherwise on the caller's thread.
fn gate_up_terms(
    pool: Option<&mut Pool>,
    isa: Isa,
    batch: Batch<'_>,
    work: &[ExpertWork<'_, Weight>],
    pairs: &[Option<&GatedPairs>],
) -> Vec<Terms> {
    let mut terms = vec![[Vec::new(), Vec::new()]; pairs.len()];
    let mut jobs = Vec::new();
    for ((work, pairs), [gate_terms, up_terms]) in work.iter().zip(pairs).zip(&mut terms) {
        let Some(pairs) = *pairs else { continue };
        if let Some(pair) = &pairs.gate {
            jobs.push((job(&work.expert.gate, pair, batch, work.rows), gate_terms));
        }
        if let Some(pair) = &pairs.up {
            jobs.push((job(&work.expert.up, pair, batch, work.rows), up_terms));
        }
    }
    let pieces = low_rank::pieces(jobs.into_iter());
    let groups: Vec<_> = pieces.chunk_by(Piece::shares_a).collect();
    match pool {
        Some(pool) => pool.each(groups.len(), 1, |_, group| Piece::compute_together(groups[group], isa)),
        None => groups.iter().for_each(|group| Piece::compute_together(group, isa)),
    }
    terms
}

/// Computes the hidden columns `32 * group..` of one expert for all of its rows, `HELD` rows at a time.
///
/// # Safety
/// No other thread may access these columns during the call.
unsafe fn gate_up<const HELD: usize>(isa: Isa, item: Item<'_>, group: usize, batch: Batch<'_>) {
    /// Blocks of output rows per group.
    const HALVES: usize = GROUP / BLOCK_ROWS;
    let expert = item.work.expert;
    let width = expert.up.rows();
    // Side 0 is the gate, which an ungated expert lacks, and side 1 is up.
    let first_side = if expert.gate.rows() == 0 { 1 } else { 0 };
    // The last group may have fewer blocks.
    let halves = HALVES.min((width - group * GROUP).div_ceil(BLOCK_ROWS));
    let mut activated = [[[0.0; BLOCK_ROWS]; HALVES]; HELD];
    let mut sums = [Held([[0.0; BLOCK_ROWS]; HELD]); 2];
    for (part, rows) in item.work.rows.chunks(HELD).enumerate() {
        for half in 0..halves {
            let index = group * HALVES + half;
            let [Held(gates), Held(ups)] = &mut sums;
            let gates = &mut gates[..rows.len()];
            let ups = &mut ups[..rows.len()];
            for (side, sums) in [&mut *gates, &mut *ups].into_iter().enumerate().skip(first_side) {
                let weight = expert.each()[side];
                let terms = item.terms[side];
                match item.striped[side].as_chunks().0.get(index) {
                    // A striped matrix has already been multiplied with its single row.
                    Some(outputs) => sums[0] = *outputs,
                    None => block(isa, weight, index, batch, rows, sums),
                }
                if let Some(bias) = weight.bias() {
                    sums.iter_mut().for_each(|sums| low_rank::add(sums, &bias[index * BLOCK_ROWS..]));
                }
                for (sums, terms) in sums.iter_mut().zip(terms.chunks(width).skip(part * HELD)) {
                    low_rank::add(sums, &terms[index * BLOCK_ROWS..]);
                }
            }
            apply_activation(isa, expert.gate.activation(), gates.as_flattened_mut(), ups.as_flattened());
            for (to, from) in activated.iter_mut().zip(gates) {
                to[half] = *from;
            }
        }
        for (row, values) in activated[..rows.len()].iter().enumerate() {
            let row = part * HELD + row;
            let values = values.as_flattened();
            // SAFETY: the caller has exclusive access to these hidden columns.
            unsafe {
                if reads_int8(&expert.down) {
                    item.slots.put(isa, group, row, values.try_into().expect("a whole group"));
                } else {
                    let len = GROUP.min(width - group * GROUP);
                    item.values.part(row * width + group * GROUP, len).copy_from_slice(&values[..len]);
                }
            }
        }
    }
}

/// `gate = activation(gate, up)`, elementwise.
#[inline(always)]
pub(super) fn apply_activation(isa: Isa, activation: Activation, gate: &mut [f32], up: &[f32]) {
    match activation {
        Activation::Silu => primitives::silu_times(isa, gate, up),
        other => activate(isa, other, gate, up),
    }
}

per_isa! {
    /// `gate = activation(gate, up)`, elementwise, for the activations other than SiLU.
    fn activate(isa: Isa, activation: Activation, gate: &mut [f32], up: &[f32]) = activate_body
}

#[inline(always)]
unsafe fn activate_body<V: Lanes, const R: usize, const C: usize>(
    activation: Activation,
    gate: &mut [f32],
    up: &[f32],
) {
    match activation {
        Activation::GeluTanh => {
            for (g, u) in gate.iter_mut().zip(up) {
                *g = math::gelu_tanh(*g) * u;
            }
        }
        Activation::ClampedSwiglu { alpha, limit } => {
            for (gate, u) in gate.iter_mut().zip(up) {
                let (g, u) = clamped(*gate, *u, limit);
                *gate = g * math::sigmoid(alpha * g) * (u + 1.0);
            }
        }
        Activation::ClampedSilu { limit } => {
            for (gate, u) in gate.iter_mut().zip(up) {
                let (g, u) = clamped(*gate, *u, limit);
                *gate = math::silu(g) * u;
            }
        }
        Activation::Relu2 => {
            for (out, u) in gate.iter_mut().zip(up) {
                *out = if *u < 0.0 { 0.0 } else { u * u };
            }
        }
        other => unreachable!("{other:?} is not computed here"),
    }
}

/// Clamps `gate` from above and `up` from both sides. Uses comparisons, because `min` and `max` would drop a NaN.
#[inline(always)]
fn clamped(gate: f32, up: f32, limit: f32) -> (f32, f32) {
    let at_most = |value: f32| if value > limit { limit } else { value };
    (at_most(gate), if up < -limit { -limit } else { at_most(up) })
}
