//! Deletes removed models from this node's disk, and reports that to the log.
//!
//! The log keeps a removal until every member has reported, and a tombstone after that, so a node that was absent or
//! was killed halfway finishes later. Manifests are deleted last, because they list the other blobs. Blobs of registered
//! or restorable models and of running imports are kept, and so is every external file that a blob only refers to.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coel_base::system::run_blocking;
use coel_store::{BlobError, BlobId, Blobs, Manifest, MeshState, ModelId, Removed, Update, import_note};
use coel_transfer::fetch::Fetcher;
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use super::LocalDeployments;
use super::hosting::{PartStore, predictor};
use crate::catalog::blob_users::{UsedBlobs, adapter_layers, manifest_blobs, manifest_of, slices_key};
use crate::catalog::cloud::CloudModels;
use crate::catalog::encoders::note_path;
use crate::catalog::imports::{Imports, rungs_path};
use crate::catalog::inventory::fate::Fate;
use crate::catalog::registry::{ModelRegistry, extra_files_path};
use crate::catalog::{records, unrecorded, variants};
use crate::mesh::consensus::updates::UpdateError;
use crate::mesh::weights::quota::Disk;

/// The pause after a purge that could not finish. It doubles up to the maximum, since each attempt is a log entry.
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(10);
/// The number of blobs deleted between two checks of the log.
const BLOBS_PER_CHECK: usize = 256;

/// Why a purge has not finished. It is tried again in every case.
#[derive(Debug, thiserror::Error)]
enum PurgeError {
    #[error("its tasks are still running")]
    TasksRunning,
    #[error("the live members lack its new version; `coel model restore` lists the old one again")]
    SuccessorMissing,
    #[error("it may share weights with '{model}', whose manifest has not reached this node")]
    ManifestMissing { model: String },
    #[error("the mesh's models have changed")]
    ModelsChanged,
    #[error("an import, a download or a request is using {blobs} of its blobs")]
    InUse { blobs: usize },
    #[error(transparent)]
    Log(#[from] UpdateError),
    #[error(transparent)]
    Blob(#[from] BlobError),
    #[error(transparent)]
    PromptCache(io::Error),
    #[error("{}: {cause}", .path.display())]
    File { path: PathBuf, cause: io::Error },
}

/// The node handles that a purge uses.
#[derive(Clone)]
pub(crate) struct PurgeHandles {
    pub deployments: LocalDeployments,
    pub data: PathBuf,
    pub registry: ModelRegistry,
    pub blobs: Arc<Blobs>,
    pub fetcher: Fetcher,
    pub parts: PartStore,
    pub cloud: CloudModels,
    pub imports: Imports,
}

/// Runs until the node stops.
pub(crate) async fn follow(node: PurgeHandles) {
    tokio::join!(node.purge_removed(), node.drop_drafts(), node.keep_records());
    // The log has stopped. The cause of that also shuts the node down.
    std::future::pending().await
}

/// A model's files outside the blob store, in the order in which to delete them.
pub(crate) fn side_files(data: &Path, model: ModelId) -> Vec<PathBuf> {
    let mut files = predictor::files_of(data, model);
    files.extend([extra_files_path(data, model), rungs_path(data, model), note_path(data, model)]);
    files.push(records::path(data, model));
    files
}

fn is_pending(log: &MeshState, model: ModelId, removal: u64) -> bool {
    log.removal(model).is_some_and(|removed| removed.number == removal)
}

impl PurgeHandles {
    fn log(&self) -> Arc<MeshState> {
        self.deployments.view().mesh()
    }

    /// Purges the models whose removal awaits this node, and retries with backoff. Returns when the log stops.
    async fn purge_removed(&self) {
        let view = self.deployments.view();
        let mut log = view.watch_mesh();
        let node = view.node();
        let due = |log: &MeshState| -> Vec<(ModelId, Removed)> {
            if !log.members.contains_key(&node) {
                return Vec::new();
            }
            let awaiting = log.removed.iter().filter(|(_, removed)| removed.awaits(node));
            awaiting.map(|(id, removed)| (*id, removed.clone())).collect()
        };
        let numbers = |due: &[(ModelId, Removed)]| due.iter().map(|(_, removed)| removed.number).collect::<Vec<_>>();
        let mut pause = RETRY_MIN;
        loop {
            let seen = self.log();
            let mut removals = due(&seen);
            let numbers_before = numbers(&removals);
            let was_member = seen.members.contains_key(&node);
            if was_member {
                removals.extend(self.missed_removals(seen.clone()).await);
            }
            let mut is_done = true;
            for (model, removed) in &removals {
                let Err(error) = self.purge(*model, removed).await else { continue };
                let why = error.to_string();
                is_done = false;
                // Warn once, when the backoff is about to reach its maximum.
                if pause < RETRY_MAX && 2 * pause >= RETRY_MAX {
                    warn!(model = removed.name, why, "cannot free the disk of a removed model yet; retrying");
                } else {
                    debug!(model = removed.name, why, "cannot free the disk of a removed model yet");
                }
            }
            let has_new_work = |log: &Arc<MeshState>| {
                numbers(&due(log)) != numbers_before
                    || log.tombstones != seen.tombstones
                    || log.members.contains_key(&node) != was_member
            };
            let changed = async { log.wait_for(has_new_work).await.is_ok() };
            pause = tokio::select! {
                is_running = changed => if is_running { RETRY_MIN } else { return },
                () = sleep(pause), if !is_done => RETRY_MAX.min(2 * pause),
            };
        }
    }

    /// The removals that the log has closed before this node carried them out.
    async fn missed_removals(&self, log: Arc<MeshState>) -> Vec<(ModelId, Removed)> {
        let data = self.data.clone();
        let node = self.deployments.view().node();
        run_blocking(move || {
            let mut missed = records::unlisted(&data, &log, node);
            missed.retain(|(id, _, fate)| *fate != Fate::Kept && !log.removed.contains_key(id));
            missed.into_iter().filter_map(|(id, ..)| Some((id, log.removal(id)?))).collect()
        })
        .await
    }

    async fn purge(&self, model: ModelId, removed: &Removed) -> Result<(), PurgeError> {
        let view = self.deployments.view();
        let freed = Update::Freed { model, node: view.node(), removal: removed.number };
        let fate = records::fate_of(&self.data, &self.log(), view.node(), model);
        if fate == Fate::Kept {
            // The files stay on this disk, but the removal still needs this node's report.
            view.update(freed).await?;
            return Ok(());
        }
        let stopped = async {
            self.deployments.until_stopped(model).await;
            self.parts.until_sliced().await;
        };
        timeout(RETRY_MAX, stopped).await.map_err(|_| PurgeError::TasksRunning)?;
        let disk = Disk::new(view.clone(), self.registry.clone(), self.blobs.clone(), self.fetcher.clone());
        if !disk.may_delete(fate).await {
            return Err(PurgeError::SuccessorMissing);
        }
        let node = self.clone();
        let record = removed.clone();
        let unlisted = run_blocking(move || node.unlisted_blobs(model, &record).unwrap_or_default()).await;
        let _tracker = self.blobs.track();
        // Sync first: a log that is still catching up may show a removal that a later import has undone.
        view.update(Update::Sync).await?;
        let node = self.clone();
        let log = self.log();
        let removal = removed.number;
        if !is_pending(&log, model, removal) {
            return Ok(());
        }
        let deleted = run_blocking(move || node.delete(model, unlisted, &log)).await;
        // Do this even after a partial purge: if the model is imported again, its files have to be fetched again.
        self.registry.forget(model).await;
        deleted?;
        view.update(freed).await?;
        info!(model = removed.name, "deleted a removed model from this node's disk");
        Ok(())
    }

    /// The removed model's manifest, without its ladder.
    fn manifest(&self, model: ModelId, removed: &Removed) -> Option<Arc<Manifest>> {
        if removed.ladder.is_some()
            && let Some(file) = self.registry.registered(model)
        {
            return Some(file.manifest.clone());
        }
        manifest_of(model, removed.attached, &self.blobs, Some(&self.registry))
    }

    /// The model's blobs that its manifest does not list: the ranges of other rungs, or slices that were never
    /// attached.
    fn unlisted_blobs(&self, model: ModelId, removed: &Removed) -> Option<Vec<BlobId>> {
        let manifest = self.manifest(model, removed).filter(|_| removed.attached.is_none())?;
        if let Some(ladder) = &removed.ladder {
            let combined = ladder.combine(&manifest);
            let pending = combined.blobs().filter(|blob| blob.is_pending());
            let unrecorded = pending.filter_map(|blob| Some(import_note(&self.blobs, &blob.id.0).ok()??.exact.id));
            return Some(combined.blobs().map(|blob| blob.id).chain(unrecorded).collect());
        }
        let unsliced = manifest.slices().filter(|slices| slices.base.is_none());
        let noted = unsliced.filter_map(|slices| import_note(&self.blobs, &slices_key(&slices.exact)).ok()?);
        Some(noted.flat_map(|slices| [slices.base, slices.refine]).flatten().map(|blob| blob.id).collect())
    }

    /// Deletes the model's prompt cache, then the blobs that no other model uses, then its other files. Fails if the
    /// mesh's models no longer match `log`. Blocks.
    fn delete(&self, model: ModelId, unlisted: Vec<BlobId>, log: &MeshState) -> Result<(), PurgeError> {
        let Some(removed) = &log.removal(model) else { return Ok(()) };
        let check_log_unchanged = || {
            let now = self.log();
            let is_same = is_pending(&now, model, removed.number) && now.models.keys().eq(log.models.keys());
            if is_same { Ok(()) } else { Err(PurgeError::ModelsChanged) }
        };
        self.deployments.view().prompt_cache().clear(Some(model.0)).map_err(PurgeError::PromptCache)?;
        let manifest = self.manifest(model, removed);
        let weights = manifest.iter().flat_map(|manifest| manifest.blobs()).map(|blob| blob.id);
        let layers = removed.adapters.iter().filter_map(|version| adapter_layers(*version, &self.blobs)).flatten();
        let mut contents: BTreeSet<_> =
            weights.chain(layers).chain(unlisted).chain(removed.mtp).chain(removed.encoder.iter().copied()).collect();
        let manifests: BTreeSet<_> =
            removed.adapters.iter().copied().chain(manifest_blobs(model, removed.attached)).collect();
        // A tombstone lists no tower, MTP layer or adapter.
        let mut noted = UsedBlobs::default();
        noted.add_noted(&self.data, &self.blobs, model);
        contents.extend(noted.ids.difference(&manifests).copied());
        let kept_models = log.models.keys().copied().chain(self.deployments.view().unregistered_ids());
        let mut used = UsedBlobs::of(kept_models, log, &self.blobs, Some(&self.registry));
        used.add_unrecorded(&self.data, &self.blobs, log);
        used.add_restorable(&self.data, &self.blobs, log, self.deployments.view().node(), Some(model));
        let steps = used.purge_order(contents, manifests).map_err(|other| {
            let name = log.registration(other).map_or_else(|| other.to_string(), |model| model.name.clone());
            PurgeError::ManifestMissing { model: name }
        })?;
        for unused in steps {
            let mut busy = 0;
            for batch in unused.chunks(BLOBS_PER_CHECK) {
                check_log_unchanged()?;
                let in_use = self.blobs.purge(batch)?;
                for id in batch.iter().filter(|id| !in_use.contains(id)) {
                    self.fetcher.forget(id);
                }
                busy += in_use.len();
            }
            if busy > 0 {
                return Err(PurgeError::InUse { blobs: busy });
            }
        }
        check_log_unchanged()?;
        self.cloud.forget_credentials(model);
        if let Some(manifest) = manifest {
            self.cloud.forget_origin(&manifest);
        }
        for file in side_files(&self.data, model) {
            match std::fs::remove_file(&file) {
                Err(cause) if cause.kind() != ErrorKind::NotFound => {
                    return Err(PurgeError::File { path: file, cause });
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Keeps the [`records`] of the registered models current.
    async fn keep_records(&self) {
        let node = self.clone();
        run_blocking(move || unrecorded::skip_if_empty(&node.data, &node.blobs)).await;
        let view = self.deployments.view();
        // A log that is being replayed shows models that are long gone.
        view.until_joined().await;
        let mut state = view.log().state();
        let mut written = None;
        loop {
            let log = state.borrow_and_update().clone();
            let current = records::of_state(&log);
            if written.as_ref() != Some(&current) {
                let data = self.data.clone();
                let copy = current.clone();
                let blobs = self.blobs.clone();
                let write = move || {
                    variants::set_aside(&data, &blobs, &log)?;
                    records::write(&data, copy)
                };
                match run_blocking(write).await {
                    Ok(()) => written = Some(current),
                    Err(error) => debug!(%error, "cannot save the records of the models yet"),
                }
            }
            if state.changed().await.is_err() {
                return;
            }
        }
    }

    /// Deletes the partial files of interrupted pulls whenever a new model is registered, since another node has then
    /// finished the pull.
    async fn drop_drafts(&self) {
        let mut state = self.deployments.view().watch_mesh();
        let mut known: BTreeSet<_> = state.borrow().models.keys().copied().collect();
        while state.changed().await.is_ok() {
            let models: BTreeSet<_> = state.borrow_and_update().models.keys().copied().collect();
            if !models.is_subset(&known) {
                self.imports.until_idle().await;
                let blobs = self.blobs.clone();
                if let Err(error) = run_blocking(move || blobs.discard_drafts()).await {
                    warn!(%error, "cannot delete the files left by an interrupted pull");
                }
            }
            known = models;
        }
    }
}
