//! Encodes one part of a checkpoint as its base and refine blobs.
//!
//! A slice blob is an ordinary safetensors file whose metadata names the slice. Matrices come first, as U8 cells
//! starting at a multiple of 64 bytes. In the base blob, all other tensors follow unchanged. A [`Piece`] is a range of
//! a part that can be sliced independently.
//!
//! Invariants: the output depends only on the part and its weights, its length is known in advance, and at most sixteen
//! rows of a matrix are in memory at a time. Hashing, sources and destinations are up to the caller.

use std::{io::Write, ops::Range};

use super::source::ReadAt;
use crate::{
    parts::{Entry, Part, TensorRange, frame},
    slices::{
        BASE_CELL, BLOCK_ROWS, FORMAT, FORMAT_KEY, GROUP, REFINE_CELL, SLICE_KEY, Slice, SliceError,
        encode::{Encoder, first_not_finite},
        is_sliced,
    },
};

/// Bytes of an unsliced tensor that are copied at once.
const COPY_BYTES: usize = 1 << 16;
/// Approximate bytes of the base blob per piece.
const PIECE_BYTES: usize = 1 << 20;

/// Lengths of a part's blobs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PartBytes {
    pub base: u64,
    pub refine: u64,
}

/// The lengths of the blobs of `part`, including headers.
///
/// # Errors
/// [`SliceError::Columns`].
pub fn part_bytes(part: &Part) -> Result<PartBytes, SliceError> {
    let [base, refine] = Slice::ALL.map(|slice| {
        let entries = entries(part, slice)?;
        let data: u64 = entries.iter().map(|entry| entry.bytes).sum();
        Ok(header(&entries, slice).len() as u64 + data)
    });
    Ok(PartBytes { base: base?, refine: refine? })
}

/// Writes the base and the refine blob of `part`. They have exactly the lengths [`part_bytes`] gives.
///
/// # Errors
/// [`SliceError`]. Any partial output must be discarded.
pub fn write_part(
    part: &Part,
    source: &(impl ReadAt + ?Sized),
    base: &mut impl Write,
    refine: &mut impl Write,
) -> Result<(), SliceError> {
    pieces(part)?.iter().try_for_each(|piece| piece.write(part, source, base, refine))
}

/// A range of a part's weights, with its byte ranges in the two blobs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    base: Range<u64>,
    refine: Range<u64>,
    of: Run,
}

/// The content of a piece.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Run {
    Headers,
    /// Rows of a matrix, starting at a block boundary.
    Rows {
        tensor: usize,
        rows: Range<usize>,
    },
    /// A whole unsliced tensor. These are small.
    Unsliced {
        tensor: usize,
    },
}

/// The pieces of a part. Writing them in order gives both blobs.
///
/// # Errors
/// [`SliceError::Columns`].
pub fn pieces(part: &Part) -> Result<Vec<Piece>, SliceError> {
    let mut base_end = header(&entries(part, Slice::Base)?, Slice::Base).len() as u64;
    let mut refine_end = header(&entries(part, Slice::Refine)?, Slice::Refine).len() as u64;
    let mut pieces = vec![Piece { base: 0..base_end, refine: 0..refine_end, of: Run::Headers }];
    let mut add = |base_bytes: usize, refine_bytes: usize, of| {
        let base = base_end..base_end + base_bytes as u64;
        let refine = refine_end..refine_end + refine_bytes as u64;
        base_end = base.end;
        refine_end = refine.end;
        pieces.push(Piece { base, refine, of });
    };
    let (sliced, rest): (Vec<_>, Vec<_>) =
        part.tensors.iter().enumerate().partition(|(_, tensor)| is_sliced(&tensor.name, &tensor.shape));
    for (index, tensor) in sliced {
        let [row_count, cols] = sides(tensor);
        let groups = cols / GROUP;
        let block_bytes = groups * BASE_CELL;
        let blocks_per_piece = (PIECE_BYTES / block_bytes.max(1)).max(1);
        let rows_per_piece = blocks_per_piece * BLOCK_ROWS;
        for first in (0..row_count).step_by(rows_per_piece) {
            let rows = first..row_count.min(first + rows_per_piece);
            let cells = rows.len().div_ceil(BLOCK_ROWS) * groups;
            add(cells * BASE_CELL, cells * REFINE_CELL, Run::Rows { tensor: index, rows });
        }
    }
    for (index, tensor) in rest {
        add(tensor.bytes as usize, 0, Run::Unsliced { tensor: index });
    }
    Ok(pieces)
}

impl Piece {
    /// The piece's byte range in the blob of `slice`.
    pub fn range(&self, slice: Slice) -> Range<u64> {
        match slice {
            Slice::Base => self.base.clone(),
            Slice::Refine => self.refine.clone(),
        }
    }

    /// Writes the piece's bytes of both blobs.
    ///
    /// # Errors
    /// [`SliceError`]. Any partial output must be discarded.
    pub fn write(
        &self,
        part: &Part,
        source: &(impl ReadAt + ?Sized),
        base: &mut impl Write,
        refine: &mut impl Write,
    ) -> Result<(), SliceError> {
        match &self.of {
            Run::Headers => {
                put(base, Slice::Base, &header(&entries(part, Slice::Base)?, Slice::Base))?;
                put(refine, Slice::Refine, &header(&entries(part, Slice::Refine)?, Slice::Refine))
            }
            Run::Rows { tensor, rows } => write_rows(&part.tensors[*tensor], rows.clone(), source, base, refine),
            Run::Unsliced { tensor } => copy(&part.tensors[*tensor], source, base),
        }
    }
}

/// Checks that the weights of a part are finite, without slicing it.
///
/// # Errors
/// [`SliceError::NotFinite`], or a source that cannot be read.
pub fn check_part(part: &Part, source: &(impl ReadAt + ?Sized)) -> Result<(), SliceError> {
    part.tensors
        .iter()
        .filter(|tensor| !tensor.is_packed())
        .try_for_each(|tensor| copy(tensor, source, &mut std::io::sink()))
}

/// The tensors of one slice of a part, in file order.
fn entries(part: &Part, slice: Slice) -> Result<Vec<Entry<'_>>, SliceError> {
    let mut entries = Vec::with_capacity(part.tensors.len());
    for tensor in part.tensors.iter().filter(|tensor| is_sliced(&tensor.name, &tensor.shape)) {
        let [rows, cols] = sides(tensor);
        if !cols.is_multiple_of(GROUP) {
            return Err(SliceError::Columns { tensor: tensor.name.clone(), cols });
        }
        let shape = slice.shape(rows, cols);
        let bytes = shape.iter().map(|side| *side as u64).product();
        entries.push(Entry { name: &tensor.name, dtype: "U8", shape: shape.into(), bytes });
    }
    if slice == Slice::Base {
        let rest = part.tensors.iter().filter(|tensor| !is_sliced(&tensor.name, &tensor.shape));
        entries.extend(rest.map(Entry::of));
    }
    Ok(entries)
}

fn header(entries: &[Entry<'_>], slice: Slice) -> Vec<u8> {
    let metadata = format!("{{\"{FORMAT_KEY}\":\"{FORMAT}\",\"{SLICE_KEY}\":\"{}\"}}", slice.name());
    frame(Some(&metadata), entries)
}

fn sides(tensor: &TensorRange) -> [usize; 2] {
    tensor.shape.as_slice().try_into().expect("only matrices are sliced")
}

fn put(into: &mut impl Write, slice: Slice, bytes: &[u8]) -> Result<(), SliceError> {
    into.write_all(bytes).map_err(|source| SliceError::Write { slice, source })
}

fn read(source: &(impl ReadAt + ?Sized), tensor: &TensorRange, offset: u64, into: &mut [u8]) -> Result<(), SliceError> {
    let read = source.read_at(tensor.file, tensor.offset + offset, into);
    read.map_err(|source| SliceError::Read { tensor: tensor.name.clone(), source })
}

/// Writes rows of a matrix. The first of them begins a block.
fn write_rows(
    tensor: &TensorRange,
    rows: Range<usize>,
    source: &(impl ReadAt + ?Sized),
    base: &mut impl Write,
    refine: &mut impl Write,
) -> Result<(), SliceError> {
    let [_, cols] = sides(tensor);
    let groups = cols / GROUP;
    let row_bytes = cols * tensor.dtype.size();
    let mut weights = vec![0; BLOCK_ROWS.min(rows.len()) * row_bytes];
    let mut base_cells = vec![0; groups * BASE_CELL];
    let mut refine_cells = vec![0; groups * REFINE_CELL];
    for first in rows.clone().step_by(BLOCK_ROWS) {
        let weights = &mut weights[..BLOCK_ROWS.min(rows.end - first) * row_bytes];
        read(source, tensor, (first * row_bytes) as u64, weights)?;
        let encoded = Encoder::best().block(tensor.dtype, weights, cols, &mut base_cells, &mut refine_cells);
        encoded.map_err(|error| SliceError::at(&tensor.name, first, error))?;
        put(base, Slice::Base, &base_cells)?;
        put(refine, Slice::Refine, &refine_cells)?;
    }
    Ok(())
}

/// Copies a tensor unchanged in chunks, and checks that it is finite.
fn copy(tensor: &TensorRange, source: &(impl ReadAt + ?Sized), into: &mut impl Write) -> Result<(), SliceError> {
    let mut buffer = vec![0; COPY_BYTES.min(tensor.bytes as usize)];
    let mut done = 0;
    while done < tensor.bytes {
        let chunk_bytes = (tensor.bytes - done).min(COPY_BYTES as u64) as usize;
        read(source, tensor, done, &mut buffer[..chunk_bytes])?;
        check_finite(tensor, done, &buffer[..chunk_bytes])?;
        put(into, Slice::Base, &buffer[..chunk_bytes])?;
        done += chunk_bytes as u64;
    }
    Ok(())
}

/// Rejects non-finite weights in `bytes`, which start `offset` bytes into `tensor`. Packed tensors are not checked.
pub(super) fn check_finite(tensor: &TensorRange, offset: u64, bytes: &[u8]) -> Result<(), SliceError> {
    if tensor.is_packed() {
        return Ok(());
    }
    let Some(index) = first_not_finite(tensor.dtype, bytes) else { return Ok(()) };
    let index = offset as usize / tensor.dtype.size() + index;
    let columns = tensor.shape.last().copied().unwrap_or(1).max(1);
    Err(SliceError::NotFinite { tensor: tensor.name.clone(), row: index / columns, column: index % columns })
}
