//! Reads the binary and ternary types, and NVFP4, into [`Cell`]s.

// The loops index several arrays at once and unroll to registers.
#![allow(clippy::needless_range_loop)]

use coel_weights::packed::{Encoding, FP4_LEVELS};

use super::{
    formats::{
        Cell, FOUR_BITS, Format, QUADS, SIX_BITS, Sink, bytes, centered, field, formats, pick, translate, unsigned,
    },
    vector::{Rows, Vector, each},
};

/// Maps a nibble with a two-bit code in either half to that code.
const EITHER_HALF: [u8; 16] = [0, 1, 2, 3, 1, 0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0];
/// The two base-3 digits of a number below nine.
const DIGITS: [[u8; 16]; 2] =
    [[0, 0, 0, 1, 1, 1, 2, 2, 2, 0, 0, 0, 0, 0, 0, 0], [0, 1, 2, 0, 1, 2, 0, 1, 2, 0, 0, 0, 0, 0, 0, 0]];
const NVFP4_LEVELS: [u8; 16] = unsigned(FP4_LEVELS, 32);

formats! {
    Q10, Q1_0, FOUR_BITS, |block, put| {
        let scale = V::words(block)[0].widen_f16().times(V::splat(2f32.to_bits()));
        for word in V::words(block.at(2)) {
            // Each byte of a quad keeps the bit of its own column, and becomes 0 or 1.
            let levels = each!(quad in 0 1 2 3 4 5 6 7 => {
                pick(word, [quad as i8 / 2; 4]).and(V::splat(0x0804_0201 << (quad % 2 * 4))).min_bytes(bytes(1))
            });
            put!(centered(levels, scale, 0.5));
        }
    }

    Q20, Q2_0, FOUR_BITS, |block, put| {
        let scale = V::words(block)[0].widen_f16();
        let words = V::words(block.at(2));
        each!(group in 0 1 => {
            let [a, b, c, d] = spread_codes(words[2 * group]);
            let [e, f, g, h] = spread_codes(words[2 * group + 1]);
            put!(centered([a, b, c, d, e, f, g, h], scale, 1.0))
        });
    }

    Tq10, TQ1_0, FOUR_BITS, |block, put| {
        let scale = V::words(block.at(38))[3].shr(16).widen_f16();
        let mut groups = [[V::splat(0); QUADS]; 8];
        let quads = groups.as_flattened_mut();
        // The block has 32 bytes and then 16 bytes of five digits each, and 4 bytes of four digits.
        spread_digits::<V, 8, 5>(V::eight_words(block), &mut quads[..40]);
        spread_digits::<V, 4, 5>(V::words(block.at(32)), &mut quads[40..60]);
        spread_digits::<V, 1, 4>([V::words(block.at(36))[3]], &mut quads[60..]);
        for levels in &groups {
            put!(centered(*levels, scale, 1.0));
        }
    }

    Tq20, TQ2_0, FOUR_BITS, |block, put| {
        let scale = V::words(block.at(50))[3].shr(16).widen_f16();
        for half in 0..2 {
            let words = V::eight_words(block.at(32 * half));
            for group in 0..4 {
                put!(centered(field(words, 2 * group, 3), scale, 1.0));
            }
        }
    }

    Nvfp4, NVFP4, SIX_BITS, |block, put| {
        // Adding one to a NaN code carries into its sign bit. The scale is then zero, because the sign is ignored.
        let codes = V::words(block)[0];
        let codes = codes.add(codes.xor(bytes(0x7F)).min_bytes(bytes(1)).xor(bytes(1)));
        each!(group in 0 1 => {
            let words = V::words(block.at(4 + 16 * group));
            let [a, b, e, f] = field(words, 0, 15);
            let [c, d, g, h] = field(words, 4, 15);
            let scales = each!(half in 0 1 => {
                // As an f16, a code has 1/256 of its value. The levels are doubled.
                let code = codes.shr(8 * (2 * group + half) as u32).and(V::splat(0x7F));
                code.shl(7).widen_f16().times(V::splat(128f32.to_bits()))
            });
            put!(Cell::new(translate([a, b, c, d, e, f, g, h], NVFP4_LEVELS), scales))
        });
    }
}

/// The even and the odd bytes of each lane, as 16-bit numbers.
#[inline(always)]
unsafe fn widen_bytes<V: Vector>(word: V) -> [V; 2] {
    // SAFETY: the caller enables the instruction set.
    unsafe { [word.and(V::splat(0x00FF_00FF)), pick(word, [1, -1, 3, -1])] }
}

/// Moves sixteen two-bit codes into a byte each.
#[inline(always)]
unsafe fn spread_codes<V: Vector>(word: V) -> [V; 4] {
    // SAFETY: the caller enables the instruction set.
    unsafe {
        let wide = widen_bytes(word);
        let nibbles = each!(odd in 0 1 => wide[odd].or(wide[odd].shl(4)));
        let codes = each!(quad in 0 1 2 3 => {
            let at = quad as i8 / 2 * 2;
            pick(nibbles[quad % 2], [at, at, at + 1, at + 1]).and(V::splat(0x0C03_0C03))
        });
        translate(codes, EITHER_HALF)
    }
}

/// Writes the first `COUNT` base-3 digits of every byte: all first digits, then all second ones, and so on. A byte is a
/// fraction of 256, so multiplying it by nine carries out two digits.
#[inline(always)]
unsafe fn spread_digits<V: Vector, const N: usize, const COUNT: usize>(words: [V; N], quads: &mut [V]) {
    // SAFETY: the caller enables the instruction set.
    unsafe {
        for at in 0..N {
            let mut fractions = widen_bytes(words[at]);
            let mut pair = V::splat(0);
            for digit in 0..COUNT {
                if digit % 2 == 0 {
                    let ninefold = each!(odd in 0 1 => fractions[odd].shl(3).add(fractions[odd]));
                    pair = pick(ninefold[0], [1, -1, 3, -1]).or(ninefold[1].and(V::splat(0xFF00_FF00)));
                    fractions = each!(odd in 0 1 => ninefold[odd].and(V::splat(0x00FF_00FF)));
                }
                quads[digit * N + at] = V::repeat(DIGITS[digit % 2]).shuffle(pair);
            }
        }
    }
}
