//! Block FP8: E4M3 elements, with one f32 scale for each rectangle of the matrix.

use std::{ops::Range, sync::Arc};

/// The scales of an FP8 matrix. An element is its E4M3 value times the scale of its block, rounded to f32.
#[derive(Clone, Debug)]
pub struct BlockScales {
    values: Arc<[f32]>,
    block: [usize; 2],
    /// Blocks in a row.
    across: usize,
    /// The index of this matrix's first row in the original matrix. Nonzero only for a row range.
    first_row: usize,
}

impl BlockScales {
    /// `None` unless there is one value for each block of a matrix `[rows, cols]`. The last blocks may be partial.
    pub(crate) fn new(values: Vec<f32>, block: [usize; 2], rows: usize, cols: usize) -> Option<Self> {
        if block.contains(&0) {
            return None;
        }
        let across = cols.div_ceil(block[1]);
        let fits = rows.div_ceil(block[0]).checked_mul(across)? == values.len();
        fits.then(|| Self { values: values.into(), block, across, first_row: 0 })
    }

    /// Rows and columns of a block.
    pub fn block(&self) -> [usize; 2] {
        self.block
    }

    /// The scales that apply to `row`, one for each `block()[1]` columns.
    #[inline]
    pub fn of_row(&self, row: usize) -> &[f32] {
        &self.values[(self.first_row + row) / self.block[0] * self.across..][..self.across]
    }

    /// The scales of the matrix that starts at `row`.
    pub(crate) fn starting_at(&self, row: usize) -> Self {
        Self { first_row: self.first_row + row, ..self.clone() }
    }

    /// Bytes of the scales that apply to the first `rows` rows.
    pub(crate) fn bytes(&self, rows: usize) -> usize {
        let down = (self.first_row + rows).div_ceil(self.block[0]) - self.first_row / self.block[0];
        down * self.across * size_of::<f32>()
    }

    /// Decodes columns `cols` of `row`, whose elements are `bytes`.
    #[inline(always)]
    pub(crate) fn decode(&self, row: usize, bytes: &[u8], cols: Range<usize>, out: &mut [f32]) {
        let scales = self.of_row(row);
        let width = self.block[1];
        let mut at = cols.start;
        while at < cols.end {
            let end = cols.end.min((at - at % width).saturating_add(width));
            decode(&bytes[at..end], scales[at / width], &mut out[at - cols.start..end - cols.start]);
            at = end;
        }
    }
}

/// Writes `scale` times each E4M3 value. This is the variant without infinities, whose only NaNs are 0x7F and 0xFF.
#[inline(always)]
pub(super) fn decode(bytes: &[u8], scale: f32, out: &mut [f32]) {
    for (out, byte) in out.iter_mut().zip(bytes) {
        let sign = u32::from(byte & 0x80) << 24;
        let rest = u32::from(byte & 0x7F);
        // Selects instead of a table, so that the loop vectorizes. No step sees a subnormal f32, which would be slow.
        let magnitude = match rest {
            // A subnormal is its mantissa times 2^-9.
            ..8 => (rest as i32 as f32 / 512.0).to_bits(),
            0x7F => f32::NAN.to_bits(),
            // Change the exponent's bias from 7 to 127, and widen the mantissa from 3 to 23 bits.
            _ => (rest + (120 << 3)) << 20,
        };
        *out = f32::from_bits(sign | magnitude) * scale;
    }
}
