//! Locates and reads a blob's bytes, in its own file or in ranges of checkpoint files.
//!
//! A read returns exactly the requested range or fails. Content is not verified here.

use super::error::{BlobError, io};
use crate::ids::BlobId;
use coel_os::file::FileExt;
use coel_os::page_cache::{read_resident, read_uncached};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::path::PathBuf;

/// A piece of a referenced blob.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Segment {
    /// A few bytes stored in the index itself, such as a header.
    Inline(#[serde(with = "serde_bytes")] Vec<u8>),
    /// A range of a file.
    File {
        /// The file.
        path: PathBuf,
        /// The range's start, in bytes.
        offset: u64,
        /// The range's length.
        bytes: u64,
    },
}

impl Segment {
    /// Its length in bytes.
    pub fn bytes(&self) -> u64 {
        match self {
            Self::Inline(bytes) => bytes.len() as u64,
            Self::File { bytes, .. } => *bytes,
        }
    }

    /// The same segment with an absolute path.
    pub(super) fn absolute(self) -> Result<Self, BlobError> {
        match self {
            Self::File { path, offset, bytes } => {
                let path = std::path::absolute(&path).map_err(io(&path))?;
                Ok(Self::File { path, offset, bytes })
            }
            inline => Ok(inline),
        }
    }
}

/// A blob's storage method.
#[derive(Serialize, Deserialize)]
pub(super) enum Keep {
    /// A file named after the blob's id.
    File,
    /// Ranges of existing files, read in place.
    Reference(Vec<Segment>),
}

impl Keep {
    /// For a reference, maps truncation and corruption errors to [`BlobError::SourceChanged`].
    pub fn fault(&self) -> impl Fn(BlobError) -> BlobError + use<> {
        let is_own_file = matches!(self, Self::File);
        move |error| match error {
            error if is_own_file => error,
            BlobError::Truncated { id, path, found: 0, .. } if !path.exists() => {
                BlobError::SourceChanged { id, what: format!("{} is not there", path.display()) }
            }
            BlobError::Truncated { id, path, .. } => {
                BlobError::SourceChanged { id, what: format!("{} is shorter than at its import", path.display()) }
            }
            BlobError::Corrupt { id, place, .. } => {
                BlobError::SourceChanged { id, what: format!("{place} has other bytes than those that were imported") }
            }
            error => error,
        }
    }
}

/// A blob's index record.
#[derive(Serialize, Deserialize)]
pub(super) struct Record {
    pub bytes: u64,
    pub keep: Keep,
}

/// Refuses segments that do not add up to `bytes`, or whose files are too short or gone.
pub(super) fn check(id: &BlobId, bytes: u64, segments: &[Segment]) -> Result<(), BlobError> {
    let mut total = 0u64;
    // The previous segment's file and its length, which is `None` if the file is missing.
    let mut last = None::<(&std::ffi::OsStr, Option<u64>)>;
    for segment in segments {
        total = total.saturating_add(segment.bytes());
        if let Segment::File { path, offset, bytes } = segment {
            let found = match last {
                Some((known, found)) if known == path.as_os_str() => found,
                _ => match fs::metadata(path) {
                    Ok(metadata) => Some(metadata.len()),
                    Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
                    Err(error) => return Err(io(path)(error)),
                },
            };
            last = Some((path.as_os_str(), found));
            let needed = offset.saturating_add(*bytes);
            if found.is_none_or(|length| length < needed) {
                let found = found.unwrap_or(0);
                return Err(BlobError::Truncated { id: *id, path: path.clone(), needed, found });
            }
        }
    }
    if total != bytes {
        let why = format!("its segments add up to {total} bytes instead of {bytes}");
        return Err(BlobError::Reference { id: *id, why });
    }
    Ok(())
}

/// The part of a byte range that one segment holds.
struct Piece {
    segment_index: usize,
    offset_in_segment: u64,
    offset_in_range: usize,
    len: usize,
}

/// Reads a blob piece by piece, keeping the last file open.
pub(super) struct Reader {
    id: BlobId,
    segments: Vec<Segment>,
    open: Option<(PathBuf, File)>,
    /// Whether reads should populate the page cache.
    pub caches: bool,
    /// Whether the buffers are part of resident weights, which are stored in huge pages.
    pub is_resident: bool,
}

impl Reader {
    pub fn new(id: BlobId, segments: Vec<Segment>) -> Self {
        Self { id, segments, open: None, caches: true, is_resident: false }
    }

    /// Splits `[start, start + len)` at the boundaries of the segments.
    fn pieces(&self, start: u64, len: usize) -> Vec<Piece> {
        let end = start + len as u64;
        let mut pieces = Vec::new();
        let mut at = 0u64;
        for (index, segment) in self.segments.iter().enumerate() {
            let from = at.max(start);
            let to = (at + segment.bytes()).min(end);
            if from < to {
                pieces.push(Piece {
                    segment_index: index,
                    offset_in_segment: from - at,
                    offset_in_range: (from - start) as usize,
                    len: (to - from) as usize,
                });
            }
            at += segment.bytes();
        }
        pieces
    }

    /// Fills `buffer` with the blob's bytes from `start` on.
    pub fn read_at(&mut self, start: u64, buffer: &mut [u8]) -> Result<(), BlobError> {
        let pieces = self.pieces(start, buffer.len());
        let covered: usize = pieces.iter().map(|piece| piece.len).sum();
        if covered != buffer.len() {
            let why = format!("its segments end before byte {}", start + buffer.len() as u64);
            return Err(BlobError::Reference { id: self.id, why });
        }
        for Piece { segment_index, offset_in_segment, offset_in_range, len } in pieces {
            let target = &mut buffer[offset_in_range..offset_in_range + len];
            match &self.segments[segment_index] {
                Segment::Inline(bytes) => {
                    let from = offset_in_segment as usize;
                    target.copy_from_slice(&bytes[from..from + len]);
                }
                Segment::File { path, offset, .. } => {
                    let path = path.clone();
                    let offset = offset + offset_in_segment;
                    self.read_file(path, offset, target)?;
                }
            }
        }
        Ok(())
    }

    fn read_file(&mut self, path: PathBuf, offset: u64, target: &mut [u8]) -> Result<(), BlobError> {
        if self.open.as_ref().is_none_or(|(open, _)| *open != path) {
            let file = File::open(&path).map_err(|error| match error.kind() {
                std::io::ErrorKind::NotFound => BlobError::Truncated {
                    id: self.id,
                    path: path.clone(),
                    needed: offset + target.len() as u64,
                    found: 0,
                },
                _ => io(&path)(error),
            })?;
            self.open = Some((path.clone(), file));
        }
        let Some((_, file)) = &mut self.open else {
            return Ok(());
        };
        let read_direct = if self.is_resident { read_resident } else { read_uncached };
        // If the direct read returns `false`, fall back to a read through the page cache.
        if !self.caches && read_direct(file, offset, target).map_err(io(&path))? {
            return Ok(());
        }
        match file.read_exact_at(target, offset) {
            Ok(()) => Ok(()),
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
                let found = file.metadata().map_err(io(&path))?.len();
                Err(BlobError::Truncated { id: self.id, path, needed: offset + target.len() as u64, found })
            }
            Err(error) => Err(io(&path)(error)),
        }
    }

    /// Names the files that hold a range, for error messages. An inline header before them is left out, because it is
    /// the files that may have changed.
    pub fn place(&self, start: u64, len: usize) -> String {
        let pieces = self.pieces(start, len);
        let name = |piece: &Piece| match &self.segments[piece.segment_index] {
            Segment::Inline(_) => "the index".to_string(),
            Segment::File { path, .. } => path.display().to_string(),
        };
        let is_in_file = |piece: &Piece| matches!(self.segments[piece.segment_index], Segment::File { .. });
        let first_file = pieces.iter().position(is_in_file).unwrap_or(0);
        let mut names: Vec<String> = pieces[first_file..].iter().map(name).collect();
        names.dedup();
        names.join(" and ")
    }
}
