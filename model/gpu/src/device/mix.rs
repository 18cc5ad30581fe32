//! The end of a layer: the weighted sum of a row's experts, the gated shared expert, the residual, and the next norm.
//!
//! Weighted outputs are rounded to integer multiples of the row's step and added exactly, as the host does in f64. Here
//! a fixed-point sum is two words, `high * 2^24 + low`. Because the addition is exact, the result does not depend on
//! which experts ran on this device.

use cubecl::prelude::*;

use super::{
    hints::await_inputs,
    norm::{Norm, THREADS, column, load_row, load_weights, norm_row, store_row, turns},
    numbers::{INFINITE, NAN, magnitude, power_of_two},
    product::{LAUNCH, NONE, entries},
};

/// The number of bits in the low word, and the place value of the high word.
pub const LOW_BITS: i32 = 24;
const HIGH: f32 = 16_777_216.0;
/// The low word of a sum that is not a number.
const NAN_LOW: i32 = -1;
/// The largest fixed-point term. Equals `coel_kernels::cpu::primitives::WHOLE_MAX`.
const TERM_MAX: f32 = (1u64 << 46) as f32;

/// `high * 2^24 + low`, rounded once; `low` is not negative.
#[cube]
fn rounded(high: i32, low: i32) -> f32 {
    let high = high + (low >> LOW_BITS);
    let low = low & 0xFF_FFFFi32;
    // Both casts below must be exact, and an f32 holds only 24 bits. If `high` has more, its lowest 7 bits move to the
    // top of `rest`, and the lowest 7 bits of `low` are dropped to make space. If any dropped bit was set, bit 7 is set
    // (the sticky bit), so that the final addition rounds as it would with all bits.
    let moved_mask = select(i32::abs(high) > 0xFF_FFFFi32, 127i32, 0i32);
    let sticky = select((low & moved_mask) == 0i32, 0i32, 128i32);
    let rest = ((high & moved_mask) << LOW_BITS) | (low - (low & moved_mask)) | sticky;
    f32::cast_from(high - (high & moved_mask)) * HIGH + f32::cast_from(rest)
}

/// The words with which [`add_terms`] describes a row.
pub const ROW_WORDS: usize = 4;

/// Adds weighted rows of `outputs` to `sums [n, width, 2]`, which [`mix`] reads as `others`. Unless `keeps` is set, the
/// sums start from zero.
///
/// Here `table` lists the terms to add. It begins with [`ROW_WORDS`] words for each cube: its row, the exponent of the
/// row's step, the offset of its terms in `table`, and their number. The terms follow, with two words each: a row of
/// `outputs`, and the bits of its f32 weight.
#[cube(launch_unchecked)]
pub fn add_terms(table: &Array<u32>, outputs: &Array<f32>, sums: &mut Array<i32>, width: u32, keeps: u32) {
    let entry = CUBE_POS_X as usize * ROW_WORDS;
    let width = width as usize;
    let row = table[entry] as usize;
    let step_exponent = i32::reinterpret(table[entry + 1usize]);
    let first = table[entry + 2usize] as usize;
    let count = table[entry + 3usize] as usize;
    for turn in 0..turns(width) {
        let column = turn * THREADS + UNIT_POS as usize;
        let at = row * width + column;
        let mut high = 0i32;
        let mut low = 0i32;
        if keeps != 0u32 {
            high = sums[2usize * at];
            low = sums[2usize * at + 1usize];
        }
        let mut is_number = low >= 0i32;
        for index in 0..count {
            let output = outputs[table[first + 2usize * index] as usize * width + column];
            let weight = f32::reinterpret(table[first + 2usize * index + 1usize]);
            is_number = is_number && max(magnitude(output), magnitude(weight)) < INFINITE;
            let term = f32::round(clamp(weight * output * power_of_two(-step_exponent), -TERM_MAX, TERM_MAX));
            let term_high = f32::floor(term * (1.0 / HIGH));
            high += i32::cast_from(term_high);
            low += i32::cast_from(term - term_high * HIGH);
        }
        sums[2usize * at] = high;
        sums[2usize * at + 1usize] = select(is_number, low, NAN_LOW);
    }
}

/// For each row (`CUBE_POS_X`), writes the sum of its experts to `sum`, plus `residual` if `has_residual`. If `normed`,
/// also writes the norm of that to `out`. A thread has `count` [values](super::norm::thread_values).
///
/// `outputs` is `[n, top_k + 1, width]`: each row has a slot for each routed expert, and a last one for the shared
/// expert. If `has_others`, the sums start from `others [n, width, 2]`, where a negative low word means NaN.
///
/// Here `table` is the matmul kernels' expert table, with `expert_words` words per expert. It is read only to skip the
/// experts that are not on this device.
///
/// `routes` has three consecutive sections. A pair is one slot of one row, so there are `pairs = n * (top_k + 1)`.
///
/// | offset      | shape            | content                               |
/// |-------------|------------------|---------------------------------------|
/// | 0           | `[n, top_k + 1]` | each pair's expert                    |
/// | `pairs`     | `[n, top_k + 1]` | each pair's weight, as f32 bits       |
/// | `2 * pairs` | `[n]`            | each row's step exponent, as i32 bits |
#[cube(launch_unchecked)]
pub fn mix(
    residual: &Array<f32>,
    routes: &Array<u32>,
    outputs: &Array<f32>,
    table: &Array<u32>,
    others: &Array<i32>,
    norm: &Norm,
    sum: &mut Array<f32>,
    out: &mut Array<u32>,
    expert_words: u32,
    has_others: u32,
    has_residual: u32,
    #[comptime] top_k: usize,
    #[comptime] normed: bool,
    #[comptime] count: usize,
) {
    let norm_weights = if comptime!(normed) { load_weights(norm, count) } else { Array::<f32>::new(1usize) };
    await_inputs();
    let slots = comptime!(top_k + 1);
    let row = CUBE_POS_X as usize;
    let width = norm.width as usize;
    let pairs = CUBE_COUNT_X as usize * slots;
    let step_exponent = i32::reinterpret(routes[2usize * pairs + row]);
    let mut weights = Array::<f32>::new(slots);
    let mut is_on_device = Array::<bool>::new(slots);
    #[unroll]
    for slot in 0..slots {
        is_on_device[slot] =
            table[entries(table, routes[row * slots + slot] as usize, expert_words as usize) + LAUNCH] != NONE;
        weights[slot] = select(is_on_device[slot], f32::reinterpret(routes[pairs + row * slots + slot]), 0.0f32);
    }
    // Without a residual or other sums, their placeholders are read at offset 0, so that no load waits for a branch.
    let mut values = load_row(residual, row * width * has_residual as usize, norm, count);
    #[unroll]
    for turn in 0..count {
        let column = column(norm, turn);
        let others_at = 2usize * (row * width + column) * has_others as usize;
        let mut high = select(has_others != 0u32, others[others_at], 0i32);
        let mut low = select(has_others != 0u32, others[others_at + 1usize], 0i32);
        let mut largest = 0u32;
        #[unroll]
        for slot in 0..top_k {
            let output = select(is_on_device[slot], outputs[(row * slots + slot) * width + column], 0.0f32);
            largest = max(largest, max(magnitude(output), magnitude(weights[slot])));
            let term = f32::round(clamp(weights[slot] * output * power_of_two(-step_exponent), -TERM_MAX, TERM_MAX));
            let term_high = f32::floor(term * (1.0 / HIGH));
            high += i32::cast_from(term_high);
            low += i32::cast_from(term - term_high * HIGH);
        }
        let is_number = largest < INFINITE && (has_others == 0u32 || others[others_at + 1usize] >= 0i32);
        let total = u32::reinterpret(rounded(high, low) * power_of_two(step_exponent));
        let routed = f32::reinterpret(select(is_number, total, NAN));
        let shared = outputs[(row * slots + top_k) * width + column];
        let value = select(is_on_device[top_k], routed + shared * weights[top_k], routed);
        values[turn] = select(has_residual != 0u32, value + values[turn], value);
    }
    store_row(&values, row * width, norm, sum, count);
    if comptime!(normed) {
        norm_row(&values, &norm_weights, norm, out, count);
    }
}
