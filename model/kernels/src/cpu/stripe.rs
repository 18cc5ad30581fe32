//! The order in which a row-major matrix is read for a single input row.
//!
//! That matmul is memory-bound, and a core reads several long sequential streams faster than one. The matrix's whole
//! blocks are therefore divided into [`STREAMS`] bands of consecutive rows, and a [`Stripe`] takes the next rows of
//! each band. It has as many rows as a block, and replaces the block with the same index as the unit of work.

use coel_weights::{matrix::Matrix, slices::BLOCK_ROWS};

/// On Zen 3, four streams read about 30 % faster than one, and eight are no faster than four.
pub(super) const STREAMS: usize = 4;
/// Consecutive rows that a stripe takes from each band.
pub(super) const DEPTH: usize = BLOCK_ROWS / STREAMS;

/// [`BLOCK_ROWS`] rows of a matrix, [`DEPTH`] from each band. Lane `l` is row `l / STREAMS` of those from band
/// `l % STREAMS`.
#[derive(Clone, Copy)]
pub(super) struct Stripe<'a> {
    matrix: &'a Matrix,
    index: usize,
}

impl<'a> Stripe<'a> {
    /// Returns `None` unless block `index` of the matrix is whole.
    pub(super) fn new(matrix: &'a Matrix, index: usize) -> Option<Self> {
        (index < matrix.rows() / BLOCK_ROWS).then_some(Self { matrix, index })
    }

    pub(super) fn matrix(self) -> &'a Matrix {
        self.matrix
    }

    /// The stripe that is read `count` stripes later. Past the end of this matrix, it continues in `next`.
    pub(super) fn later(self, count: usize, next: Option<&'a Matrix>) -> Option<Self> {
        let index = self.index + count;
        let stripes = self.matrix.rows() / BLOCK_ROWS;
        if index < stripes { Self::new(self.matrix, index) } else { Self::new(next?, index - stripes) }
    }

    /// The row of the matrix in `lane`.
    pub(super) fn row(self, lane: usize) -> usize {
        let band = lane % STREAMS;
        let stripes = self.matrix.rows() / BLOCK_ROWS;
        (band * stripes + self.index) * DEPTH + lane / STREAMS
    }

    /// The start of each lane's row.
    pub(super) fn rows(self) -> Rows {
        let first = self.row(0);
        let stride = self.matrix.row_bytes();
        let bytes = self.matrix.rows_bytes(first..self.row(BLOCK_ROWS - 1) + 1);
        Rows { first: bytes.as_ptr(), gap: (self.row(1) - first) * stride, stride }
    }
}

/// Pointers to the same byte offset in each row of a block or a stripe.
#[derive(Clone, Copy)]
pub(super) struct Rows {
    first: *const u8,
    /// Bytes from lane 0 to lane 1.
    gap: usize,
    /// Bytes from lane 0 to lane [`STREAMS`].
    stride: usize,
}

impl Rows {
    #[inline(always)]
    pub(super) fn consecutive(first: *const u8, row_bytes: usize) -> Self {
        Self { first, gap: row_bytes, stride: STREAMS * row_bytes }
    }

    /// The position `bytes` further along each row.
    #[inline(always)]
    pub(super) fn at(self, bytes: usize) -> Self {
        Self { first: self.first.wrapping_add(bytes), ..self }
    }

    /// The rows after the first `lanes`, a multiple of [`STREAMS`].
    #[inline(always)]
    pub(super) fn skip(self, lanes: usize) -> Self {
        Self { first: self.row(lanes), ..self }
    }

    /// The rows from lanes 0, 4, 8 and 12 on. Their addresses are hidden from the compiler, which would otherwise keep
    /// a pointer for each of the sixteen rows, on the stack.
    #[cfg(target_arch = "x86_64")]
    #[inline(always)]
    pub(super) fn fours(mut self) -> [Self; DEPTH] {
        let mut fours = [self; DEPTH];
        for four in &mut fours {
            // SAFETY: emits no instruction.
            #[expect(clippy::pointers_in_nomem_asm_block, reason = "the pointer is not dereferenced")]
            unsafe {
                std::arch::asm!("/* {} */", inout(reg) self.first, options(pure, nomem, nostack, preserves_flags));
            }
            *four = self;
            self = self.skip(STREAMS);
        }
        fours
    }

    #[inline(always)]
    pub(super) fn row(self, lane: usize) -> *const u8 {
        self.first.wrapping_add(lane % STREAMS * self.gap + lane / STREAMS * self.stride)
    }
}

#[cfg(test)]
mod tests {
    use coel_weights::packed::Encoding;

    use super::*;

    #[test]
    fn stripes_cover_the_whole_blocks_in_sequential_streams() {
        for rows in [1, 15, 16, 17, 48, 83] {
            let matrix = Matrix::random(Encoding::Q4_0, rows, 32, 1).unwrap();
            let mut streams = [const { Vec::new() }; STREAMS];
            for stripe in (0..rows).filter_map(|index| Stripe::new(&matrix, index)) {
                for lane in 0..BLOCK_ROWS {
                    let row = stripe.row(lane);
                    assert_eq!(stripe.rows().row(lane), matrix.rows_bytes(row..row + 1).as_ptr());
                    streams[lane % STREAMS].push(row);
                }
            }
            assert_eq!(streams.concat(), Vec::from_iter(0..rows - rows % BLOCK_ROWS));
        }
    }

    #[test]
    fn later_stripes_continue_in_the_next_matrix() {
        let [first, next] = [37, 16].map(|rows| Matrix::random(Encoding::Q4_0, rows, 32, 1).unwrap());
        let stripe = Stripe::new(&first, 0).unwrap();
        let later = |count| stripe.later(count, Some(&next)).map(|later| (later.matrix.rows(), later.index));
        assert_eq!([1, 2, 3].map(later), [Some((37, 1)), Some((16, 0)), None]);
        assert!(stripe.later(2, None).is_none());
    }
}
