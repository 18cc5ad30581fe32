//! Splits a checkpoint into exact blobs that reference its files in place.
//!
//! Hashed parts are committed in batches, so an interrupted import resumes. A recorded hash is valid only while its
//! files have the same paths, lengths and modification times.

use std::path::PathBuf;

use coel_placement::ids::to_store;
use coel_store::{BlobEntry, BlobError, Blobs, CHUNK_BYTES, Manifest, NewPart, NewSlices, PartKey, Segment, Slices};
use coel_weights::checkpoint::Checkpoint;
use coel_weights::memory::FileVersion;
use coel_weights::parts::{Part, PartKind, parts};
use coel_weights::slices::SliceError;
use coel_weights::slicing::writer::PartError;
use coel_weights::slicing::{ReadAt, SourceError, SourceFiles};

use super::OnStep;
use super::ahead::Ahead;
use super::hash::hash_parts;
use crate::catalog::progress::Phase;

/// Limits of a commit batch. Each batch costs one index sync, but larger ones lose more work on interruption.
const BATCH_BYTES: u64 = 128 << 20;
const BATCH_PARTS: usize = 1024;

/// An error in hashing a checkpoint.
#[derive(Debug, thiserror::Error)]
pub enum CutError {
    /// The weights are invalid.
    #[error("{part}: {source}")]
    Slice { part: PartKind, source: SliceError },
    /// A weight file or the blob folder cannot be read, or a weight file has changed.
    #[error(transparent)]
    Source(#[from] SourceError),
    /// The blobs cannot be stored.
    #[error(transparent)]
    Keep(#[from] BlobError),
    /// The node is stopping.
    #[error("the node is stopping; import again once it is up to resume")]
    Stopped,
}

/// The slices of a part in a manifest.
pub fn slices_in<'a>(manifest: &'a Manifest, part: &PartKind) -> Option<&'a Slices> {
    match part {
        PartKind::Trunk { name } => manifest.trunk.iter().find(|part| part.name == *name).map(|part| &part.slices),
        PartKind::Expert(expert) => manifest.experts.get(&to_store(*expert)),
    }
}

/// Whether `parts` match the manifest's parts in kind and length.
pub fn are_parts_of(manifest: &Manifest, parts: &[Part]) -> bool {
    let is_there = |part: &Part| {
        let bytes = part.header().len() as u64 + part.data_bytes();
        slices_in(manifest, &part.kind).is_some_and(|slices| slices.exact.bytes == bytes)
    };
    parts.len() == manifest.trunk.len() + manifest.experts.len() && parts.iter().all(is_there)
}

/// An open checkpoint whose parts are to be hashed.
pub struct Cut<'a> {
    paths: &'a [PathBuf],
    source: SourceFiles,
    parts: Vec<Part>,
    keys: Vec<PartKey>,
    blobs: &'a Blobs,
}

impl<'a> Cut<'a> {
    /// Opens the weight files of `checkpoint`, to be cut into `blobs`.
    ///
    /// # Errors
    /// [`CutError::Source`].
    pub fn new(checkpoint: &'a Checkpoint, blobs: &'a Blobs) -> Result<Self, CutError> {
        Self::of_files(checkpoint.weight_files(), parts(checkpoint), blobs)
    }

    /// Like [`Self::new`], for `parts` whose tensors are in the files at `paths`.
    pub fn of_files(paths: &'a [PathBuf], parts: Vec<Part>, blobs: &'a Blobs) -> Result<Self, CutError> {
        let source = SourceFiles::open(paths)?;
        let keys = source.part_keys(&parts);
        Ok(Self { paths, source, keys, parts, blobs })
    }

    pub fn parts(&self) -> &[Part] {
        &self.parts
    }

    /// The blobs of all parts, if they were hashed before and their files have not changed.
    pub fn recorded(&self) -> Option<Vec<Slices>> {
        self.keys.iter().map(|key| self.blobs.noted(key).ok()?).collect()
    }

    /// A quick check for the model of `manifest`: the parts have the same lengths, and each trunk part has the same
    /// first megabyte. It cannot distinguish models that differ only in experts.
    ///
    /// # Errors
    /// [`CutError::Source`].
    pub fn could_be(&self, manifest: &Manifest) -> Result<bool, CutError> {
        if !are_parts_of(manifest, &self.parts) {
            return Ok(false);
        }
        for part in self.parts.iter().filter(|part| part.expert().is_none()) {
            let mut first_chunk = part.header();
            for tensor in &part.tensors {
                let start = first_chunk.len();
                let wanted = (CHUNK_BYTES.saturating_sub(start) as u64).min(tensor.bytes) as usize;
                first_chunk.resize(start + wanted, 0);
                let read = self.source.read_at(tensor.file, tensor.offset, &mut first_chunk[start..]);
                let path = || self.paths[tensor.file].clone();
                read.map_err(|source| SourceError::Io { path: path(), source })?;
            }
            first_chunk.truncate(CHUNK_BYTES);
            if slices_in(manifest, &part.kind).is_none_or(|slices| !slices.exact.chunk_matches(0, &first_chunk)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Hashes the parts that were not hashed before, and returns the blobs of all parts. The result includes slices
    /// only for parts that an earlier release recorded.
    ///
    /// # Errors
    /// [`CutError`]. Committed batches are reused by the next attempt.
    pub fn run(
        &self,
        ahead: &Ahead,
        progress: OnStep<'_>,
        stopped: &dyn Fn() -> bool,
    ) -> Result<Vec<Slices>, CutError> {
        let versions: Vec<_> = self.paths.iter().map(|path| (path, FileVersion::of(path))).collect();
        let mut part_blobs = self.keys.iter().map(|key| self.blobs.noted(key)).collect::<Result<Vec<_>, _>>()?;
        let mut unhashed: Vec<_> = (0..part_blobs.len()).filter(|index| part_blobs[*index].is_none()).collect();
        let total: u64 = self.parts.iter().map(Part::data_bytes).sum();
        let mut done = total - unhashed.iter().map(|index| self.parts[*index].data_bytes()).sum::<u64>();
        ahead
            .announce(part_blobs.iter().enumerate().filter_map(|(index, noted)| Some((index, &noted.as_ref()?.exact))));
        ahead.sort(&self.parts, &mut unhashed);
        let mut batch = Vec::new();
        let mut committed = done;
        let mut parts_left = unhashed.len();
        let hashed = hash_parts(&self.parts, &self.source, self.paths, &unhashed, ahead, |index, exact| {
            batch.push((index, self.part(index, exact)));
            done += self.parts[index].data_bytes();
            parts_left -= 1;
            if done - committed >= BATCH_BYTES || batch.len() >= BATCH_PARTS || parts_left == 0 {
                let (indices, parts): (Vec<usize>, Vec<_>) = batch.drain(..).unzip();
                // The store records the stamps of the files now at these paths. Check that they are still the files
                // that were hashed.
                if let Some((path, _)) = versions.iter().find(|(path, version)| FileVersion::of(path) != *version) {
                    return Err(CutError::from(SourceError::Changed { path: path.to_path_buf() }));
                }
                let blobs = self.blobs.keep(parts)?;
                ahead.announce(indices.iter().copied().zip(blobs.iter().map(|slices| &slices.exact)));
                for (index, slices) in indices.into_iter().zip(blobs) {
                    part_blobs[index] = Some(slices);
                }
                committed = done;
            }
            progress(&Phase::bytes("hashing weights"), done, total);
            if stopped() { Err(CutError::Stopped) } else { Ok(()) }
        });
        if hashed.is_ok() {
            ahead.flush();
        }
        ahead.stop();
        hashed.map_err(|error| match error {
            PartError::Slice { part, source } => CutError::Slice { part, source },
            PartError::Source(error) => error.into(),
            PartError::Sink(error) => error,
        })?;
        Ok(part_blobs.into_iter().map(|slices| slices.expect("every part was noted or hashed")).collect())
    }

    /// A part whose exact blob references the checkpoint's files.
    fn part(&self, index: usize, exact: BlobEntry) -> NewPart {
        let part = &self.parts[index];
        let mut segments = vec![Segment::Inline(part.header())];
        segments.extend(part.tensors.iter().map(|tensor| Segment::File {
            path: self.paths[tensor.file].clone(),
            offset: tensor.offset,
            bytes: tensor.bytes,
        }));
        NewPart { key: self.keys[index], exact: (exact, segments), slices: NewSlices::None }
    }
}

#[cfg(test)]
mod tests;
