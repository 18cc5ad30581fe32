//! Downloads parts of a checkpoint into this node's blob store.
//!
//! The exact blob is downloaded first, each byte once, and slices are derived from the local copy. Exact weights in the
//! Hugging Face cache are referenced in place, as in an import. Invariant: a part is recorded only after all its blobs
//! are on disk, and is not pulled again while they stay there.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_base::system::run_blocking;
use coel_store::{
    BlobEntry, BlobError, BlobHasher, BlobId, Blobs, CHUNK_BYTES, NewPart, NewSlices, PartKey, Segment, Slices,
    Tracker, keep_drafts, keep_written,
};
use coel_transfer::exact::ExactBlob;
use coel_weights::error::LoadError;
use coel_weights::parts::{Part, PartKind};
use coel_weights::slices::SliceError;
use coel_weights::slicing::ReadAt;
use coel_weights::slicing::part_slices::{check_part, part_bytes, write_part};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use crate::catalog::cloud::checkpoint::CloudCheckpoint;
use crate::catalog::cloud::ranges::{Came, FillError};
use crate::mesh::weights::quota::Disk;

/// Maximum parts sliced concurrently. Requests run on the same cores.
const SLICING_MAX: usize = 1;

/// Timeout and polling interval for a cancelled attempt to finish its last write.
const LAST_WRITE_TIMEOUT: Duration = Duration::from_secs(2);
const LAST_WRITE_POLL: Duration = Duration::from_millis(10);

/// An error in pulling a part.
#[derive(Debug, thiserror::Error)]
pub enum PullError {
    /// The download failed.
    #[error(transparent)]
    Cloud(#[from] Box<coel_cloud::Error>),
    /// The blob store failed.
    #[error(transparent)]
    Blob(#[from] BlobError),
    /// Its file cannot be written.
    #[error("cannot write {part}: {source}")]
    Write { part: PartKind, source: io::Error },
    /// The downloaded data is not a valid part.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// Its weights are invalid.
    #[error("{part}: {source}")]
    Slice { part: PartKind, source: SliceError },
}

/// Pulls parts into one node's blobs. Cloning is cheap.
#[derive(Clone)]
pub struct PartPuller {
    pub(super) blobs: Arc<Blobs>,
    slicing: Arc<Semaphore>,
    disk: Option<Arc<Disk>>,
    pub(in crate::import) makes_slices: bool,
    /// The weight files that failed their check, by index. Their parts are downloaded even if this node has them.
    pub(super) damaged: Vec<usize>,
}

impl PartPuller {
    /// A puller into `blobs`.
    pub(crate) fn new(blobs: Arc<Blobs>) -> Self {
        Self {
            blobs,
            slicing: Arc::new(Semaphore::new(SLICING_MAX)),
            disk: None,
            makes_slices: true,
            damaged: Vec::new(),
        }
    }

    /// Allows the puller to evict spare weights of the mesh's models.
    pub(crate) fn with_disk(self, disk: Disk) -> Self {
        Self { disk: Some(Arc::new(disk)), ..self }
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.disk.as_deref().is_some_and(Disk::is_leaving)
    }

    /// The disk, if the mesh has models that share it.
    pub(super) fn shared_disk(&self) -> Option<&Disk> {
        self.disk.as_deref().filter(|disk| disk.has_others(None))
    }

    /// Keeps a purge from deleting the parts that this node reports or pulls from now on.
    pub(super) fn track(&self) -> Tracker {
        self.blobs.track()
    }

    /// The maximum disk space that this node could use for the missing parts, including its partial downloads.
    pub(super) async fn space_bytes(&self, checkpoint: &Arc<CloudCheckpoint>) -> u64 {
        let blobs = self.blobs.clone();
        let checkpoint = checkpoint.clone();
        let Some(disk) = self.shared_disk() else {
            // With no other models, any blob outside the finished parts may belong to a missing one.
            return run_blocking(move || {
                let mut finished = BTreeMap::<BlobId, u64>::new();
                for part in checkpoint.parts() {
                    if let Ok(Some(slices)) = blobs.noted(&checkpoint.part_key(part)) {
                        finished.extend(slices.blobs().map(|blob| (blob.id, blob.bytes)));
                    }
                }
                blobs.space_bytes(blobs.usage().used_bytes.saturating_sub(finished.values().sum::<u64>()))
            })
            .await;
        };
        let begun_bytes =
            move || checkpoint.parts().iter().map(|part| blobs.begun_bytes(&checkpoint.part_key(part))).sum();
        disk.space_bytes().await.saturating_add(run_blocking(begun_bytes).await)
    }

    /// The remaining disk budget; `None` if unlimited.
    pub(crate) fn room_bytes(&self) -> Option<u64> {
        self.blobs.usage().room_bytes()
    }

    /// Whether this node claims all the parts in its Hugging Face cache. That requires disk space for their slices.
    pub(super) fn takes_cached(&self, checkpoint: &CloudCheckpoint) -> bool {
        let sliced = checkpoint.parts().iter().filter(|part| !checkpoint.exact_only().includes(part));
        self.room_bytes().is_none_or(|room| room >= sliced.map(Part::data_bytes).sum::<u64>())
    }

    /// The parts that this node need not download, by their index: those pulled before, and those in the Hugging Face
    /// cache.
    ///
    /// # Errors
    /// [`BlobError`].
    pub(crate) async fn kept(&self, checkpoint: &Arc<CloudCheckpoint>) -> Result<Vec<u32>, BlobError> {
        let takes_cached = self.takes_cached(checkpoint);
        let blobs = self.blobs.clone();
        let checkpoint = checkpoint.clone();
        run_blocking(move || {
            let mut kept = Vec::new();
            for (index, part) in (0..).zip(checkpoint.parts()) {
                let is_cached = takes_cached && checkpoint.cached_files(part).is_some();
                if is_cached || blobs.noted(&checkpoint.part_key(part))?.is_some() {
                    kept.push(index);
                }
            }
            Ok(kept)
        })
        .await
    }

    /// The indices in `ids` of the blobs that this node has.
    pub(super) async fn held(&self, ids: Vec<BlobId>) -> Vec<u32> {
        let blobs = self.blobs.clone();
        blobs.mark_used(ids.iter().copied());
        run_blocking(move || (0..).zip(&ids).filter(|(_, id)| blobs.has(id)).map(|(index, _)| index).collect()).await
    }

    pub(super) fn is_damaged(&self, part: &Part) -> bool {
        part.tensors.iter().any(|tensor| self.damaged.contains(&tensor.file))
    }

    /// Pulls parts, whose neighboring ranges share requests, and returns their blobs. `came` is called with the size of
    /// each piece received.
    ///
    /// # Errors
    /// [`PullError`]. The next attempt resumes after the last complete chunk.
    pub(in crate::import) async fn pull_parts(
        &self,
        checkpoint: &CloudCheckpoint,
        parts: &[&Part],
        came: Came<'_>,
    ) -> Result<Vec<Slices>, PullError> {
        let mut found = Vec::new();
        let mut missing = Vec::new();
        for &part in parts {
            let slices = if self.is_damaged(part) { None } else { self.find(checkpoint, part).await? };
            match &slices {
                Some(slices) => came(slices.exact.bytes),
                None => missing.push(part),
            }
            found.push(slices);
        }
        let made = if missing.is_empty() { Vec::new() } else { self.download(checkpoint, &missing, came).await? };
        // Fill the gaps in `found` with the downloaded parts, which are in the same order.
        let mut made = made.into_iter();
        Ok(found.into_iter().filter_map(|slices| slices.or_else(|| made.next())).collect())
    }

    fn is_sliced(&self, checkpoint: &CloudCheckpoint, part: &Part) -> bool {
        self.makes_slices && !checkpoint.exact_only().includes(part)
    }

    /// The blobs of a part that was pulled before, or is in the Hugging Face cache.
    async fn find(&self, checkpoint: &CloudCheckpoint, part: &Part) -> Result<Option<Slices>, PullError> {
        let blobs = self.blobs.clone();
        let key = checkpoint.part_key(part);
        let is_sliced = self.is_sliced(checkpoint, part);
        if let Some(slices) = run_blocking(move || blobs.noted(&key)).await? {
            return Ok(Some(slices));
        }
        // If the cache was cleared meanwhile, the part is downloaded.
        let Some(cached) = checkpoint.cached_files(part).and_then(|paths| CachedPart::open(part, &paths).ok()) else {
            return Ok(None);
        };
        let _turn = self.slicing.acquire().await;
        let blobs = self.blobs.clone();
        run_blocking(move || cached.keep(&blobs, key, is_sliced)).await.map(Some)
    }

    async fn download(
        &self,
        checkpoint: &CloudCheckpoint,
        parts: &[&Part],
        came: Came<'_>,
    ) -> Result<Vec<Slices>, PullError> {
        checkpoint.bypass_cache(&self.damaged);
        let keys = Vec::from_iter(parts.iter().map(|part| checkpoint.part_key(part)));
        // A cancelled attempt may still be writing its last piece.
        let last_write = async {
            while keys.iter().any(|key| self.blobs.is_written(key)) {
                sleep(LAST_WRITE_POLL).await;
            }
        };
        let _ = timeout(LAST_WRITE_TIMEOUT, last_write).await;
        let blobs = self.blobs.clone();
        let draft_keys = keys.clone();
        let drafts =
            run_blocking(move || draft_keys.iter().map(|key| blobs.draft_of(key)).collect::<Result<Vec<_>, _>>())
                .await?;
        let began = Instant::now();
        let drafts = checkpoint.fill(parts, drafts, came).await.map_err(|error| match error {
            FillError::Cloud(error) => PullError::Cloud(error),
            FillError::Write { part, source } => PullError::Write { part, source },
        })?;
        let kinds = Vec::from_iter(parts.iter().map(|part| (part.kind.clone(), self.is_sliced(checkpoint, part))));
        let received_after = began.elapsed();
        let slices_any = kinds.iter().any(|(_, is_sliced)| *is_sliced);
        // A batch with nothing to slice takes no permit.
        let permits = u32::from(slices_any);
        let _turn = self.slicing.acquire_many(permits).await;
        let blobs = self.blobs.clone();
        run_blocking(move || {
            let mut made = Vec::new();
            let exact_blobs = keep_drafts(&blobs, drafts)?;
            for (((kind, is_sliced), key), exact) in kinds.into_iter().zip(keys).zip(exact_blobs) {
                let source = ExactBlob::open(&blobs, &exact)?;
                let segments = blobs.segments(&exact)?;
                let slices = slice(&blobs, &source.part(kind)?, &source, is_sliced)?;
                made.push(NewPart { key, exact: (exact, segments), slices });
            }
            let kept = keep_written(&blobs, made)?;
            let bytes: u64 = kept.iter().map(|slices| slices.exact.bytes).sum();
            debug!(bytes, received = ?received_after, stored = ?began.elapsed(), "pulled a batch");
            Ok(kept)
        })
        .await
    }
}

/// The disk space of a part once it is pulled: its exact weights, unless they stay in the Hugging Face cache, and its
/// slices.
pub(super) fn stored_bytes(checkpoint: &CloudCheckpoint, part: &Part) -> u64 {
    let exact =
        if checkpoint.cached_files(part).is_some() { 0 } else { part.header().len() as u64 + part.data_bytes() };
    let slices = part_bytes(part).ok().filter(|_| !checkpoint.exact_only().includes(part));
    exact + slices.map_or(0, |bytes| bytes.base + bytes.refine)
}

/// A part whose tensors are in files of the Hugging Face cache.
struct CachedPart {
    /// Its tensor `n` is in `files[n]`.
    part: Part,
    files: Vec<File>,
    segments: Vec<Segment>,
}

impl CachedPart {
    fn open(part: &Part, paths: &[&Path]) -> io::Result<Self> {
        let mut cached = Self { part: part.clone(), files: Vec::new(), segments: vec![Segment::Inline(part.header())] };
        for (tensor, path) in cached.part.tensors.iter_mut().zip(paths) {
            tensor.file = cached.files.len();
            cached.files.push(File::open(path)?);
            cached.segments.push(Segment::File { path: path.into(), offset: tensor.offset, bytes: tensor.bytes });
        }
        Ok(cached)
    }

    /// Hashes and slices the part, and keeps its exact blob as a reference to the files.
    fn keep(self, blobs: &Blobs, key: PartKey, is_sliced: bool) -> Result<Slices, PullError> {
        let exact =
            self.hash().map_err(|source| LoadError::Io { file: format!("{} in the cache", self.part.kind), source })?;
        let slices = slice(blobs, &self.part, &self.files[..], is_sliced)?;
        let mut kept = blobs.keep(vec![NewPart { key, exact: (exact, self.segments), slices }])?;
        Ok(kept.pop().expect("one part was kept"))
    }

    fn hash(&self) -> io::Result<BlobEntry> {
        let mut hasher = BlobHasher::default();
        let mut buffer = vec![0; CHUNK_BYTES];
        hasher.update(&self.part.header());
        for tensor in &self.part.tensors {
            for start in (0..tensor.bytes).step_by(CHUNK_BYTES) {
                let chunk = &mut buffer[..(tensor.bytes - start).min(CHUNK_BYTES as u64) as usize];
                self.files.read_at(tensor.file, tensor.offset + start, chunk)?;
                hasher.update(chunk);
            }
        }
        Ok(hasher.finish())
    }
}

/// Slices a part. Returns no slices if it can only be held at exact precision.
fn slice(blobs: &Blobs, part: &Part, source: &(impl ReadAt + ?Sized), is_sliced: bool) -> Result<NewSlices, PullError> {
    let failed = |source| PullError::Slice { part: part.kind.clone(), source };
    if is_sliced && part_bytes(part).is_ok() {
        let mut made = [blobs.draft()?, blobs.draft()?];
        let [base, refine] = &mut made;
        match write_part(part, source, base, refine) {
            Ok(()) => return Ok(NewSlices::Made(made)),
            // Weights outside the range of the slice format are rare, but valid.
            Err(why @ SliceError::Range { .. }) => {
                warn!(part = %part.kind, %why, "cannot slice this part; keeping it exact only")
            }
            Err(error) => return Err(failed(error)),
        }
    }
    check_part(part, source).map_err(failed)?;
    Ok(NewSlices::None)
}

#[cfg(test)]
mod tests {
    use coel_cloud::testing::Hub;
    use coel_cloud::{Cloud, Environment, Limits};
    use coel_store::CHUNK_BYTES;
    use tokio::sync::mpsc::unbounded_channel;

    use super::*;
    use crate::catalog::cloud::checkpoint::{HeaderRead, is_model_file};

    impl PartPuller {
        /// Pulls one part. `came` is called with the size of each piece received.
        async fn pull(
            &self,
            checkpoint: &Arc<CloudCheckpoint>,
            index: usize,
            mut came: impl FnMut(u64),
        ) -> Result<Slices, PullError> {
            let (sender, mut sizes) = unbounded_channel();
            let pulling = async move {
                self.pull_parts(checkpoint, &[&checkpoint.parts()[index]], &move |bytes| _ = sender.send(bytes)).await
            };
            let reporting = async {
                while let Some(bytes) = sizes.recv().await {
                    came(bytes);
                }
            };
            let (pulled, ()) = tokio::join!(pulling, reporting);
            Ok(pulled?.remove(0))
        }
    }

    #[tokio::test]
    async fn cancelled_pull_resumes_after_the_last_chunk() {
        let model = Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/fixture");
        let (hub, dir) = (Hub::start("coel/tiny", &model).await.unwrap(), tempfile::tempdir().unwrap());
        let cloud = Cloud::new(Environment::new([("HF_ENDPOINT", hub.endpoint())]), Limits::default()).unwrap();
        let repository = cloud.open(&"coel/tiny".parse().unwrap()).await.unwrap();
        let checkpoint =
            CloudCheckpoint::open_temporary(repository, dir.path().join("headers"), is_model_file, HeaderRead::Ahead)
                .await
                .unwrap();
        let checkpoint = Arc::new(checkpoint);
        let bytes = |part: &Part| part.header().len() as u64 + part.data_bytes();
        let (largest, part) = checkpoint.parts().iter().enumerate().max_by_key(|(_, part)| bytes(part)).unwrap();
        let (whole, chunk) = (bytes(part), CHUNK_BYTES as u64);
        assert!(whole > 2 * chunk, "{whole} bytes have no chunk in the middle");

        let puller = PartPuller::new(Arc::new(Blobs::open(dir.path().join("blobs")).unwrap()));
        let described = hub.bytes_sent();
        hub.limit(whole);
        let (enough, mut came) = (tokio::sync::Notify::new(), 0);
        tokio::select! {
            pulled = puller.pull(&checkpoint, largest, |bytes| {
                came += bytes;
                if came > chunk + chunk / 2 {
                    enough.notify_one();
                }
            }) => panic!("it ended before it was given up: {pulled:?}"),
            () = enough.notified() => {}
        }
        hub.limit(0);
        let before = hub.bytes_sent() - described;
        let mut told = Vec::new();
        let slices = puller.pull(&checkpoint, largest, |bytes| told.push(bytes)).await.unwrap();
        assert_eq!((told[0], told.iter().sum::<u64>(), slices.exact.bytes), (chunk, whole, whole));
        // The hub may have sent a little more for the first attempt after it was cancelled.
        let sent = hub.bytes_sent() - described - before;
        assert!((whole - chunk..whole - chunk / 2).contains(&sent), "{sent} bytes of {whole}");
    }
}
