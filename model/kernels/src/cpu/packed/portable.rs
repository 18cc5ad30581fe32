//! The arithmetic of packed matrices in plain Rust: the reference for the other instruction sets.

use coel_weights::{
    packed::{Encoding, Levels},
    slices::BLOCK_ROWS,
};

use super::{Block, Sums, View};

/// A [`Kernel`](super::Kernel) for any machine.
pub(super) unsafe fn block(block: Block, x: View<'_>, rows: &[u32], sums: &mut [Sums]) {
    let zero: i16 = match block.encoding {
        Encoding::Q4_0 => 8,
        Encoding::MXFP4 => 12,
        Encoding::Q5_0 => 16,
        Encoding::Q8_0 | Encoding::IQ4_NL | Encoding::IQ4_XS => 128,
        _ => 0,
    };
    sums.fill([0.0; BLOCK_ROWS]);
    let row_bytes = block.encoding.row_bytes(32 * x.groups()).expect("whole blocks");
    for lane in 0..BLOCK_ROWS {
        // SAFETY: the caller vouches for the rows.
        let bytes = unsafe { std::slice::from_raw_parts(block.rows.row(lane), row_bytes) };
        for group in 0..x.groups() {
            let Levels { levels, scales, minimums, .. } = block.encoding.levels(bytes, group);
            let levels = levels.map(|level| i16::from(level) + zero);
            let offset = if zero == 0 { -minimums[0] } else { -f32::from(zero) * scales[0] };
            for (row, sums) in rows.iter().zip(sums.iter_mut()) {
                let (values, scale) = x.group(group, *row as usize);
                let (first, second) = (dot(&levels[..16], &values[..16]), dot(&levels[16..], &values[16..]));
                sums[lane] = match block.encoding {
                    Encoding::Q3_K | Encoding::Q6_K => {
                        (second as f32).mul_add(scales[1], first as f32 * scales[0]).mul_add(scale.step, sums[lane])
                    }
                    _ => {
                        offset.mul_add(scale.sum, ((first + second) as f32).mul_add(scales[0] * scale.step, sums[lane]))
                    }
                };
            }
        }
    }
}

#[inline(always)]
fn dot(levels: &[i16], values: &[i8]) -> i32 {
    levels.iter().zip(values).map(|(level, value)| i32::from(*level) * i32::from(*value)).sum()
}
