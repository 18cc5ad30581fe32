//! Makes the Q4 and Q8 slices of a model from its exact blobs.
//!
//! Slices are recorded under their exact blob's id, so an interrupted run resumes, and models share the slices of
//! identical parts.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use coel_placement::ids::{to_model, to_store};
use coel_placement::size::Size;
use coel_store::{
    BlobEntry, BlobError, BlobHasher, Blobs, Manifest, NewPart, NewSlices, Rounded, Slices, free_disk_bytes,
};
use coel_transfer::exact::ExactBlob;
use coel_weights::config::ModelSpec;
use coel_weights::parts::{Part, PartKind};
use coel_weights::slices::SliceError;
use coel_weights::slicing::part_slices::{part_bytes, write_part};
use coel_weights::slicing::quantized::ExactOnly;
use tracing::warn;

use super::workspace::{WorkError, Workspace};
use crate::catalog::blob_users::slices_key;
use crate::catalog::progress::{Phase, Unit};

/// The size of a batch. Larger batches need fewer index syncs, but lose more work when they are interrupted.
const BATCH_BYTES: u64 = 64 << 20;
/// Limits the parts in a batch, because each one keeps two files open.
const BATCH_PARTS: usize = 32;
/// Extra disk space for the blob index.
const INDEX_BYTES: u64 = 4 << 20;
pub(super) const STEP: &Phase = &Phase::counting("slicing weights", Unit::Bytes);

/// The lengths of a part's base and refine slice, if it has any.
pub(super) type SliceBytes = Option<[u64; 2]>;

/// Why a model's slices do not fit this node's disk.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RoomError {
    #[error(
        "the slices of this model need {} more, and the disk budget (--disk) is {} with {} used: {} is missing. Raise \
         --disk and import again to resume",
        Size(*.needed_bytes), Size(*.budget_bytes), Size(*.used_bytes), Rounded::Up(*.missing_bytes)
    )]
    Budget { needed_bytes: u64, budget_bytes: u64, used_bytes: u64, missing_bytes: u64 },
    #[error(
        "the slices of this model need {} more in {}, where {} is free: {} is missing. Free some space there, or give the \
         node a data folder on a larger disk, and import again to resume",
        Size(*.needed_bytes), .folder.display(), Size(*.free_bytes), Rounded::Up(needed_bytes - free_bytes)
    )]
    FileSystem { folder: PathBuf, needed_bytes: u64, free_bytes: u64 },
    /// The free space cannot be read.
    #[error("{}: {cause}", .folder.display())]
    Unmeasured { folder: PathBuf, cause: io::Error },
}

/// The slice lengths that these parts will have, in manifest order.
pub(super) fn announce(spec: &ModelSpec, parts: &[Part]) -> Vec<SliceBytes> {
    let exact_only = ExactOnly::of(spec, parts);
    let mut sorted = Vec::from_iter(parts);
    // Trunk parts have the key `None`, so they come first and keep their order.
    sorted.sort_by_key(|part| part.expert().map(to_store));
    let bytes = |part: &Part| if exact_only.includes(part) { None } else { part_bytes(part).ok() };
    sorted.into_iter().map(|part| bytes(part).map(|bytes| [bytes.base, bytes.refine])).collect()
}

/// The parts of a manifest, in its order.
pub(super) fn kinds(manifest: &Manifest) -> Vec<PartKind> {
    let trunk = manifest.trunk.iter().map(|part| PartKind::Trunk { name: part.name.clone() });
    trunk.chain(manifest.experts.keys().map(|expert| PartKind::Expert(to_model(*expert)))).collect()
}

/// Adds to `manifest` the slices that earlier runs have kept, and returns the bytes of those that it still lacks.
pub(super) fn resume(blobs: &Blobs, manifest: &mut Manifest, announced: &[SliceBytes]) -> u64 {
    let mut missing_bytes = 0;
    for (slices, bytes) in manifest.slices_mut().zip(announced) {
        let Some([base, refine]) = bytes.filter(|_| slices.base.is_none()) else { continue };
        match blobs.noted(&slices_key(&slices.exact)) {
            Ok(Some(noted)) => *slices = noted,
            _ => missing_bytes += base + refine,
        }
    }
    missing_bytes
}

/// Checks that the disk budget and the file system of `folder` hold this many bytes of slices.
pub(super) fn check_room(blobs: &Blobs, folder: &Path, bytes: u64) -> Result<(), RoomError> {
    let usage = blobs.usage();
    if let Some(budget_bytes) = usage.budget_bytes
        && let Some(room) = usage.room_bytes()
        && bytes > room
    {
        let used_bytes = usage.used_bytes;
        return Err(RoomError::Budget { needed_bytes: bytes, budget_bytes, used_bytes, missing_bytes: bytes - room });
    }
    let needed_bytes = if bytes == 0 { 0 } else { bytes + INDEX_BYTES + Blobs::RESERVE_BYTES };
    let free_bytes = free_disk_bytes(folder).map_err(|cause| RoomError::Unmeasured { folder: folder.into(), cause })?;
    if needed_bytes > free_bytes {
        return Err(RoomError::FileSystem { folder: folder.into(), needed_bytes, free_bytes });
    }
    Ok(())
}

/// Makes the announced slices that `manifest` lacks. They are stored if their exact blob is local and `may_store` is
/// set. Otherwise only their hashes are computed, and the nodes that need the slices make them again.
pub(super) fn complete(
    workspace: &mut dyn Workspace,
    manifest: &mut Manifest,
    announced: &[SliceBytes],
    may_store: bool,
) -> Result<(), WorkError> {
    let blobs = workspace.blobs().clone();
    let kinds = kinds(manifest);
    let total = manifest.slices().map(|slices| slices.exact.bytes).sum::<u64>();
    let parts = manifest.slices_mut().zip(kinds).zip(announced);
    let unsliced: Vec<_> = parts.filter(|((slices, _), bytes)| slices.base.is_none() && bytes.is_some()).collect();
    let mut done = total - unsliced.iter().map(|((slices, _), _)| slices.exact.bytes).sum::<u64>();
    let mut batch = Vec::new();
    let mut batch_bytes = 0;
    for ((slices, kind), bytes) in unsliced {
        workspace.report(STEP, done, total);
        workspace.pause()?;
        let exact = slices.exact.clone();
        let failed = |error: BlobError| WorkError::of_part(&kind, error);
        let loan = workspace.obtain(&kind, &exact)?;
        done += exact.bytes;
        let is_borrowed = loan.is_some();
        if is_borrowed || !may_store {
            let hashers = [HashWriter::default(), HashWriter::default()];
            if let Some([HashWriter(base), HashWriter(refine)]) = write(&blobs, &kind, &exact, hashers)? {
                slices.base = Some(base.finish());
                slices.refine = Some(refine.finish());
            }
            continue;
        }
        let drafts = [blobs.draft().map_err(failed)?, blobs.draft().map_err(failed)?];
        let Some(drafts) = write(&blobs, &kind, &exact, drafts)? else { continue };
        let key = slices_key(&exact);
        let segments = blobs.segments(&exact).map_err(failed)?;
        batch.push((slices, NewPart { key, exact: (exact, segments), slices: NewSlices::Made(drafts) }));
        batch_bytes += bytes.iter().flatten().sum::<u64>();
        if batch_bytes >= BATCH_BYTES || batch.len() >= BATCH_PARTS {
            keep(workspace, std::mem::take(&mut batch))?;
            batch_bytes = 0;
        }
    }
    keep(workspace, batch)?;
    workspace.report(STEP, total, total);
    Ok(())
}

fn keep(workspace: &mut dyn Workspace, batch: Vec<(&mut Slices, NewPart)>) -> Result<(), WorkError> {
    // Check for cancellation first, so that nothing is stored for a model that has been removed meanwhile.
    workspace.pause()?;
    let (entries, parts): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
    let kept = workspace.blobs().keep(parts)?;
    entries.into_iter().zip(kept).for_each(|(entry, slices)| *entry = slices);
    Ok(())
}

/// Writes a part's base and refine slice. `None` if its weights are outside the range of the slice format.
fn write<W: Write>(
    blobs: &Blobs,
    kind: &PartKind,
    exact: &BlobEntry,
    mut out: [W; 2],
) -> Result<Option<[W; 2]>, WorkError> {
    let source = ExactBlob::open(blobs, exact).map_err(|error| WorkError::of_part(kind, error))?;
    let part = source.part(kind.clone()).map_err(|error| WorkError::of_part(kind, error))?;
    let [base, refine] = &mut out;
    let written = write_part(&part, &source, base, refine);
    // Verify last, so that a change during slicing is detected too.
    blobs.verify(exact).map_err(|error| WorkError::of_part(kind, error))?;
    match written {
        Ok(()) => Ok(Some(out)),
        Err(why @ SliceError::Range { .. }) => {
            warn!(part = %kind, %why, "cannot slice this part; keeping it exact only");
            Ok(None)
        }
        Err(error) => Err(WorkError::of_part(kind, error)),
    }
}

#[derive(Default)]
struct HashWriter(BlobHasher);

impl Write for HashWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
