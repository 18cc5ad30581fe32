//! A checkpoint whose packed tensors read as F32, so that they can be sliced like any other.

use std::{cell::RefCell, io};

use super::source::{ReadAt, SourceError, SourceFiles};
use crate::{
    checkpoint::Checkpoint,
    matrix::{DType, Matrix},
    parts::{Part, TensorRange},
};

const F32_BYTES: usize = DType::F32.size();

/// Replaces the packed tensors of `parts` with F32 ones. Each is in its own virtual file, numbered from `first_file`
/// on.
pub fn widened_parts(mut parts: Vec<Part>, first_file: usize) -> Vec<Part> {
    let mut files = first_file..;
    for part in parts.iter_mut().filter(|part| part.is_packed() && !part.is_table()) {
        let packings = part.tensors.iter().filter_map(TensorRange::packing);
        let scales: Vec<_> = packings.filter_map(|(packing, plain)| packing.scales_name(plain)).collect();
        part.tensors.retain(|tensor| !scales.contains(&tensor.name));
        for (tensor, file) in part.tensors.iter_mut().filter(|tensor| tensor.encoding().is_some()).zip(&mut files) {
            let name = tensor.plain_name().to_owned();
            let shape = tensor.shape.clone();
            let bytes = shape.iter().map(|side| *side as u64).product::<u64>() * F32_BYTES as u64;
            *tensor = TensorRange { name, dtype: DType::F32, shape, file, offset: 0, bytes };
        }
    }
    parts
}

/// Serves the files that [`widened_parts`] refers to, decoding packed tensors as they are read.
pub(super) struct Widened<'a> {
    checkpoint: &'a Checkpoint,
    files: &'a SourceFiles,
    /// The tensor of each virtual file. These files are numbered after the checkpoint's own.
    packed: Vec<&'a TensorRange>,
    /// The most recently read matrix and its file index. Cached because building one may copy the whole tensor.
    current: RefCell<Option<(usize, Matrix)>>,
}

impl<'a> Widened<'a> {
    pub(super) fn new(checkpoint: &'a Checkpoint, files: &'a SourceFiles, parts: &'a [Part]) -> Self {
        let tensors = parts.iter().flat_map(|part| &part.tensors);
        let packed = tensors.filter(|tensor| tensor.file >= checkpoint.weight_files().len()).collect();
        Self { checkpoint, files, packed, current: RefCell::default() }
    }
}

impl ReadAt for Widened<'_> {
    fn read_at(&self, file: usize, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let Some(index) = file.checked_sub(self.checkpoint.weight_files().len()) else {
            return self.files.read_at(file, offset, into);
        };
        let end = offset + into.len() as u64;
        let tensor = self.packed.get(index).filter(|tensor| end <= tensor.bytes).ok_or(io::ErrorKind::UnexpectedEof)?;
        let tensors = self.checkpoint.tensors();
        let matrix = match self.current.take() {
            Some((last, matrix)) if last == file => matrix,
            _ => tensors.matrix(&tensor.name, &tensor.shape).map_err(io::Error::other)?,
        };
        let mut row = vec![0.0; matrix.cols()];
        let first = offset as usize / F32_BYTES;
        for (at, value) in (first..).zip(into.as_chunks_mut::<F32_BYTES>().0) {
            if at == first || at.is_multiple_of(row.len()) {
                matrix.widen_row(at / row.len(), &mut row);
            }
            *value = row[at % row.len()].to_le_bytes();
        }
        self.current.replace(Some((file, matrix)));
        let view = tensors.get(&tensor.name).ok_or(io::ErrorKind::NotFound)?;
        if end == tensor.bytes {
            view.release();
        }
        view.intact().map_err(io::Error::other)
    }

    fn check_unchanged(&self, file: usize) -> Result<(), SourceError> {
        let own = self.checkpoint.weight_files().len();
        // A virtual file may come from any of the checkpoint's own files.
        let mut files = if file < own { file..file + 1 } else { 0..own };
        files.try_for_each(|file| self.files.check_unchanged(file))
    }
}
