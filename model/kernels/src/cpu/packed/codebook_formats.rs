//! Reads the IQ1, IQ2 and IQ3 types, whose levels come from codebooks, into [`Cell`]s.
//!
//! Lookups dominate the cost, so a codebook entry is compressed to one 32-bit word with a nibble per column. In a run
//! of eight columns, the low nibbles of the four bytes hold the first four columns and the high nibbles the last four.
//! Signs are merged into the nibbles, and a byte shuffle maps the nibbles to levels.

// The loops index several arrays at once and unroll to registers.
#![allow(clippy::needless_range_loop)]

use coel_weights::packed::{Encoding, codebooks};

use super::{
    formats::{
        Cell, FOUR_BITS, Format, QUADS, SEVEN_BITS, SEVEN_BITS_WHOLE, SIX_BITS, SIX_BITS_WHOLE, Sink, bytes, centered,
        field, formats, pick, translate,
    },
    vector::{Rows, Vector, each},
};
use crate::cpu::activations::NarrowOffsets;

const IQ2_MAGNITUDES: [i8; 3] = [8, 25, NarrowOffsets::LEVEL_MAX];
const IQ3_XXS_MAGNITUDES: [i8; 8] = [4, 12, 20, 28, 36, 44, 52, 62];
const IQ3_S_MAGNITUDES: [i8; 8] = [1, 3, 5, 7, 9, 11, 13, 15];

static IQ1: [u32; 2048] = compress(&codebooks::IQ1, &[-1, 0, 1], 4);
static IQ2_XXS: [u32; 256] = compress(&codebooks::IQ2_XXS, &IQ2_MAGNITUDES, 1);
static IQ2_XS: [u32; 512] = compress(&codebooks::IQ2_XS, &IQ2_MAGNITUDES, 1);
static IQ2_S: [u32; 1024] = compress(&codebooks::IQ2_S, &IQ2_MAGNITUDES, 1);
static IQ3_XXS: [u32; 256] = compress(&codebooks::IQ3_XXS, &IQ3_XXS_MAGNITUDES, 1);
static IQ3_S: [u32; 512] = compress(&codebooks::IQ3_S, &IQ3_S_MAGNITUDES, 1);

/// Maps a nibble to its level plus 32. The nibble's lowest bit is set if the entry's delta is negative.
const IQ1_M_LEVELS: [u8; 16] = [25, 23, 0, 0, 33, 31, 0, 0, 41, 39, 0, 0, 0, 0, 0, 0];
const IQ2_LEVELS: [u8; 16] = signed_levels(&IQ2_MAGNITUDES, 64, 1);
// IQ3 levels are halved and their scales doubled, so that twice as many products fit in a 16-bit sum.
const IQ3_XXS_LEVELS: [u8; 16] = signed_levels(&IQ3_XXS_MAGNITUDES, 64, 2);
const IQ3_S_LEVELS: [u8; 16] = signed_levels(&IQ3_S_MAGNITUDES, 15, 2);

/// Evaluates `$body`, two vectors of 16-bit indices, for each of `0..$count`. A block's indices are all computed before
/// its lookups, which would otherwise wait behind the previous group's arithmetic.
macro_rules! indices {
    ($name:ident in $count:literal => $body:expr) => {{
        let mut all = [[V::splat(0); 2]; $count];
        for $name in 0..$count {
            all[$name] = $body;
        }
        all
    }};
}

formats! {
    Iq1S, IQ1_S, FOUR_BITS, |block, put| {
        let unit = unit::<V>(block, 0.25);
        let low = V::eight_words(block.at(2));
        // Sixteen bits per group: the three high bits of four indices, a three-bit scale code, and the delta's sign.
        let extra = V::words(block.at(34));
        let indices = indices!(group in 8 => {
            let extra = extra[group / 2].shr(16 * (group as u32 % 2));
            let high = extra.and(V::splat(63)).or(extra.shl(10));
            join(&IQ1, low[group], [high.shl(8), high.shl(5)])
        });
        for group in 0..8 {
            let runs = look_up(&IQ1, &indices[group]);
            let extra = extra[group / 2].shr(16 * (group as u32 % 2));
            // Each nibble gains 1 unless the delta is negative, and so becomes (level + 9) / 2.
            let increment = extra.shl(16).shr_signed(31).and(bytes(0x11)).xor(bytes(0x11));
            put!(centered(quads(each!(run in 0 1 2 3 => runs[run].or(increment))), scale(unit, extra, 12, 7), 4.5));
        }
    }

    Iq1M, IQ1_M, SIX_BITS, |block, put| {
        let low = V::eight_words(block);
        // A nibble per index: its three high bits, and the sign of its delta.
        let extra = V::words(block.at(32));
        let [.., early, late] = V::words(block.at(40));
        // The f16 scale is in the top nibbles of four 16-bit words.
        let nibbles = early.shr(12).and(V::splat(0xF_000F)).or(late.shr(4).and(V::splat(0xF00_0F00)));
        let unit = nibbles.or(nibbles.shr(12)).widen_f16().times(V::splat(0.125f32.to_bits()));
        let codes = [early, early.shr(16), late, late.shr(16)];
        let indices = indices!(group in 8 => {
            let high = pick(extra[group / 2].shr(16 * (group as u32 % 2)), [0, 0, 1, 1]);
            join(&IQ1, low[group], [high, high.shr(4)])
        });
        for group in 0..8 {
            let runs = look_up(&IQ1, &indices[group]);
            let extra = extra[group / 2].shr(16 * (group as u32 % 2));
            let runs = each!(run in 0 1 2 3 => runs[run].or(extra.shl(28 - 4 * run as u32).shr_signed(31).and(bytes(0x11))));
            let codes = codes[group / 2].shr(6 * (group as u32 % 2));
            put!(Cell::new(levels(runs, IQ1_M_LEVELS), [scale(unit, codes, 0, 7), scale(unit, codes, 3, 7)]));
        }
    }

    Iq2Xxs, IQ2_XXS, SEVEN_BITS_WHOLE, |block, put| {
        let unit = unit::<V>(block, 0.125);
        let words = [V::eight_words(block.at(2)), V::eight_words(block.at(34))];
        for [indices, signs_and_scale] in words.as_flattened().as_chunks().0 {
            let runs = each!(run in 0 1 2 3 => indices.gather::<u8>(run, &IQ2_XXS));
            let runs = with_signs(runs, with_parity(spread_sevens(*signs_and_scale)));
            put!(Cell::new(levels(runs, IQ2_LEVELS), [scale(unit, *signs_and_scale, 28, 15); 2]));
        }
    }

    Iq2Xs, IQ2_XS, SEVEN_BITS, |block, put| {
        let unit = unit::<V>(block, 0.125);
        let words = [V::eight_words(block.at(2)), V::eight_words(block.at(34))];
        let words = words.as_flattened().as_chunks::<2>().0;
        let tail = V::words(block.at(58));
        let indices = indices!(group in 8 => each!(half in 0 1 => words[group][half].and(V::splat(0x1FF_01FF))));
        for (group, [early, late]) in words.iter().enumerate() {
            let runs = each!(run in 0 1 2 3 => indices[group][run / 2].gather::<u16>(run % 2, &IQ2_XS));
            let signs = pick(*early, [1, 3, -1, -1]).or(pick(*late, [-1, -1, 1, 3])).shr(1).and(bytes(127));
            let codes = tail[2 + group / 4].shr(8 * (group as u32 % 4));
            let scales = [scale(unit, codes, 0, 15), scale(unit, codes, 4, 15)];
            put!(Cell::new(levels(with_signs(runs, with_parity(signs)), IQ2_LEVELS), scales));
        }
    }

    Iq2S, IQ2_S, SEVEN_BITS, |block, put| {
        let unit = unit::<V>(block, 0.125);
        let low = V::eight_words(block.at(2));
        let signs = V::eight_words(block.at(34));
        let tail = V::words(block.at(66));
        let indices = indices!(group in 8 => {
            let high = tail[group / 4].shr(8 * (group as u32 % 4));
            let high = pick(high, [-1, 0, -1, -1]).or(high.shl(20));
            join(&IQ2_S, low[group], [high, high.shr(2)])
        });
        for group in 0..8 {
            let runs = with_signs(look_up(&IQ2_S, &indices[group]), signs[group]);
            let codes = tail[2 + group / 4].shr(8 * (group as u32 % 4));
            put!(Cell::new(levels(runs, IQ2_LEVELS), [scale(unit, codes, 0, 15), scale(unit, codes, 4, 15)]));
        }
    }

    Iq3Xxs, IQ3_XXS, SIX_BITS_WHOLE, |block, put| {
        let unit = unit::<V>(block, 0.5);
        let words = [V::eight_words(block.at(2)), V::eight_words(block.at(34))];
        for (indices, signs_and_scale) in words.as_flattened().as_chunks::<2>().0.iter().zip(&V::eight_words(block.at(66))) {
            let quads = each!(half in 0 1 => each!(quad in 0 1 2 3 => indices[half].gather_nibbles(quad, &IQ3_XXS)));
            let runs = with_signs(runs(quads), with_parity(spread_sevens(*signs_and_scale)));
            put!(Cell::new(levels(runs, IQ3_XXS_LEVELS), [scale(unit, *signs_and_scale, 28, 15); 2]));
        }
    }

    Iq3S, IQ3_S, FOUR_BITS, |block, put| {
        let unit = unit::<V>(block, 2.0);
        let words = [V::eight_words(block.at(2)), V::eight_words(block.at(34))];
        let high = V::words(block.at(66));
        let signs = V::eight_words(block.at(74));
        let codes = V::words(block.at(94))[3];
        let indices = indices!(half in 16 => {
            let high = high[half / 8].shr(4 * (half as u32 % 8));
            let high = pick(high, [-1, 0, -1, -1]).or(high.shl(22));
            join(&IQ3_S, words.as_flattened()[half], [high, high.shr(1)])
        });
        for group in 0..8 {
            let quads = each!(half in 0 1 => look_up(&IQ3_S, &indices[2 * group + half]));
            let levels = levels(with_signs(runs(quads), signs[group]), IQ3_S_LEVELS);
            put!(centered(levels, scale(unit, codes.shr(4 * group as u32), 0, 15), 7.5));
        }
    }
}

/// Packs each codebook entry into one word. A column's nibble is `step` times the index of its level in `levels`.
const fn compress<const COLS: usize, const LEN: usize>(
    entries: &[[i8; COLS]; LEN],
    levels: &[i8],
    step: u32,
) -> [u32; LEN] {
    let mut words = [0; LEN];
    let mut at = 0;
    while at < LEN * COLS {
        let entry = at / COLS;
        let col = at % COLS;
        let mut position = 0;
        while levels[position] != entries[entry][col] {
            position += 1;
        }
        words[entry] |= (step * position as u32) << (col % 4 * 8 + col / 4 * 4);
        at += 1;
    }
    words
}

/// Builds the table that maps a nibble to `(zero + level) / divisor`. The nibble's top bit is the sign, and its other
/// bits index `magnitudes`.
const fn signed_levels(magnitudes: &[i8], zero: i8, divisor: u8) -> [u8; 16] {
    let mut table = [0; 16];
    let mut at = 0;
    while at < magnitudes.len() {
        table[at] = (zero + magnitudes[at]) as u8 / divisor;
        table[at + 8] = (zero - magnitudes[at]) as u8 / divisor;
        at += 1;
    }
    table
}

/// `factor` times the f16 that starts the block.
#[inline(always)]
unsafe fn unit<V: Vector>(block: Rows, factor: f32) -> V {
    // SAFETY: guaranteed by the caller.
    unsafe { V::words(block)[0].widen_f16().times(V::splat(factor.to_bits())) }
}

/// `unit * (2 * code + 1)`, where the code is `word >> shift & mask`.
#[inline(always)]
unsafe fn scale<V: Vector>(unit: V, word: V, shift: u32, mask: u32) -> V {
    // SAFETY: the caller enables the instruction set.
    unsafe { unit.times(word.shr(shift).and(V::splat(mask)).shl(1).or(V::splat(1)).float()) }
}

/// Builds four 16-bit table indices per lane: 0 and 2 in one vector, 1 and 3 in the other. `low` has their low bytes,
/// and `high` has the other bits, already in position. `_table` supplies only its length, to mask the indices.
#[inline(always)]
unsafe fn join<V: Vector, const LEN: usize>(_table: &[u32; LEN], low: V, high: [V; 2]) -> [V; 2] {
    const { assert!(LEN.is_power_of_two() && LEN >= 256) };
    // SAFETY: the caller enables the instruction set.
    unsafe {
        let low = [low.and(V::splat(0xFF_00FF)), pick(low, [1, -1, 3, -1])];
        let mask = (LEN as u32 - 256) * 0x1_0001;
        each!(odd in 0 1 => low[odd].or(high[odd].and(V::splat(mask))))
    }
}

/// Looks up the entries at `indices`, which must come from [`join`] with the same table.
#[inline(always)]
unsafe fn look_up<V: Vector>(table: &[u32], indices: &[V; 2]) -> [V; 4] {
    // SAFETY: the caller enables the instruction set, and `join` keeps the indices within the table.
    unsafe { each!(entry in 0 1 2 3 => indices[entry % 2].gather::<u16>(entry / 2, table)) }
}

/// Moves four fields of seven bits into a byte each.
#[inline(always)]
unsafe fn spread_sevens<V: Vector>(word: V) -> V {
    // SAFETY: the caller enables the instruction set.
    unsafe {
        let pairs = word.and(V::splat(0x3FFF)).or(word.shl(2).and(V::splat(0x3FFF_0000)));
        // Adding the upper field of each pair to itself moves it up one bit, to the start of its byte.
        pairs.add(pairs.and(V::splat(0x3F80_3F80)))
    }
}

/// Sets the top bit of each byte whose low seven bits have odd parity.
#[inline(always)]
unsafe fn with_parity<V: Vector>(signs: V) -> V {
    const ODD: [u8; 16] = [0, 128, 128, 0, 128, 0, 0, 128, 128, 0, 0, 128, 0, 128, 128, 0];
    // SAFETY: the caller enables the instruction set.
    unsafe { signs.or(V::repeat(ODD).shuffle(signs.xor(signs.shr(4)).and(bytes(15)))) }
}

/// Sets the top bit of each negative column's nibble. `signs` has a bit for each column.
#[inline(always)]
unsafe fn with_signs<V: Vector>(runs: [V; 4], signs: V) -> [V; 4] {
    // SAFETY: the caller enables the instruction set.
    unsafe {
        each!(run in 0 1 2 3 => {
            // Each nibble keeps its own column's sign bit, and the addition carries that bit to the top of the nibble.
            let own = pick(signs, [run as i8; 4]).and(V::splat(0x8844_2211));
            runs[run].or(own.add(V::splat(0x0044_6677)).and(bytes(0x88)))
        })
    }
}

/// Joins pairs of four-column codebook entries into runs of eight columns.
#[inline(always)]
unsafe fn runs<V: Vector>([[a, b, c, d], [e, f, g, h]]: [[V; 4]; 2]) -> [V; 4] {
    // SAFETY: the caller enables the instruction set.
    unsafe { [a.or(b.shl(4)), c.or(d.shl(4)), e.or(f.shl(4)), g.or(h.shl(4))] }
}

/// Separates the nibbles of four runs of eight columns into a byte per column.
#[inline(always)]
unsafe fn quads<V: Vector>(runs: [V; 4]) -> [V; QUADS] {
    // SAFETY: the caller enables the instruction set.
    let [a, c, e, g] = unsafe { field(runs, 0, 15) };
    // SAFETY: as above.
    let [b, d, f, h] = unsafe { field(runs, 4, 15) };
    [a, b, c, d, e, f, g, h]
}

/// Looks up each nibble of the [`quads`] in `table`.
#[inline(always)]
unsafe fn levels<V: Vector>(runs: [V; 4], table: [u8; 16]) -> [V; QUADS] {
    // SAFETY: the caller enables the instruction set.
    unsafe { translate(quads(runs), table) }
}
