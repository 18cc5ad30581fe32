//! The layout of activations. A *strip* is sixteen rows, transposed: one [`Line`] per column, and one lane per row.
//!
//! A matmul then broadcasts weights in their stored order, and norms and softmax need no horizontal sums. The last
//! strip's spare lanes are computed like rows, and ignored.

use coel_kernels::cpu::lanes::LANES;

use super::simd::Line;

/// A matrix of activations.
#[derive(Clone, Default)]
pub(crate) struct Strips {
    rows: usize,
    width: usize,
    lines: Vec<Line>,
}

/// A rectangle of [`Strips`], which one thread writes.
pub(super) struct Block<'a> {
    pub(super) first_strip: usize,
    pub(super) first_column: usize,
    pub(super) strips: Vec<&'a mut [Line]>,
}

impl Strips {
    /// Converts from row-major.
    pub(crate) fn from_rows(rows: &[f32], width: usize) -> Self {
        let mut strips = Self::default();
        strips.reshape(rows.len() / width, width);
        strips.iter_mut().zip(rows.chunks(LANES * width)).for_each(|(strip, rows)| read_rows(strip, rows, width));
        strips
    }

    /// Converts to row-major.
    pub(crate) fn write_rows(&self, rows: &mut [f32]) {
        self.iter().zip(rows.chunks_mut(LANES * self.width)).for_each(|(strip, rows)| write_rows(strip, rows));
    }

    /// Sets the shape, and leaves the values unspecified.
    pub(crate) fn reshape(&mut self, rows: usize, width: usize) {
        self.rows = rows;
        self.width = width;
        self.lines.resize(self.lines.len().max(rows.div_ceil(LANES) * width), Line::ZERO);
    }

    pub(crate) fn rows(&self) -> usize {
        self.rows
    }

    pub(crate) fn strip(&self, index: usize) -> &[Line] {
        &self.lines[index * self.width..][..self.width]
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &[Line]> {
        self.lines.chunks_exact(self.width).take(self.rows.div_ceil(LANES))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut [Line]> {
        self.lines.chunks_exact_mut(self.width).take(self.rows.div_ceil(LANES))
    }

    /// Divides the matrix into blocks of at most `height` strips by `columns`. Blocks of the same columns are adjacent.
    pub(super) fn blocks(&mut self, height: usize, columns: usize) -> Vec<Block<'_>> {
        let width = self.width;
        let mut blocks = Vec::new();
        let mut pieces: Vec<_> = self.iter_mut().map(|strip| strip.chunks_mut(columns)).collect();
        for first_column in (0..width).step_by(columns) {
            for (index, pieces) in pieces.chunks_mut(height).enumerate() {
                let strips = pieces.iter_mut().filter_map(Iterator::next).collect();
                blocks.push(Block { first_strip: index * height, first_column, strips });
            }
        }
        blocks
    }
}

/// Fills a strip from up to sixteen rows of `stride` values.
pub(super) fn read_rows(strip: &mut [Line], rows: &[f32], stride: usize) {
    for (part, lines) in strip.chunks_mut(4 * LANES).enumerate() {
        for (lane, row) in (0..LANES).zip(rows.chunks(stride)) {
            lines.iter_mut().zip(&row[part * 4 * LANES..]).for_each(|(line, value)| line.0[lane] = *value);
        }
    }
}

/// Writes a strip to up to sixteen rows.
pub(super) fn write_rows(strip: &[Line], rows: &mut [f32]) {
    for (part, lines) in strip.chunks(4 * LANES).enumerate() {
        for (lane, row) in (0..LANES).zip(rows.chunks_mut(strip.len())) {
            lines.iter().zip(&mut row[part * 4 * LANES..]).for_each(|(line, value)| *value = line.0[lane]);
        }
    }
}
