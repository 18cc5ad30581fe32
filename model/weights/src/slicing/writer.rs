//! The resumable loop that slices a model part by part.
//!
//! [`slice_parts`] orders and skips parts, reports progress and checks the source for changes. A [`SliceSink`], such as
//! a folder or a node's blob store, stores the slices and finds finished parts again.
//!
//! Invariants: a part reaches [`finish`](SliceSink::finish) only after it was read completely from unchanged files, and
//! memory use is independent of the size and number of parts.

use std::io::Write;

use super::{
    part_slices::write_part,
    source::{ReadAt, SourceError},
    tee::{Digest, TeeHasher},
};
use crate::{
    parts::{Part, PartKind},
    slices::SliceError,
};

/// The state of a part in a sink before slicing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kept {
    /// Complete, so the part is skipped.
    Whole,
    /// Slices exist, possibly of other weights. [`SliceSink::belongs`] decides once the exact weights are hashed.
    Slices,
    Nothing,
}

/// The outcome of slicing a part.
#[derive(Debug)]
pub enum Made<W> {
    /// The fully written base and refine slices.
    Slices([W; 2]),
    /// The existing slices match the part.
    Kept,
    /// The part is stored only at exact precision.
    ExactOnly,
}

/// A failure to slice one part.
#[derive(Debug)]
pub enum PartError<E> {
    /// Quantizing, reading or writing failed.
    Slice { part: PartKind, source: SliceError },
    /// The checkpoint changed or became unreadable.
    Source(SourceError),
    /// An error of the sink.
    Sink(E),
}

impl<E> From<SourceError> for PartError<E> {
    fn from(error: SourceError) -> Self {
        Self::Source(error)
    }
}

/// A sink's hash of a part's exact blob.
pub type DigestOf<K> = <<K as SliceSink>::Digest as Digest>::Output;

/// A destination for slices. Parts are identified by index.
pub trait SliceSink {
    /// Receives one slice. Dropping it before [`finish`](Self::finish) discards the output.
    type Writer: Write;
    /// Hashes a part's exact blob as it is read.
    type Digest: Digest;
    type Error;

    /// A hasher for the next part's exact blob; `None` if no hash is needed.
    fn digest(&self) -> Option<Self::Digest>;

    /// The part to slice first.
    fn first(&self) -> Option<usize> {
        None
    }

    /// The stored state of a part. Called once per part, right before it would be sliced.
    fn kept(&mut self, index: usize) -> Result<Kept, Self::Error>;

    /// Whether the stored slices were made from the exact blob with this digest.
    fn belongs(&mut self, _index: usize, _exact: &DigestOf<Self>) -> bool {
        false
    }

    /// Opens writers for a part's base and refine slices; `None` to store the part only at exact precision.
    fn begin(&mut self, index: usize) -> Result<Option<[Self::Writer; 2]>, Self::Error>;

    /// Whether to fall back to exact precision after this slicing error, instead of failing.
    fn holds_exactly(&mut self, _index: usize, _why: &SliceError) -> bool {
        false
    }

    /// Stores a part. `exact` is set if [`digest`](Self::digest) returned a hasher.
    fn finish(
        &mut self,
        index: usize,
        made: Made<Self::Writer>,
        exact: Option<DigestOf<Self>>,
    ) -> Result<(), Self::Error>;

    /// Completes any work that `finish` deferred.
    fn flush(&mut self) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Converts an error to the sink's type. Open writers have already been dropped.
    fn fail(&mut self, error: PartError<Self::Error>) -> Self::Error;
}

/// Slices all `parts` from `source`, except those that `sink` already has. `progress` gets the weight bytes done and
/// their total; its error stops the loop between two parts.
///
/// # Errors
/// The sink's error. Repeating the call skips the parts that the sink has stored.
pub fn slice_parts<S: ReadAt + ?Sized, K: SliceSink>(
    parts: &[Part],
    source: &S,
    sink: &mut K,
    mut progress: impl FnMut(u64, u64) -> Result<(), K::Error>,
) -> Result<(), K::Error> {
    let mut done = 0;
    let total = parts.iter().map(Part::data_bytes).sum();
    let first = sink.first();
    let others = (0..parts.len()).filter(|index| Some(*index) != first);
    for index in first.into_iter().chain(others) {
        progress(done, total)?;
        let sliced = slice_part(parts, index, source, sink);
        sliced.map_err(|error| sink.fail(error))?;
        done += parts[index].data_bytes();
    }
    sink.flush().map_err(|error| sink.fail(PartError::Sink(error)))?;
    progress(total, total)
}

/// Slices one part into `sink`, unless the sink already has its slices.
fn slice_part<S: ReadAt + ?Sized, K: SliceSink>(
    parts: &[Part],
    index: usize,
    source: &S,
    sink: &mut K,
) -> Result<(), PartError<K::Error>> {
    let part = &parts[index];
    let failed = |source| PartError::Slice { part: part.kind.clone(), source };
    let kept = sink.kept(index).map_err(PartError::Sink)?;
    if kept == Kept::Whole {
        return Ok(());
    }
    let hashing_reader = |sink: &K| TeeHasher::new(source, part, sink.digest());
    if kept == Kept::Slices {
        // Hash the exact weights without slicing them, to learn whether the stored slices were made from them.
        let exact = hashing_reader(sink).finish(true).map_err(failed)?;
        if exact.as_ref().is_some_and(|exact| sink.belongs(index, exact)) {
            check_unchanged(part, source)?;
            return sink.finish(index, Made::Kept, exact).map_err(PartError::Sink);
        }
    }
    let mut reader = hashing_reader(sink);
    let mut made = Made::ExactOnly;
    if let Some([mut base, mut refine]) = sink.begin(index).map_err(PartError::Sink)? {
        match write_part(part, &reader, &mut base, &mut refine) {
            Ok(()) => made = Made::Slices([base, refine]),
            // Slicing stopped midway, so restart the hash: `finish` must check the remaining weights.
            Err(why) if sink.holds_exactly(index, &why) => reader = hashing_reader(sink),
            Err(error) => return Err(failed(error)),
        }
    }
    // Encoding checks that every weight is finite. If the part was not encoded, the hashing pass checks that instead.
    let exact = reader.finish(matches!(made, Made::ExactOnly)).map_err(failed)?;
    check_unchanged(part, source)?;
    sink.finish(index, made, exact).map_err(PartError::Sink)
}

/// Checks the files that a part was read from.
fn check_unchanged(part: &Part, source: &(impl ReadAt + ?Sized)) -> Result<(), SourceError> {
    let mut last_checked = None;
    for tensor in &part.tensors {
        if last_checked != Some(tensor.file) {
            source.check_unchanged(tensor.file)?;
            last_checked = Some(tensor.file);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
