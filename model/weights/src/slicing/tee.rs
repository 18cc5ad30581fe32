//! Hashes a part's exact blob while the part is read for slicing.
//!
//! Invariant: the digest receives each byte of the exact blob once and in order (header, then tensors), regardless of
//! the order of reads. [`TeeHasher`] rereads out-of-order bytes at the end. The caller chooses the hash function.

use std::{cell::RefCell, convert::Infallible, io};

use super::{
    part_slices::check_finite,
    source::{ReadAt, SourceError},
};
use crate::{parts::Part, slices::SliceError};

/// Read size for bytes that are only hashed.
const READ_BYTES: usize = 1 << 20;

/// An incremental hash function.
pub trait Digest {
    type Output;

    fn update(&mut self, bytes: &[u8]);

    fn finish(self) -> Self::Output;
}

/// A placeholder for sinks that need no hash.
impl Digest for Infallible {
    type Output = Infallible;

    fn update(&mut self, _: &[u8]) {
        match *self {}
    }

    fn finish(self) -> Infallible {
        self
    }
}

/// The digest of a part's exact blob. Fails on non-finite weights.
pub fn digest_part<D: Digest>(
    source: &(impl ReadAt + ?Sized),
    part: &Part,
    digest: D,
) -> Result<D::Output, SliceError> {
    Ok(TeeHasher::new(source, part, Some(digest)).finish(true)?.expect("a digest was given"))
}

/// Hashes the exact blob of a part while its tensors are read from `source`.
pub(super) struct TeeHasher<'a, S: ?Sized, D> {
    source: &'a S,
    part: &'a Part,
    progress: RefCell<Progress<D>>,
}

/// The hashed prefix of the exact blob.
struct Progress<D> {
    digest: Option<D>,
    /// The next tensor, and how many of its bytes are hashed.
    tensor: usize,
    bytes: u64,
}

impl<'a, S: ReadAt + ?Sized, D: Digest> TeeHasher<'a, S, D> {
    /// Without a `digest`, reads are only forwarded.
    pub(super) fn new(source: &'a S, part: &'a Part, mut digest: Option<D>) -> Self {
        if let Some(digest) = &mut digest {
            digest.update(&part.header());
        }
        Self { source, part, progress: RefCell::new(Progress { digest, tensor: 0, bytes: 0 }) }
    }

    /// Hashes the bytes that were not read in order, and returns the digest. With `check`, fails if those bytes hold
    /// non-finite weights.
    pub(super) fn finish(self, check: bool) -> Result<Option<D::Output>, SliceError> {
        let mut progress = self.progress.into_inner();
        let Some(digest) = &mut progress.digest else { return Ok(None) };
        let longest = self.part.tensors[progress.tensor..].iter().map(|tensor| tensor.bytes).max();
        let mut buffer = vec![0; longest.unwrap_or(0).min(READ_BYTES as u64) as usize];
        for tensor in &self.part.tensors[progress.tensor..] {
            let mut done = std::mem::take(&mut progress.bytes);
            while done < tensor.bytes {
                let piece = &mut buffer[..(tensor.bytes - done).min(READ_BYTES as u64) as usize];
                let read = self.source.read_at(tensor.file, tensor.offset + done, piece);
                read.map_err(|source| SliceError::Read { tensor: tensor.name.clone(), source })?;
                if check {
                    check_finite(tensor, done, piece)?;
                }
                digest.update(piece);
                done += piece.len() as u64;
            }
        }
        Ok(progress.digest.map(D::finish))
    }
}

impl<S: ReadAt + ?Sized, D: Digest> ReadAt for TeeHasher<'_, S, D> {
    fn read_at(&self, file: usize, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.source.read_at(file, offset, into)?;
        let Progress { digest, tensor: index, bytes } = &mut *self.progress.borrow_mut();
        if let Some(digest) = digest
            && let Some(tensor) = self.part.tensors.get(*index)
            && (tensor.file, tensor.offset + *bytes) == (file, offset)
            && *bytes + into.len() as u64 <= tensor.bytes
        {
            digest.update(into);
            *bytes += into.len() as u64;
            if *bytes == tensor.bytes {
                (*index, *bytes) = (*index + 1, 0);
            }
        }
        Ok(())
    }

    fn check_unchanged(&self, file: usize) -> Result<(), SourceError> {
        self.source.check_unchanged(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        matrix::DType,
        memory::WeightBytes,
        parts::{PartKind, TensorRange},
    };

    impl Digest for Vec<u8> {
        type Output = Vec<u8>;

        fn update(&mut self, bytes: &[u8]) {
            self.extend_from_slice(bytes);
        }

        fn finish(self) -> Vec<u8> {
            self
        }
    }

    /// Two tensors of four and of two weights in one file, the second one first.
    fn part() -> (Part, [WeightBytes; 1]) {
        let tensor = |name: &str, offset, bytes| TensorRange {
            name: name.into(),
            dtype: DType::BF16,
            shape: vec![bytes as usize / 2],
            file: 0,
            offset,
            bytes,
        };
        let tensors = vec![tensor("a", 4, 8), tensor("b", 0, 4)];
        let part = Part { kind: PartKind::Trunk { name: "head".into() }, tensors };
        (part, [(1..13).collect::<Vec<u8>>().into()])
    }

    #[test]
    fn every_byte_is_hashed_once_in_whichever_order_it_is_read() {
        let (part, files) = part();
        let expected = [&part.header()[..], &[5, 6, 7, 8, 9, 10, 11, 12, 1, 2, 3, 4]].concat();
        let orders: [&[(u64, usize)]; 5] = [
            &[],
            &[(4, 8), (0, 4)],
            &[(0, 4), (4, 2), (6, 6)],
            &[(4, 4), (4, 4), (6, 6)], // Repeated and overlapping reads.
            &[(4, 12 - 4), (2, 2)],
        ];
        for order in orders {
            let tee = TeeHasher::new(&files[..], &part, Some(Vec::new()));
            for &(offset, bytes) in order {
                let mut read = vec![0; bytes];
                tee.read_at(0, offset, &mut read).unwrap();
                assert_eq!(read[0], offset as u8 + 1);
            }
            assert_eq!(tee.finish(true).unwrap().unwrap(), expected, "{order:?}");
        }
    }

    #[test]
    fn unread_bytes_are_checked_for_finiteness_on_request() {
        let (part, _) = part();
        let mut bytes = vec![0; 12];
        bytes[2..4].copy_from_slice(&[0x80, 0x7f]);
        let files = [WeightBytes::from(bytes)];
        let tee = |check| TeeHasher::new(&files[..], &part, Some(Vec::new())).finish(check);
        let error = tee(true).unwrap_err();
        assert!(matches!(&error, SliceError::NotFinite { tensor, row: 0, column: 1 } if tensor == "b"), "{error}");
        assert!(tee(false).is_ok());
    }
}
