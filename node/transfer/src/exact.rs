//! Blobs that lie here, read in place: as slicing reads an exact one, and as tensors.
//!
//! Owns [`ExactBlob`] and [`mapped_tensors`]. The bytes are not verified: the caller has just done so, or checks what comes out.

use std::cell::RefCell;
use std::io;

use coel_model::weights::error::LoadError;
use coel_model::weights::memory::WeightBytes;
use coel_model::weights::parts::{Part, PartKind};
use coel_model::weights::slicing::ReadAt;
use coel_model::weights::tensors::Tensors;
use coel_store::{BlobEntry, BlobError, BlobReader, Blobs, Segment};

/// An open exact blob.
pub struct ExactBlob {
    reader: RefCell<BlobReader>,
    bytes: u64,
}

impl ExactBlob {
    /// Opens a blob that is held.
    ///
    /// # Errors
    /// [`BlobError`].
    pub fn open(blobs: &Blobs, entry: &BlobEntry) -> Result<Self, BlobError> {
        Ok(Self { reader: RefCell::new(blobs.reader(entry)?), bytes: entry.bytes })
    }

    /// The part that it holds, whose tensors lie in file 0, the blob.
    ///
    /// # Errors
    /// [`LoadError`] if this is no exact blob.
    pub fn part(&self, kind: PartKind) -> Result<Part, LoadError> {
        Part::of_blob(kind, self.bytes, |offset, into| self.read_at(0, offset, into))
    }
}

impl ReadAt for ExactBlob {
    fn read_at(&self, _: usize, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.reader.borrow_mut().read_at(offset, into).map_err(io::Error::other)
    }
}

/// The tensors of a blob where they lie in files: none of them is in memory. Messages call it `what`.
///
/// # Errors
/// In words, where the files are gone or are no blob of weights.
pub fn mapped_tensors(blobs: &Blobs, entry: &BlobEntry, what: &str) -> Result<Tensors, String> {
    let segments = blobs.lies_in(entry).map_err(|error| error.to_string())?;
    let pieces = segments.into_iter().map(mapped).collect::<Result<Vec<_>, _>>()?;
    Tensors::parse_pieces(&pieces, what).map_err(|error| error.to_string())
}

fn mapped(segment: Segment) -> Result<WeightBytes, String> {
    match segment {
        Segment::Inline(bytes) => Ok(WeightBytes::from(bytes)),
        Segment::File { path, offset, bytes } => {
            let file = WeightBytes::map_sparsely(&path).map_err(|error| format!("{}: {error}", path.display()))?;
            let (from, to) = (offset as usize, offset.saturating_add(bytes) as usize);
            file.slice(from..to).ok_or_else(|| format!("{} has become shorter", path.display()))
        }
    }
}
