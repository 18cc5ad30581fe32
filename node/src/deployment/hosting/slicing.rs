//! Makes slices locally from exact weights, instead of fetching them.
//!
//! Slicing is deterministic, so a correct slice matches its hash in the manifest, and [`make_slices`] keeps no other. The
//! exact weights therefore need no verification beforehand, and are verified only after a failure, to find its cause.
//! Memory use does not grow with the size of the part. The caller decides whether to slice or to fetch.

use std::convert::Infallible;
use std::io::{self, Write};

use coel_store::{BlobEntry, BlobError, Blobs, Draft, Slice, Slices};
use coel_transfer::exact::ExactBlob;
use coel_weights::error::LoadError;
use coel_weights::parts::PartKind;
use coel_weights::slices::SliceError;
use coel_weights::slicing::SourceError;
use coel_weights::slicing::writer::{Kept, Made, PartError, SliceSink, slice_parts};

/// Why slices were not made.
#[derive(Debug, thiserror::Error)]
pub enum MakeError {
    #[error(transparent)]
    Blob(#[from] BlobError),
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    Slice(#[from] SliceError),
    #[error(transparent)]
    Source(#[from] SourceError),
}

/// Makes and stores the `wanted` slices of a part. Blocks while it reads and slices the part.
///
/// # Errors
/// [`MakeError`]. Some of the wanted slices may still have been stored.
pub fn make_slices(blobs: &Blobs, part: PartKind, slices: &Slices, wanted: &[Slice]) -> Result<(), MakeError> {
    let made = try_make(blobs, part, slices, wanted);
    if made.is_err() {
        blobs.verify(&slices.exact)?;
    }
    made
}

fn try_make(blobs: &Blobs, part: PartKind, slices: &Slices, wanted: &[Slice]) -> Result<(), MakeError> {
    let source = ExactBlob::open(blobs, &slices.exact)?;
    let part = source.part(part)?;
    slice_parts(&[part], &source, &mut ManifestSink { blobs, slices, wanted }, |_, _| Ok(()))
}

/// A sink that stores the `wanted` slices of one part if they match the manifest.
struct ManifestSink<'a> {
    blobs: &'a Blobs,
    slices: &'a Slices,
    wanted: &'a [Slice],
}

impl SliceSink for ManifestSink<'_> {
    type Writer = Out;
    type Digest = Infallible;
    type Error = MakeError;

    fn digest(&self) -> Option<Infallible> {
        None
    }

    fn kept(&mut self, _: usize) -> Result<Kept, MakeError> {
        Ok(Kept::Nothing)
    }

    fn begin(&mut self, _: usize) -> Result<Option<[Out; 2]>, MakeError> {
        let out = |slice, entry: &Option<BlobEntry>| match entry {
            Some(entry) if self.wanted.contains(&slice) => {
                self.blobs.draft().map(|draft| Out(Some((draft, entry.clone()))))
            }
            _ => Ok(Out(None)),
        };
        Ok(Some([out(Slice::Base, &self.slices.base)?, out(Slice::Refine, &self.slices.refine)?]))
    }

    fn finish(&mut self, _: usize, made: Made<Out>, _: Option<Infallible>) -> Result<(), MakeError> {
        let Made::Slices(written) = made else { return Ok(()) };
        for (draft, entry) in written.into_iter().filter_map(|out| out.0) {
            self.blobs.keep_as(draft, &entry)?;
        }
        Ok(())
    }

    fn fail(&mut self, error: PartError<MakeError>) -> MakeError {
        match error {
            PartError::Slice { source, .. } => source.into(),
            PartError::Source(error) => error.into(),
            PartError::Sink(error) => error,
        }
    }
}

/// A slice's temporary file, and the blob that it should become. `None` if the slice is not wanted.
struct Out(Option<(Draft, BlobEntry)>);

impl Write for Out {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.as_mut().map_or(Ok(bytes.len()), |(draft, _)| draft.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.as_mut().map_or(Ok(()), |(draft, _)| draft.flush())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use coel_weights::checkpoint::Checkpoint;
    use coel_weights::parts::parts;
    use coel_weights::slicing::part_slices::write_part;

    use super::*;

    /// Stores the exact blob of the bundled model's last expert in `blobs`, and returns its kind and expected slices.
    fn expert(blobs: &Blobs) -> (PartKind, Slices) {
        let checkpoint = Checkpoint::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/fixture")).unwrap();
        let part = parts(&checkpoint).pop().unwrap();
        let file = std::fs::read(&checkpoint.weight_files()[part.tensors[0].file]).unwrap();
        let data = part.tensors.iter().flat_map(|t| &file[t.offset as usize..][..t.bytes as usize]);
        let exact: Vec<u8> = part.header().iter().chain(data).copied().collect();
        let (mut base, mut refine) = (Vec::new(), Vec::new());
        let files = [std::fs::File::open(&checkpoint.weight_files()[0]).unwrap()];
        write_part(&part, &files[..], &mut base, &mut refine).unwrap();
        let slices = Slices {
            exact: blobs.put(&exact).unwrap(),
            base: Some(BlobEntry::of(&base)),
            refine: Some(BlobEntry::of(&refine)),
        };
        (part.kind, slices)
    }

    #[test]
    fn slices_must_match_the_manifest() {
        let dir = tempfile::tempdir().unwrap();
        let blobs = Blobs::open(dir.path()).unwrap();
        let (kind, slices) = expert(&blobs);
        let (base, refine) = (slices.base.clone().unwrap(), slices.refine.clone().unwrap());
        make_slices(&blobs, kind.clone(), &slices, &[Slice::Refine]).unwrap();
        assert_eq!((blobs.has(&base.id), blobs.verify(&refine).is_ok()), (false, true));
        make_slices(&blobs, kind.clone(), &slices, &[Slice::Base, Slice::Refine]).unwrap();
        blobs.verify(&base).unwrap();
        assert_eq!(blobs.usage().used_bytes, slices.blobs().map(|blob| blob.bytes).sum::<u64>());

        // A slice that does not match the manifest is rejected.
        let other = Slices { base: Some(BlobEntry::of(b"another format's")), ..slices };
        let refused = make_slices(&blobs, kind, &other, &[Slice::Base]).unwrap_err();
        assert!(matches!(refused, MakeError::Blob(BlobError::MadeOther { .. })), "{refused}");
    }

    #[test]
    fn damaged_exact_weights_are_reported_and_yield_no_slices() {
        let dir = tempfile::tempdir().unwrap();
        let blobs = Blobs::open(dir.path()).unwrap();
        let (kind, slices) = expert(&blobs);
        let exact = slices.exact.id.to_string();
        let path = dir.path().join("blobs").join(&exact[..2]).join(&exact);
        let whole = std::fs::read(&path).unwrap();
        // Flip one bit in the header, and then one in the exponent of a weight.
        for at in [20, (whole.len() / 2) | 1] {
            let mut spoilt = whole.clone();
            spoilt[at] ^= 0x40;
            std::fs::write(&path, spoilt).unwrap();
            let refused = make_slices(&blobs, kind.clone(), &slices, &[Slice::Base, Slice::Refine]).unwrap_err();
            assert!(
                matches!(refused, MakeError::Blob(BlobError::Corrupt { id, .. }) if id == slices.exact.id),
                "{refused}"
            );
        }
        assert_eq!(blobs.usage().used_bytes, slices.exact.bytes, "nothing is left of it");
        blobs.remove(&slices.exact.id).unwrap();
        let missing = make_slices(&blobs, kind, &slices, &[Slice::Base]).unwrap_err();
        assert!(matches!(missing, MakeError::Blob(BlobError::Missing { .. })), "{missing}");
    }
}
