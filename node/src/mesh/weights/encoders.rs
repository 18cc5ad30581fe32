//! Reads, advertises and replicates the blobs of vision towers and embedding models.
//!
//! Every member keeps an embedding model's small files, and every member that offers its disk keeps the
//! [frames](crate::catalog::frame). The weights are on the disks that the
//! [census](super::census) chooses, and on any node that has loaded them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coel_base::system::run_blocking;
use coel_model::text::embedding::EmbeddingTokenizer;
use coel_os::mapping::Resident;
use coel_placement::Liveness;
use coel_placement::budget::Limits;
use coel_placement::size::Size;
use coel_store::stamps::standing;
use coel_store::{BlobEntry, BlobId, Blobs, EncoderEntry, MeshState, ModelId, blob_changes, spare_room_bytes};
use coel_transfer::fetch::{FetchError, Fetcher};
use coel_transfer::sources::{BlobSource, Likelihood, Place, Priority, Source};
use coel_weights::error::LoadError;
use coel_weights::tensors::Tensors;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{debug, info};

use super::census::Census;
use super::quota::Disk;
use crate::catalog::cloud::CloudModels;
use crate::catalog::encoder_files::{EncoderError, Files, tokenizer};
use crate::catalog::encoders::{EncoderDisk, census_id, write_note};
use crate::mesh::MeshView;
use crate::util::beat;

/// The minimum interval between two scans of a disk that keeps changing.
const SCAN_PERIOD: Duration = Duration::from_secs(1);
/// The interval between scans when no change is signalled. Imported files and free space change without a notification.
const RECHECK: Duration = Duration::from_secs(30);
/// The delay before a copy, in which the other members' adverts arrive. It doubles after each failure.
const SETTLE: Duration = Duration::from_secs(2);
/// The longest delay between attempts to copy from peers.
const RETRY_MAX: Duration = Duration::from_secs(600);
/// The longest delay between attempts to download an encoder that no member has.
const LOST_RETRY_MAX: Duration = Duration::from_secs(60);
/// A larger frame has unused tensors besides headers, and is copied only to store-only nodes.
const COPIED_FRAME_BYTES_MAX: u64 = 64 << 20;

/// Why an encoder's weights or tokenizer cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EncoderReadError {
    #[error(transparent)]
    Fetch(#[from] FetchError),
    /// The weights are damaged even after a download.
    #[error("{what} is damaged on this disk")]
    Damaged { what: &'static str },
    #[error(transparent)]
    Weights(#[from] LoadError),
    #[error(transparent)]
    Tokenizer(#[from] EncoderError),
}

/// The encoders on this node's disk. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct EncoderStore {
    view: MeshView,
    blobs: Arc<Blobs>,
    fetcher: Fetcher,
    cloud: CloudModels,
    /// For each encoder, the blob that this node has last failed to fetch.
    failures: Arc<watch::Sender<BTreeMap<ModelId, BlobId>>>,
}

fn encoders(state: &MeshState) -> Vec<(ModelId, Arc<EncoderEntry>)> {
    state.encoders().map(|(model, entry)| (model, entry.clone())).collect()
}

fn frames(state: &MeshState) -> Vec<(ModelId, Arc<BlobEntry>)> {
    state.models.iter().filter_map(|(model, record)| Some((*model, record.details.frame.clone()?))).collect()
}

/// Whether the disks of the live members all lack an encoder. `None` is a member that has not looked yet.
fn all_lack(disks: &[Option<EncoderDisk>]) -> bool {
    !disks.is_empty() && disks.iter().all(|disk| disk.is_some_and(|disk| disk.held.is_none()))
}

/// Whether no live member has the encoder on its disk or can download it. A source counts until a download fails.
fn is_lost(disks: &[Option<EncoderDisk>], has_source: bool) -> bool {
    all_lack(disks) && (!has_source || disks.iter().flatten().any(|disk| disk.has_failed))
}

impl MeshView {
    /// The problem of an embedding model or a tower that no live member has, in memory or on disk, or can download.
    pub(crate) fn why_encoder_is_lost(&self, model: ModelId) -> Option<String> {
        let state = self.mesh();
        let source = state.record(model).details.encoder()?.source.as_ref();
        let live = self.adverts(Some(model)).into_values().filter(|(liveness, _)| *liveness != Liveness::Down);
        let disks: Vec<_> = live.map(|(_, advert)| advert?.encoder_disk).collect();
        if !is_lost(&disks, source.is_some()) || self.encoder_nodes(model).iter().any(|node| node.is_loaded) {
            return None;
        }
        let what = if state.is_embedder(model) { "the embedding model" } else { "the vision tower, which images need" };
        let remedy = match source {
            Some(_) => {
                "the download from its source has failed, so start a node that has them, or pull the model again"
            }
            None => "start a node that has them, or import the model again",
        };
        Some(format!("no live member has the weights of {what}; {remedy}"))
    }
}

impl EncoderStore {
    pub fn new(view: &MeshView, blobs: Arc<Blobs>, fetcher: Fetcher, cloud: CloudModels) -> Self {
        Self { view: view.clone(), blobs, fetcher, cloud, failures: Arc::new(watch::Sender::new(BTreeMap::new())) }
    }

    /// Whether the weights are on this disk. An imported file that has changed is hashed again.
    async fn has(&self, entry: &EncoderEntry) -> bool {
        let blobs = self.blobs.clone();
        let weights = entry.weights.clone();
        run_blocking(move || {
            if standing(&blobs, &weights.id).needs_hashing() && blobs.verify(&weights).is_ok() {
                // If this fails, they are hashed again after a restart.
                let _ = blobs.note_checked(&[(weights.id, true)]);
            }
            blobs.has(&weights.id)
        })
        .await
    }

    /// Brings the weights to this disk, unless they are there.
    pub async fn fetch(&self, model: ModelId, entry: &EncoderEntry) -> Result<(), FetchError> {
        if self.has(entry).await { Ok(()) } else { self.download(model, entry).await }
    }

    async fn download(&self, model: ModelId, entry: &EncoderEntry) -> Result<(), FetchError> {
        let _unpaced = self.fetcher.unpaced();
        let sources = self.sources(model, entry);
        Disk::of(&self.view, self.blobs.clone(), self.fetcher.clone()).make_room(None, entry.weights.bytes).await;
        let fetched = self.fetcher.replace(self.describe(model), &entry.weights, &sources, Priority::Unserved).await;
        self.set_failed(model, entry.weights.id, fetched.is_err());
        fetched
    }

    /// Records a failure, or clears the recorded one if it is of this blob.
    fn set_failed(&self, model: ModelId, blob: BlobId, has_failed: bool) {
        self.failures.send_if_modified(|all| {
            if has_failed {
                return all.insert(model, blob).is_none();
            }
            let is_recorded = all.get(&model) == Some(&blob);
            if is_recorded {
                all.remove(&model);
            }
            is_recorded
        });
    }

    /// Repeats the failed downloads of lost encoders, because a node that is not ready may get no further request.
    async fn retry_failures(&self) {
        let mut failures = self.failures.subscribe();
        let mut pause = SETTLE;
        while failures.wait_for(|all| !all.is_empty()).await.is_ok() {
            sleep(pause).await;
            let failed = self.failures.borrow().clone();
            for (model, blob) in failed {
                let has_failed = self.view.why_encoder_is_lost(model).is_some() && self.fails_again(model, blob).await;
                self.set_failed(model, blob, has_failed);
            }
            pause = if self.failures.borrow().is_empty() { SETTLE } else { LOST_RETRY_MAX.min(2 * pause) };
        }
    }

    /// Fetches a blob of the model's encoder again, and returns whether that failed. Returns `false` as soon as the log
    /// no longer has that encoder.
    async fn fails_again(&self, model: ModelId, blob: BlobId) -> bool {
        let state = self.view.mesh();
        let Some(entry) = state.record(model).details.encoder() else { return false };
        let attempt = async {
            let Some(file) = entry.files.iter().find(|file| file.blob.id == blob) else {
                return entry.weights.id == blob && self.fetch(model, entry).await.is_err();
            };
            let sources = self.sources(model, entry);
            self.fetcher.obtain(self.describe(model), &file.blob, &sources).await.is_err()
        };
        let mut log = self.view.watch_mesh();
        let changed = async { drop(log.wait_for(|log| log.record(model).details.encoder() != Some(entry)).await) };
        tokio::select! {
            biased;
            () = changed => false,
            has_failed = attempt => has_failed,
        }
    }

    /// Reads the verified weights into memory, after fetching them if they are missing or damaged.
    pub async fn tensors(&self, model: ModelId, entry: &EncoderEntry) -> Result<Tensors, EncoderReadError> {
        let what = self.describe(model);
        let weights = &entry.weights;
        let _pinned = self.blobs.pin(vec![entry.weights.id]);
        // Avoid the heap, so that the memory returns to the OS.
        let read = || self.fetcher.held(what, weights, |blobs, entry| blobs.read_verified_into(entry, Resident::new));
        let mut bytes = read().await;
        if matches!(bytes, Ok(None)) {
            self.download(model, entry).await?;
            bytes = read().await;
        }
        let bytes = bytes?.ok_or(EncoderReadError::Damaged { what })?;
        Ok(Tensors::parse(bytes.into(), what)?)
    }

    /// Builds an embedding model's tokenizer, after fetching its files if necessary.
    pub async fn tokenizer(
        &self,
        model: ModelId,
        entry: &EncoderEntry,
    ) -> Result<EmbeddingTokenizer, EncoderReadError> {
        let mut files = Files::new();
        let config = entry.config.clone();
        let sources = self.sources(model, entry);
        for file in &entry.files {
            let read = self.fetcher.obtain(&format!("the file {}", file.name), &file.blob, &sources).await;
            self.set_failed(model, file.blob.id, read.is_err());
            files.insert(file.name.clone(), read?);
        }
        Ok(run_blocking(move || tokenizer(&config, &files)).await?)
    }

    fn describe(&self, model: ModelId) -> &'static str {
        if self.view.mesh().is_embedder(model) { "the embedding model" } else { "the vision tower" }
    }

    /// The other live members. Each counts as a likely source, so that the cloud is read only after all have replied.
    fn peers(&self, model: ModelId) -> Vec<BlobSource> {
        let peers = self.view.blob_peers(&self.view.mesh(), model, None).into_iter();
        peers.map(|peer| BlobSource { likelihood: Likelihood::Derives, ..peer }).collect()
    }

    fn sources(&self, model: ModelId, entry: &EncoderEntry) -> Vec<BlobSource> {
        self.cloud.serve_encoder(entry);
        let cloud = |name| BlobSource { source: Source::Cloud(Place::ORIGIN), name, likelihood: Likelihood::Cloud };
        self.peers(model).into_iter().chain(entry.source.clone().map(cloud)).collect()
    }

    /// Keeps this node's adverts and disk replicas current. Never returns.
    pub async fn keep_copies(self, limits: Limits) {
        // A node without a memory budget offers its disk only if it was given a quota.
        let offers_disk = limits.memory_bytes > 0 || limits.disk_bytes.is_some() || self.view.offer().get().store_only;
        tokio::join!(
            self.advertise(offers_disk),
            self.replicate(),
            self.copy_frames(offers_disk),
            self.retry_failures()
        );
        std::future::pending().await
    }

    async fn advertise(&self, offers_disk: bool) {
        let mut log = self.view.watch_mesh();
        let mut changes = blob_changes(&self.blobs);
        let mut failures = self.failures.subscribe();
        loop {
            let known = encoders(&log.borrow_and_update());
            changes.mark_unchanged();
            let failed = failures.borrow_and_update().clone();
            for (model, entry) in known.iter().cloned() {
                let held = self.has(&entry).await.then_some(entry.weights.id);
                let store = self.clone();
                let room_bytes = run_blocking(move || {
                    if let Err(error) = store.keep_entry(model, &entry) {
                        debug!(%model, %error, "cannot save an encoder's entry");
                    }
                    if offers_disk { spare_room_bytes(&store.blobs) } else { 0 }
                })
                .await;
                let has_failed = failed.contains_key(&model);
                self.view.offer().for_model(model).set_encoder_disk(EncoderDisk { held, room_bytes, has_failed });
            }
            let scan_due = async {
                sleep(SCAN_PERIOD).await;
                let _ = beat::timeout(RECHECK, changes.changed()).await;
            };
            let encoders_changed = async { log.wait_for(|log| encoders(log) != known).await.is_ok() };
            tokio::select! {
                () = scan_due, if !known.is_empty() => {}
                Ok(()) = failures.changed() => {}
                is_running = encoders_changed => if !is_running { return },
            }
        }
    }

    /// Stores what `coel model restore` needs. Blocks.
    fn keep_entry(&self, model: ModelId, entry: &EncoderEntry) -> Result<(), Box<dyn std::error::Error>> {
        let state = self.view.mesh();
        if let Some(data) = self.view.registry().data_dir().filter(|_| state.models.contains_key(&model)) {
            write_note(data, model, entry)?;
        }
        if state.is_embedder(model) && !self.blobs.has(&BlobId(model.0)) {
            self.blobs.put(&entry.manifest().encode()?.0)?;
        }
        Ok(())
    }

    /// The blobs that this node should fetch from a live member.
    fn missing(&self, census: &Census) -> Vec<(ModelId, BlobEntry)> {
        let mut missing = Vec::new();
        for (model, entry) in self.view.mesh().encoders().filter(|(_, entry)| !census.holders(entry).is_empty()) {
            let is_planned = census.plan.models.get(&census_id(entry)).is_some_and(|plan| !plan.fetch.is_empty());
            let wants_weights = is_planned || self.view.offer().get().store_only;
            let weights = wants_weights.then_some(&entry.weights);
            let wanted = entry.files.iter().map(|file| &file.blob).chain(weights);
            missing.extend(wanted.filter(|blob| !self.blobs.has(&blob.id)).map(|blob| (model, blob.clone())));
        }
        missing
    }

    /// Copies the frames from peers, so that an export does not depend on the node that imported the model.
    async fn copy_frames(&self, offers_disk: bool) {
        if !offers_disk {
            return;
        }
        let mut log = self.view.watch_mesh();
        let mut pause = SETTLE;
        loop {
            let known = frames(&log.borrow_and_update());
            let mut has_failed = false;
            for (model, frame) in &known {
                let is_wanted = frame.bytes <= COPIED_FRAME_BYTES_MAX || self.view.offer().get().store_only;
                if is_wanted && !self.blobs.has(&frame.id) {
                    let peers = self.peers(*model);
                    has_failed |= tokio::select! {
                        biased;
                        () = async { drop(log.wait_for(|log| frames(log) != known).await) } => break,
                        fetched = self.fetcher.replace("the frame", frame, &peers, Priority::Finer) => fetched.is_err(),
                    };
                }
            }
            pause = if has_failed { RETRY_MAX.min(2 * pause) } else { SETTLE };
            let frames_changed = async { log.wait_for(|log| frames(log) != known).await.is_ok() };
            tokio::select! {
                () = sleep(pause), if has_failed => {}
                is_running = frames_changed => if !is_running { return },
            }
        }
    }

    /// Fetches the [missing](Self::missing) blobs whenever the census changes. Copies from peers only, and evicts
    /// nothing.
    async fn replicate(&self) {
        let mut census = self.view.watch_census();
        let mut log = self.view.watch_mesh();
        let mut pause = SETTLE;
        while log.wait_for(|log| log.encoders().next().is_some()).await.is_ok() {
            sleep(pause).await;
            census.mark_unchanged();
            let store = self.clone();
            let mut has_failed = false;
            for (model, blob) in run_blocking(move || store.missing(&store.view.census())).await {
                let what = self.describe(model);
                let peers = self.peers(model);
                let is_listed =
                    |log: &MeshState| log.encoders().any(|(_, entry)| entry.blobs().any(|listed| listed.id == blob.id));
                let fetched = tokio::select! {
                    biased;
                    () = async { drop(log.wait_for(|log| !is_listed(log)).await) } => continue,
                    fetched = self.fetcher.replace(what, &blob, &peers, Priority::Finer) => fetched,
                };
                match &fetched {
                    Ok(()) => debug!(%model, size = %Size(blob.bytes), "copied a blob of {what} to this disk"),
                    Err(error) => info!(%model, %error, "cannot copy {what} to this disk; retrying"),
                }
                has_failed |= fetched.is_err();
            }
            pause = if has_failed { RETRY_MAX.min(2 * pause) } else { SETTLE };
            if !has_failed && census.changed().await.is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_encoder_is_lost_only_once_every_live_member_has_looked() {
        let empty = Some(EncoderDisk::default());
        let holder = Some(EncoderDisk { held: Some(BlobId([1; 32])), ..EncoderDisk::default() });
        assert!(all_lack(&[empty, empty]));
        assert!(!all_lack(&[empty, holder]) && !all_lack(&[empty, None]) && !all_lack(&[]));
    }

    #[test]
    fn a_pulled_encoder_is_lost_from_a_failed_download_until_a_member_has_it() {
        let empty = Some(EncoderDisk::default());
        let refused = Some(EncoderDisk { has_failed: true, ..EncoderDisk::default() });
        let holder = Some(EncoderDisk { held: Some(BlobId([1; 32])), ..EncoderDisk::default() });
        assert!(is_lost(&[empty], false) && !is_lost(&[empty], true));
        assert!(is_lost(&[empty, refused], true));
        assert!(!is_lost(&[holder, refused], true));
    }
}
