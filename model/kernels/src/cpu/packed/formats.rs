//! Reads ggml's blocks into [`Cell`]s, several rows at once.
//!
//! [`Vector::words`] puts each row in its own lane. After that, levels and scales are unpacked with lane-wise shifts
//! and masks, and a dot product needs no horizontal sum. `coel_weights::packed` defines the layouts in scalar code.

// The loops index several arrays at once and unroll to registers.
#![allow(clippy::needless_range_loop)]

use std::mem::MaybeUninit;

use coel_weights::packed::{Encoding, FP4_LEVELS, IQ4_LEVELS};

use super::vector::{Rows, Vector, each};

/// Quads (four adjacent columns) per group.
pub(super) const QUADS: usize = 8;

// The values of `Format::BITS`. Each names a kind of cell, and selects its arithmetic.

/// Q2_K: levels of at most 12, with an integer scale and minimum for each half of a group.
pub(super) const TWO_BITS: u8 = 2;
/// Levels below 16. The width of the levels decides how many products fit in a 16-bit sum.
pub(super) const FOUR_BITS: u8 = 4;
/// Levels below 32.
pub(super) const FIVE_BITS: u8 = 5;
/// Signed 6-bit levels with a bias of 32, and a scale for each half of a group.
pub(super) const SIX_BITS: u8 = 6;
/// Like [`SIX_BITS`], for the IQ2 levels, which have a bias of 64.
pub(super) const SEVEN_BITS: u8 = 7;
pub(super) const EIGHT_BITS: u8 = 8;
/// Flag on [`SIX_BITS`] or [`SEVEN_BITS`]: both halves of a group have the same scale.
pub(super) const WHOLE: u8 = 16;
pub(super) const SIX_BITS_WHOLE: u8 = SIX_BITS | WHOLE;
pub(super) const SEVEN_BITS_WHOLE: u8 = SEVEN_BITS | WHOLE;

/// One group of 32 columns of several rows.
#[derive(Clone, Copy)]
pub(super) struct Cell<V: Copy> {
    /// Unsigned bytes, four columns in each lane.
    pub(super) levels: [V; QUADS],
    /// The scale and the offset. At [`SIX_BITS`] and [`SEVEN_BITS`], the scale of each half. At [`TWO_BITS`], the
    /// super-block scales that multiply `codes`.
    pub(super) constants: [V; 2],
    /// Only at [`TWO_BITS`], as 16-bit pairs: the first half's scale twice, the second's twice, and the two minimums.
    pub(super) codes: MaybeUninit<[V; 3]>,
}

impl<V: Copy> Cell<V> {
    #[inline(always)]
    pub(super) fn new(levels: [V; QUADS], constants: [V; 2]) -> Self {
        Self { levels, constants, codes: MaybeUninit::uninit() }
    }
}

/// Receives the cells of a block in column order.
pub(super) trait Sink<V: Copy> {
    /// # Safety
    /// As [`Vector`].
    unsafe fn put<const BITS: u8>(&mut self, cell: Cell<V>);
}

/// A block type.
pub(super) trait Format {
    const ENCODING: Encoding;
    /// The level width that [`Self::read`] passes to [`Sink::put`].
    const BITS: u8;

    /// Reads one block of each row.
    ///
    /// # Safety
    /// As [`Vector`]. A whole block is readable in each of `V::LANES` rows.
    unsafe fn read<V: Vector>(block: Rows, sink: &mut impl Sink<V>);
}

/// Defines a [`Format`] for each entry `Name, ENCODING, BITS, |block, put| { .. }`. The body reads `block`, and calls
/// `put!(cell)` for each of its groups in order.
macro_rules! formats {
    ($($name:ident, $encoding:ident, $bits:ident, |$block:ident, $put:ident| $body:block)*) => {$(
        pub(super) struct $name;

        impl Format for $name {
            const ENCODING: Encoding = Encoding::$encoding;
            const BITS: u8 = $bits;

            #[inline(always)]
            unsafe fn read<V: Vector>($block: Rows, sink: &mut impl Sink<V>) {
                macro_rules! $put {
                    ($cell:expr) => {
                        sink.put::<$bits>($cell)
                    };
                }
                // SAFETY: the caller enables the instruction set, and every read ends within the block.
                unsafe { $body }
            }
        }
    )*};
}

pub(super) use formats;

formats! {
    Q40, Q4_0, FOUR_BITS, |block, put| {
        put!(centered(nibbles(block.at(2)), V::words(block)[0].widen_f16(), 8.0))
    }

    Q41, Q4_1, FOUR_BITS, |block, put| {
        let units = V::words(block)[0];
        put!(Cell::new(nibbles(block.at(4)), [units.widen_f16(), units.shr(16).widen_f16()]))
    }

    Q50, Q5_0, FIVE_BITS, |block, put| {
        let head = V::words(block);
        put!(centered(five_bits(block, head, 2), head[0].widen_f16(), 16.0))
    }

    Q51, Q5_1, FIVE_BITS, |block, put| {
        let head = V::words(block);
        put!(Cell::new(five_bits(block, head, 4), [head[0].widen_f16(), head[0].shr(16).widen_f16()]))
    }

    Q80, Q8_0, EIGHT_BITS, |block, put| {
        let mut levels = V::eight_words(block.at(2));
        for level in &mut levels {
            *level = level.xor(bytes(128));
        }
        put!(centered(levels, V::words(block)[0].widen_f16(), 128.0))
    }

    Iq4Nl, IQ4_NL, EIGHT_BITS, |block, put| {
        put!(centered(translate(nibbles(block.at(2)), IQ4_UNSIGNED), V::words(block)[0].widen_f16(), 128.0))
    }

    Mxfp4, MXFP4, FIVE_BITS, |block, put| {
        let scale = fp4_scale(V::words(block)[0]);
        put!(centered(translate(nibbles(block.at(1)), FP4_UNSIGNED), scale, 12.0))
    }

    Iq4Xs, IQ4_XS, EIGHT_BITS, |block, put| {
        let [first, mut low, ..] = V::words(block);
        let unit = first.widen_f16();
        // A group's scale code has four bits in `low` and two in `high`, and a bias of 32.
        // `high` is the upper half of `first`, moved so that a group's two bits are at bits 4 and 5.
        let mut high = first.shr(12);
        for group in 0..8 {
            let code = low.and(V::splat(15)).or(high.and(V::splat(0x30))).add(V::splat(-32i32 as u32));
            low = low.shr(4);
            high = high.shr(2);
            put!(centered(translate(nibbles(block.at(8 + 16 * group)), IQ4_UNSIGNED), unit.times(code.float()), 128.0));
        }
    }

    Q2K, Q2_K, TWO_BITS, |block, put| {
        let units = V::words(block.at(68))[3];
        let codes = V::words(block);
        let unit = units.widen_f16();
        let offset = units.shr(16).widen_f16().xor(V::splat(1 << 31));
        // Odd groups skip a shift: their levels stay multiplied by four, and their scale is divided by four.
        let unit_by_parity = [unit, unit.times(V::splat(0.25f32.to_bits()))];
        for half in 0..2 {
            let words = V::eight_words(block.at(16 + 32 * half));
            each!(group in 0 1 2 3 => {
                let codes = codes[2 * half + group / 2];
                // The first of the group's two bytes in `codes`.
                let at = group as i8 % 2 * 2;
                let scales = codes.and(bytes(15));
                let minimums = codes.shr(4).and(bytes(15));
                let first = pick(scales, [at, -1, at, -1]);
                let second = pick(scales, [at + 1, -1, at + 1, -1]);
                put!(Cell {
                    levels: field(words, group as i32 / 2 * 4, 3 << at),
                    constants: [unit_by_parity[group % 2], offset],
                    codes: MaybeUninit::new([first, second, pick(minimums, [at, -1, at + 1, -1])]),
                })
            });
        }
    }

    Q3K, Q3_K, SIX_BITS, |block, put| {
        let (unit, codes) = half_scales::<V, Self>(block);
        let mut high = V::eight_words(block);
        for half in 0..2 {
            let low = V::eight_words(block.at(32 + 32 * half));
            each!(group in 0 1 2 3 => {
                let codes = codes[2 * half + group / 2].shr(16 * (group as u32 % 2));
                put!(six_bits(field(low, 2 * group as i32 - 3, 0x18), field(high, group as i32 - 5, 0x20), unit, codes));
            });
            high = field(high, 4, 15);
        }
    }

    Q4K, Q4_K, FOUR_BITS, |block, put| {
        let mut scales = KScales::<V>::read(block);
        for pair in 0..4 {
            let both = V::eight_words(block.at(16 + 32 * pair));
            put!(Cell::new(field(both, 0, 15), scales.next()));
            put!(Cell::new(field(both, 4, 15), scales.next()));
            scales.end_pair(pair);
        }
    }

    Q5K, Q5_K, FIVE_BITS, |block, put| {
        let mut scales = KScales::<V>::read(block);
        let mut high = V::eight_words(block.at(16));
        for pair in 0..4 {
            let both = V::eight_words(block.at(48 + 32 * pair));
            put!(Cell::new(join(field(both, 0, 15), field(high, -4, 16)), scales.next()));
            put!(Cell::new(join(field(both, 4, 15), field(high, -3, 16)), scales.next()));
            scales.end_pair(pair);
            for high in &mut high {
                *high = high.shr(2);
            }
        }
    }

    Q6K, Q6_K, SIX_BITS, |block, put| {
        let (unit, codes) = half_scales::<V, Self>(block);
        for half in 0..2 {
            let high = V::eight_words(block.at(128 + 32 * half));
            let first = V::eight_words(block.at(64 * half));
            let early = codes[2 * half];
            let late = codes[2 * half + 1];
            put!(six_bits(field(first, 0, 15), field(high, -4, 0x30), unit, early));
            let second = V::eight_words(block.at(64 * half + 32));
            put!(six_bits(field(second, 0, 15), field(high, -2, 0x30), unit, early.shr(16)));
            put!(six_bits(field(first, 4, 15), field(high, 0, 0x30), unit, late));
            put!(six_bits(field(second, 4, 15), field(high, 2, 0x30), unit, late.shr(16)));
        }
    }
}

const IQ4_UNSIGNED: [u8; 16] = unsigned(IQ4_LEVELS, 128);
pub(super) const FP4_UNSIGNED: [u8; 16] = unsigned(FP4_LEVELS, 12);

/// `levels` with a bias of `zero`.
pub(super) const fn unsigned(levels: [i8; 16], zero: u8) -> [u8; 16] {
    let mut table = [0; 16];
    let mut at = 0;
    while at < 16 {
        table[at] = zero.wrapping_add_signed(levels[at]);
        at += 1;
    }
    table
}

/// MXFP4's scale, 2^(code - 128), for the code in the low byte of each lane.
#[inline(always)]
pub(super) unsafe fn fp4_scale<V: Vector>(word: V) -> V {
    // SAFETY: the caller enables the instruction set.
    unsafe {
        // Codes 0 and 1 give subnormal scales. The second operand of `max` computes their bits.
        let code = word.and(V::splat(255));
        code.add(V::splat(u32::MAX)).shl(23).max(code.add(V::splat(1)).shl(21))
    }
}

/// The super-block scale and the sixteen signed scale codes of Q3_K or Q6_K. Q3_K's levels are multiplied by eight to
/// get the same bias of 32 as Q6_K's, so its scale is divided by eight.
#[inline(always)]
pub(super) unsafe fn half_scales<V: Vector, F: Format>(block: Rows) -> (V, [V; 4]) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        if const { matches!(F::ENCODING, Encoding::Q6_K) } {
            return (V::words(block.at(194))[3].shr(16).widen_f16(), V::words(block.at(192)));
        }
        let unit = V::words(block.at(94))[3].shr(16).widen_f16();
        let [_, first, second, top] = V::words(block.at(92));
        let mut codes = [first, second, first.shr(4), second.shr(4)];
        for (codes, shift) in codes.iter_mut().zip([0, 2, 4, 6]) {
            // Six bits minus 32, as signed bytes. Adding 96 and flipping the top bit subtracts 32 without a borrow.
            *codes = codes.and(bytes(15)).or(top.shr(shift).shl(4).and(bytes(0x30))).add(bytes(96)).xor(bytes(128));
        }
        (unit.times(V::splat(0.125f32.to_bits())), codes)
    }
}

/// The 6-bit scales and minimums of Q4_K and Q5_K.
pub(super) struct KScales<V> {
    /// The factors that turn codes into a scale and an offset.
    units: [V; 2],
    /// The scale and minimum codes of up to four groups. The next group's code is in the low byte.
    codes: [V; 2],
    /// The codes of the last four groups.
    later: [V; 2],
}

impl<V: Vector> KScales<V> {
    #[inline(always)]
    pub(super) unsafe fn read(block: Rows) -> Self {
        // SAFETY: guaranteed by the caller.
        unsafe {
            let [units, scales, minimums, later_nibbles] = V::words(block);
            Self {
                units: [units.widen_f16(), units.shr(16).widen_f16().xor(V::splat(1 << 31))],
                codes: [scales.and(bytes(63)), minimums.and(bytes(63))],
                later: [
                    later_nibbles.and(bytes(15)).or(scales.shr(2).and(bytes(0x30))),
                    later_nibbles.shr(4).and(bytes(15)).or(minimums.shr(2).and(bytes(0x30))),
                ],
            }
        }
    }

    /// The scale and the offset of the next group.
    #[inline(always)]
    pub(super) unsafe fn next(&mut self) -> [V; 2] {
        let mut constants = self.units;
        for (constant, codes) in constants.iter_mut().zip(&mut self.codes) {
            // SAFETY: the caller enables the instruction set.
            unsafe {
                *constant = constant.times(codes.and(V::splat(255)).float());
                *codes = codes.shr(8);
            }
        }
        constants
    }

    /// Must be called after each pair of groups. After the second pair, it switches to the last four groups.
    #[inline(always)]
    pub(super) fn end_pair(&mut self, pair: usize) {
        if pair == 1 {
            self.codes = self.later;
        }
    }
}

/// The cell of a type whose value is `scale * (level - zero)`.
#[inline(always)]
pub(super) unsafe fn centered<V: Vector>(levels: [V; QUADS], scale: V, zero: f32) -> Cell<V> {
    // SAFETY: the caller enables the instruction set.
    Cell::new(levels, [scale, unsafe { scale.times(V::splat((-zero).to_bits())) }])
}

/// A cell of [`SIX_BITS`], whose two signed scale codes are the low bytes of `codes`.
#[inline(always)]
unsafe fn six_bits<V: Vector>(low: [V; QUADS], high: [V; QUADS], unit: V, codes: V) -> Cell<V> {
    // SAFETY: the caller enables the instruction set.
    unsafe {
        let first = codes.shl(24).shr_signed(24);
        let second = codes.shl(16).shr_signed(24);
        Cell::new(join(low, high), [unit.times(first.float()), unit.times(second.float())])
    }
}

/// `byte` in every byte.
#[inline(always)]
pub(super) unsafe fn bytes<V: Vector>(byte: u8) -> V {
    // SAFETY: the caller enables the instruction set.
    unsafe { V::splat(u32::from_ne_bytes([byte; 4])) }
}

/// Each byte shifted right by `shift` (left if negative), then masked.
#[inline(always)]
pub(super) unsafe fn field<V: Vector, const N: usize>(mut words: [V; N], shift: i32, mask: u8) -> [V; N] {
    for word in &mut words {
        // SAFETY: the caller enables the instruction set.
        unsafe { *word = if shift < 0 { word.shl(-shift as u32) } else { word.shr(shift as u32) }.and(bytes(mask)) };
    }
    words
}

/// Combines the low and the high bits of levels, which are already in position.
#[inline(always)]
unsafe fn join<V: Vector>(mut low: [V; QUADS], high: [V; QUADS]) -> [V; QUADS] {
    for quad in 0..QUADS {
        // SAFETY: the caller enables the instruction set.
        low[quad] = unsafe { low[quad].or(high[quad]) };
    }
    low
}

/// Unpacks 16 bytes of each row: the low nibbles are columns 0..16, and the high nibbles columns 16..32.
#[inline(always)]
unsafe fn nibbles<V: Vector>(rows: Rows) -> [V; QUADS] {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let words = V::words(rows);
        let [a, b, c, d] = field(words, 0, 15);
        let [e, f, g, h] = field(words, 4, 15);
        [a, b, c, d, e, f, g, h]
    }
}

/// Replaces each level, which is below 16, with its entry of `table`.
#[inline(always)]
pub(super) unsafe fn translate<V: Vector, const N: usize>(mut levels: [V; N], table: [u8; 16]) -> [V; N] {
    for level in &mut levels {
        // SAFETY: the caller enables the instruction set.
        *level = unsafe { V::repeat(table).shuffle(*level) };
    }
    levels
}

/// The levels of Q5_0 and Q5_1, whose fifth bits start at byte `at` of the block, before the nibbles.
#[inline(always)]
unsafe fn five_bits<V: Vector>(block: Rows, head: [V; 4], at: usize) -> [V; QUADS] {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let mut levels = nibbles::<V>(block.at(at + 4));
        for quad in 0..QUADS {
            // Move the quad's four bits to the top of a byte, copy that byte to the whole lane, and keep one bit in
            // each copy. The minimum turns any set bit into 16.
            let byte = at + quad / 2;
            let copies = pick(head[byte / 4].shl(if quad % 2 == 0 { 4 } else { 0 }), [byte as i8 % 4; 4]);
            levels[quad] = levels[quad].or(copies.and(V::splat(0x8040_2010)).min_bytes(bytes(16)));
        }
        levels
    }
}

/// Byte `j` of each lane becomes byte `from[j]` of that lane, or zero for -1.
#[inline(always)]
pub(super) unsafe fn pick<V: Vector>(word: V, from: [i8; 4]) -> V {
    let from = u32::from_le_bytes([from[0] as u8, from[1] as u8, from[2] as u8, from[3] as u8]);
    // SAFETY: the caller enables the instruction set.
    unsafe { word.shuffle(V::repeat([0, 0, 0, 0, 4, 4, 4, 4, 8, 8, 8, 8, 12, 12, 12, 12]).or(V::splat(from))) }
}
