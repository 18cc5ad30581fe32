//! The arithmetic of packed matrices in plain Rust: the reference for the other instruction sets.

use coel_weights::{
    packed::{Encoding, Levels},
    slices::BLOCK_ROWS,
};
use half::f16;

use super::{Block, Sums, View};

/// A [`Kernel`](super::Kernel) for any machine.
pub(super) unsafe fn block(block: Block, x: View<'_>, rows: &[u32], sums: &mut [Sums]) {
    // The bias `z` that makes the levels unsigned.
    let zero: i16 = match block.encoding {
        Encoding::Q1_0 | Encoding::Q2_0 | Encoding::TQ1_0 | Encoding::TQ2_0 => 1,
        Encoding::Q4_0 => 8,
        Encoding::IQ1_S => 9,
        Encoding::MXFP4 => 12,
        Encoding::IQ3_S => 15,
        Encoding::Q5_0 => 16,
        Encoding::Q8_0 | Encoding::IQ4_NL | Encoding::IQ4_XS => 128,
        _ => 0,
    };
    // In these types, levels are halved and scales are doubled.
    let is_halved = matches!(block.encoding, Encoding::Q1_0 | Encoding::IQ1_S | Encoding::IQ3_XXS | Encoding::IQ3_S);
    let shift: u8 = if is_halved { 1 } else { 0 };
    sums.fill([0.0; BLOCK_ROWS]);
    let row_bytes = block.encoding.row_bytes(32 * x.groups()).expect("whole blocks");
    for lane in 0..BLOCK_ROWS {
        // SAFETY: the caller guarantees that the rows are readable.
        let bytes = unsafe { std::slice::from_raw_parts(block.rows.row(lane), row_bytes) };
        for group in 0..x.groups() {
            let Levels { levels, scales, minimums, .. } = block.encoding.levels(bytes, group);
            let levels = levels.map(|level| (i16::from(level) + zero) >> shift);
            let group_scale = scales[0] * f32::from(1 + shift);
            let offset = if zero == 0 { -minimums[0] } else { -f32::from(zero) * scales[0] };
            for (row, sums) in rows.iter().zip(sums.iter_mut()) {
                let (values, scale) = x.group(group, *row as usize);
                let first = dot(&levels[..16], &values[..16]);
                let second = dot(&levels[16..], &values[16..]);
                sums[lane] = match block.encoding {
                    Encoding::Q2_K => q2_k(bytes, group, [first, second], values).mul_add(scale.step, sums[lane]),
                    Encoding::Q3_K
                    | Encoding::Q6_K
                    | Encoding::IQ1_M
                    | Encoding::IQ2_XS
                    | Encoding::IQ2_S
                    | Encoding::NVFP4 => {
                        (second as f32).mul_add(scales[1], first as f32 * scales[0]).mul_add(scale.step, sums[lane])
                    }
                    Encoding::IQ2_XXS | Encoding::IQ3_XXS => {
                        ((first + second) as f32).mul_add(group_scale * scale.step, sums[lane])
                    }
                    _ => offset
                        .mul_add(scale.sum, ((first + second) as f32).mul_add(group_scale * scale.step, sums[lane])),
                };
            }
        }
    }
}

/// The dot product of one group of a Q2_K row with `values`. `dots` has the unscaled result for each half of the group.
fn q2_k(row: &[u8], group: usize, dots: [i32; 2], values: &[i8; 32]) -> f32 {
    let block = &row[group / 8 * Encoding::Q2_K.block_bytes()..];
    // A block has a byte for each half of a group, with the scale in the low nibble and the minimum in the high one. It
    // ends with their two f16 units.
    let [unit, minimum_unit] = [80, 82].map(|at| f16::from_le_bytes([block[at], block[at + 1]]).to_f32_const());
    let [first, second] = [0, 1].map(|half| i32::from(block[group % 8 * 2 + half]));
    let scaled = (first & 15) * dots[0] + (second & 15) * dots[1];
    let minimums = (first >> 4) * dot(&[1; 16], &values[..16]) + (second >> 4) * dot(&[1; 16], &values[16..]);
    (minimums as f32).mul_add(-minimum_unit, scaled as f32 * unit)
}

#[inline(always)]
fn dot(levels: &[i16], values: &[i8]) -> i32 {
    levels.iter().zip(values).map(|(level, value)| i32::from(*level) * i32::from(*value)).sum()
}
