//! Reads ggml's blocks into [`Cell`]s, several rows at once.
//!
//! [`Vector::words`] puts each row in its own lane. After that, levels and scales are unpacked with lane-wise shifts
//! and masks, and a dot product needs no horizontal sum. `coel_weights::packed` states the layouts in scalar code.

// The loops index several arrays at once and unroll to registers.
#![allow(clippy::needless_range_loop)]

use coel_weights::packed::{Encoding, FP4_LEVELS, IQ4_LEVELS};

use super::vector::{Rows, Vector};

/// Runs of four columns in a group.
pub(super) const QUADS: usize = 8;

/// Levels below 16. The width of the levels decides how many products fit in a 16-bit sum.
pub(super) const FOUR_BITS: u8 = 4;
/// Levels below 32.
pub(super) const FIVE_BITS: u8 = 5;
/// Q6_K and Q3_K: levels below 64, with a scale for each half of a group.
pub(super) const SIX_BITS: u8 = 6;
pub(super) const EIGHT_BITS: u8 = 8;

/// One group of 32 columns of several rows.
#[derive(Clone, Copy)]
pub(super) struct Cell<V> {
    /// Unsigned bytes, four columns in each lane.
    pub(super) levels: [V; QUADS],
    /// The scale and the offset; at [`SIX_BITS`], the two scales.
    pub(super) constants: [V; 2],
}

/// Takes the cells of a block in ascending order.
pub(super) trait Sink<V> {
    /// # Safety
    /// As [`Vector`].
    unsafe fn put<const BITS: u8>(&mut self, cell: Cell<V>);
}

/// A block type.
pub(super) trait Format {
    const ENCODING: Encoding;
    /// What [`Self::read`] passes to [`Sink::put`].
    const BITS: u8;

    /// Reads one block of each row.
    ///
    /// # Safety
    /// As [`Vector`]. A whole block is readable in each of `V::LANES` rows.
    unsafe fn read<V: Vector>(block: Rows, sink: &mut impl Sink<V>);
}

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

formats! {
    Q40, Q4_0, FOUR_BITS, |block, put| {
        put!(centered(nibbles(block.at(2)), V::words(block)[0].widen_f16(), 8.0))
    }

    Q50, Q5_0, FIVE_BITS, |block, put| {
        let [first, second, ..] = V::words(block);
        let mut levels = nibbles::<V>(block.at(6));
        for quad in 0..QUADS {
            // The fifth bits are bytes 2 to 5. Move the quad's four to the top of a byte, copy that byte to the whole
            // lane, and keep one bit in each copy.
            let (word, byte) = if quad < 4 { (first, 2 + quad / 2) } else { (second, quad / 2 - 2) };
            let indices = V::repeat([0, 0, 0, 0, 4, 4, 4, 4, 8, 8, 8, 8, 12, 12, 12, 12]).or(bytes(byte as u8));
            let copies = word.shl(if quad % 2 == 0 { 4 } else { 0 }).shuffle(indices);
            levels[quad] = levels[quad].or(copies.and(V::splat(0x8040_2010)).min_bytes(bytes(16)));
        }
        put!(centered(levels, first.widen_f16(), 16.0))
    }

    Q80, Q8_0, EIGHT_BITS, |block, put| {
        let mut levels = V::eight_words(block.at(2));
        for level in &mut levels {
            *level = level.xor(bytes(128));
        }
        put!(centered(levels, V::words(block)[0].widen_f16(), 128.0))
    }

    Iq4Nl, IQ4_NL, EIGHT_BITS, |block, put| {
        put!(centered(look_up(block.at(2), IQ4_UNSIGNED), V::words(block)[0].widen_f16(), 128.0))
    }

    Mxfp4, MXFP4, FIVE_BITS, |block, put| {
        // 2^(code - 128). Codes 0 and 1 give subnormals, whose bits are the second operand of `max`.
        let code = V::words(block)[0].and(V::splat(255));
        let scale = code.add(V::splat(u32::MAX)).shl(23).max(code.add(V::splat(1)).shl(21));
        put!(centered(look_up(block.at(1), FP4_UNSIGNED), scale, 12.0))
    }

    Iq4Xs, IQ4_XS, EIGHT_BITS, |block, put| {
        let [first, mut low, ..] = V::words(block);
        let (unit, mut high) = (first.widen_f16(), first.shr(12));
        for group in 0..8 {
            let code = low.and(V::splat(15)).or(high.and(V::splat(0x30))).add(V::splat(-32i32 as u32));
            (low, high) = (low.shr(4), high.shr(2));
            put!(centered(look_up(block.at(8 + 16 * group), IQ4_UNSIGNED), unit.times(code.float()), 128.0));
        }
    }

    Q3K, Q3_K, SIX_BITS, |block, put| {
        let (unit, [_, first, second, top]) = (V::words(block.at(94))[3].shr(16).widen_f16(), V::words(block.at(92)));
        let mut codes = [first, second, first.shr(4), second.shr(4)];
        for (codes, shift) in codes.iter_mut().zip([0, 2, 4, 6]) {
            // Six bits less 32, as signed bytes.
            *codes = codes.and(bytes(15)).or(top.shr(shift).shl(4).and(bytes(0x30))).add(bytes(96)).xor(bytes(128));
        }
        let high = V::eight_words(block);
        for half in 0..2 {
            let low = V::eight_words(block.at(32 + 32 * half));
            for group in 4 * half..4 * half + 4 {
                // The third bit stands for 4, and levels are stored plus 32 like those of Q6_K.
                let mut rest = field(high, group as i32, 1);
                for rest in &mut rest {
                    *rest = rest.shl(2).add(bytes(28));
                }
                let codes = codes[group / 2].shr(16 * (group as u32 % 2));
                put!(six_bits(field(low, 2 * (group as i32 % 4), 3), rest, unit, codes));
            }
        }
    }

    Q4K, Q4_K, FOUR_BITS, |block, put| {
        let mut scales = KScales::<V>::read(block);
        for pair in 0..4 {
            let both = V::eight_words(block.at(16 + 32 * pair));
            put!(Cell { levels: field(both, 0, 15), constants: scales.next() });
            put!(Cell { levels: field(both, 4, 15), constants: scales.next() });
            scales.end_pair(pair);
        }
    }

    Q5K, Q5_K, FIVE_BITS, |block, put| {
        let (mut scales, mut high) = (KScales::<V>::read(block), V::eight_words(block.at(16)));
        for pair in 0..4 {
            let both = V::eight_words(block.at(48 + 32 * pair));
            put!(Cell { levels: join(field(both, 0, 15), field(high, -4, 16)), constants: scales.next() });
            put!(Cell { levels: join(field(both, 4, 15), field(high, -3, 16)), constants: scales.next() });
            scales.end_pair(pair);
            for high in &mut high {
                *high = high.shr(2);
            }
        }
    }

    Q6K, Q6_K, SIX_BITS, |block, put| {
        let (unit, codes) = (V::words(block.at(194))[3].shr(16).widen_f16(), V::words(block.at(192)));
        for half in 0..2 {
            let (high, first) = (V::eight_words(block.at(128 + 32 * half)), V::eight_words(block.at(64 * half)));
            let (early, late) = (codes[2 * half], codes[2 * half + 1]);
            put!(six_bits(field(first, 0, 15), field(high, -4, 0x30), unit, early));
            let second = V::eight_words(block.at(64 * half + 32));
            put!(six_bits(field(second, 0, 15), field(high, -2, 0x30), unit, early.shr(16)));
            put!(six_bits(field(first, 4, 15), field(high, 0, 0x30), unit, late));
            put!(six_bits(field(second, 4, 15), field(high, 2, 0x30), unit, late.shr(16)));
        }
    }
}

const IQ4_UNSIGNED: [u8; 16] = unsigned(IQ4_LEVELS, 128);
const FP4_UNSIGNED: [u8; 16] = unsigned(FP4_LEVELS, 12);

const fn unsigned(levels: [i8; 16], zero: u8) -> [u8; 16] {
    let (mut table, mut at) = ([0; 16], 0);
    while at < 16 {
        table[at] = zero.wrapping_add_signed(levels[at]);
        at += 1;
    }
    table
}

/// The 6-bit scales and minimums of Q4_K and Q5_K.
pub(super) struct KScales<V> {
    /// What the codes are multiplied by to give a scale and an offset.
    units: [V; 2],
    /// The codes of up to four groups, the next in the low byte.
    codes: [V; 2],
    /// The codes of the last four groups.
    later: [V; 2],
}

impl<V: Vector> KScales<V> {
    #[inline(always)]
    pub(super) unsafe fn read(block: Rows) -> Self {
        // SAFETY: the caller's promises.
        unsafe {
            let [units, scales, minimums, rest] = V::words(block);
            Self {
                units: [units.widen_f16(), units.shr(16).widen_f16().xor(V::splat(1 << 31))],
                codes: [scales.and(bytes(63)), minimums.and(bytes(63))],
                later: [
                    rest.and(bytes(15)).or(scales.shr(2).and(bytes(0x30))),
                    rest.shr(4).and(bytes(15)).or(minimums.shr(2).and(bytes(0x30))),
                ],
            }
        }
    }

    #[inline(always)]
    pub(super) unsafe fn next(&mut self) -> [V; 2] {
        let mut constants = self.units;
        for (constant, codes) in constants.iter_mut().zip(&mut self.codes) {
            // SAFETY: the caller enables the instruction set.
            unsafe { (*constant, *codes) = (constant.times(codes.and(V::splat(255)).float()), codes.shr(8)) };
        }
        constants
    }

    #[inline(always)]
    pub(super) fn end_pair(&mut self, pair: usize) {
        if pair == 1 {
            self.codes = self.later;
        }
    }
}

/// The cell of a type whose value is `scale * (level - zero)`.
#[inline(always)]
unsafe fn centered<V: Vector>(levels: [V; QUADS], scale: V, zero: f32) -> Cell<V> {
    // SAFETY: the caller enables the instruction set.
    Cell { levels, constants: [scale, unsafe { scale.times(V::splat((-zero).to_bits())) }] }
}

/// A cell of [`SIX_BITS`], whose two signed scale codes are the low bytes of `codes`.
#[inline(always)]
unsafe fn six_bits<V: Vector>(low: [V; QUADS], high: [V; QUADS], unit: V, codes: V) -> Cell<V> {
    // SAFETY: the caller enables the instruction set.
    unsafe {
        let (first, second) = (codes.shl(24).shr_signed(24), codes.shl(16).shr_signed(24));
        Cell { levels: join(low, high), constants: [unit.times(first.float()), unit.times(second.float())] }
    }
}

/// `byte` in every byte.
#[inline(always)]
unsafe fn bytes<V: Vector>(byte: u8) -> V {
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

#[inline(always)]
unsafe fn join<V: Vector>(mut low: [V; QUADS], high: [V; QUADS]) -> [V; QUADS] {
    for quad in 0..QUADS {
        // SAFETY: the caller enables the instruction set.
        low[quad] = unsafe { low[quad].or(high[quad]) };
    }
    low
}

/// 16 bytes of each row, whose low nibbles are the first 16 columns.
#[inline(always)]
unsafe fn nibbles<V: Vector>(rows: Rows) -> [V; QUADS] {
    // SAFETY: the caller's promises.
    unsafe {
        let words = V::words(rows);
        let ([a, b, c, d], [e, f, g, h]) = (field(words, 0, 15), field(words, 4, 15));
        [a, b, c, d, e, f, g, h]
    }
}

/// [`nibbles`] as indices into `table`.
#[inline(always)]
unsafe fn look_up<V: Vector>(rows: Rows, table: [u8; 16]) -> [V; QUADS] {
    // SAFETY: the caller's promises.
    unsafe {
        let mut levels = nibbles(rows);
        for level in &mut levels {
            *level = V::repeat(table).shuffle(*level);
        }
        levels
    }
}
