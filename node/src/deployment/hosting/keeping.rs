//! The background tasks of a registered model, whether or not it is loaded.
//!
//! They keep the model's files and origin current, and advertise which weights this node has and how much disk the
//! model may use.

use std::sync::Arc;
use std::time::Duration;

use coel_base::system::run_blocking;
use coel_store::{Blobs, MeshState, ModelId, blob_changes, spare_room_bytes};
use tokio::time::{Instant, sleep};
use tracing::debug;

use super::inventory::Found;
use super::{HostingError, ModelHosting};
use crate::catalog::registry::{ModelMeta, RegistryError};
use crate::util::{beat, scale};

/// The minimum interval between two scans of a disk that keeps changing.
const PERIOD: Duration = Duration::from_secs(2);
/// The interval between scans when no change is signalled. Checkpoint files and free space can change without a
/// notification.
pub(super) const RECHECK: Duration = Duration::from_secs(30);
/// The longest time spent on rehashing between two scans.
const REHASH_MAX: Duration = Duration::from_secs(10);
/// The first pause after the model's files could not be fetched.
const RETRY: Duration = Duration::from_millis(100);

impl ModelHosting {
    /// Runs for as long as the model is registered.
    pub(crate) async fn keep(self) {
        let model = self.view.id();
        tokio::join!(
            self.keep_files(model),
            self.keep_inventory(model),
            self.keep_disk_offer(model),
            self.keep_copies(model)
        );
        std::future::pending().await
    }

    /// Fetches the model's files, and does so again whenever the log describes them differently.
    async fn keep_files(&self, model: ModelId) {
        let mut log = self.view.watch_model();
        let mut pause = RETRY;
        let described = |log: &MeshState| {
            let source = log.registration(model).map(|registered| registered.source.clone());
            let details = &log.record(model).details;
            (source, details.files.clone(), details.attached, details.ladder.clone())
        };
        loop {
            let seen = described(&log.borrow_and_update());
            let (_, _, attached, _) = &seen;
            let is_usable = match self.obtain().await {
                Ok(None) => return,
                Err(HostingError::Registry(RegistryError::Fetch(error))) => {
                    debug!(%model, %error, "the model's files have not arrived yet");
                    sleep(pause).await;
                    pause = PERIOD.min(2 * pause);
                    continue;
                }
                obtained => obtained.inspect_err(|why| debug!(%model, %why, "this node cannot run the model")).is_ok(),
            };
            // A purge left over from an earlier registration may delete this model's files, so fetch them again if the
            // registry forgets it.
            let mut known = self.registry.subscribe();
            let forgotten = async { known.wait_for(|known| !known.contains_key(&model)).await.is_ok() };
            let changed = async { log.wait_for(|log| described(log) != seen).await.is_ok() };
            tokio::select! {
                true = forgotten, if is_usable => {}
                () = beat::sleep(PERIOD), if is_usable && attached.is_some() && self.view.lacks_slices(model) => {}
                is_running = changed => if !is_running { return },
            }
        }
    }

    /// Waits until the registry has the model.
    async fn until_known(&self, model: ModelId) -> Option<Arc<ModelMeta>> {
        self.registry.subscribe().wait_for(|known| known.contains_key(&model)).await.ok()?.get(&model).cloned()
    }

    /// Advertises which of the model's blobs are on the disk, and the space for further copies.
    pub(super) async fn take_inventory(&self, meta: &Arc<ModelMeta>) -> Arc<Found> {
        // Slices may have been added to the manifest since the caller read the model.
        let seen = self.registry.get(meta.id).unwrap_or_else(|| meta.clone());
        let Self { loaded, blobs, fetcher, .. } = self.clone();
        let scanned = seen.clone();
        let (found, room_bytes) =
            run_blocking(move || (loaded.inventory().take(&scanned, &blobs, &fetcher), spare_room_bytes(&blobs))).await;
        // A node without a memory budget offers its disk only if it was given a quota.
        let is_client = self.limits.memory_bytes == 0 && !self.offer.get().store_only;
        self.offer.set_inventory(meta.id, found.is_complete, found.holds.clone());
        let offered_bytes = if is_client && self.limits.disk_bytes.is_none() { 0 } else { room_bytes };
        self.offer.set_disk_state(offered_bytes, found.lost.clone());
        self.offer_paging(&seen);
        self.measure_space(&seen, &found).await;
        self.measure_disk(&seen);
        found
    }

    /// Keeps the inventory current between hosting passes, while downloads, handovers and evictions change the disk.
    async fn keep_inventory(&self, model: ModelId) {
        let mut changes = blob_changes(&self.blobs);
        let mut models = self.registry.subscribe();
        let mut space = self.offer.node_space();
        let is_loading = || {
            let progress = self.loaded.progress();
            progress.bytes_held < progress.bytes_assigned && progress.problem.is_none()
        };
        while let Some(meta) = self.until_known(model).await {
            changes.mark_unchanged();
            models.mark_unchanged();
            let deletions = self.blobs.deletions();
            let scanned_at = Instant::now();
            let found = self.take_inventory(&meta).await;
            // Skip rehashing during a load, which verifies the blobs that it reads anyway.
            if !is_loading() {
                self.rehash(&meta, &found).await;
            }
            let due = async {
                let _ = beat::timeout(RECHECK, changes.changed()).await;
                if let Some(left) = scale::period(PERIOD, meta.manifest.experts.len()).checked_sub(scanned_at.elapsed())
                {
                    sleep(left).await;
                }
                // A load changes the disk all the time, so postpone the scan unless a blob has been deleted.
                while is_loading() && self.blobs.deletions() == deletions && scanned_at.elapsed() < RECHECK {
                    sleep(PERIOD).await;
                }
            };
            tokio::select! {
                () = due => {}
                Ok(()) = models.changed() => {}
                Ok(()) = space.changed() => {}
            }
        }
    }

    /// Rehashes the blobs of changed files for up to [`REHASH_MAX`], and saves the results. A new result triggers
    /// another scan, which continues the work.
    async fn rehash(&self, meta: &ModelMeta, found: &Found) {
        let due = Vec::from_iter(meta.manifest.blobs().filter(|blob| found.unhashed.contains(&blob.id)));
        let began = Instant::now();
        let mut intact = Vec::new();
        for entry in due {
            let step = Instant::now();
            let blobs = self.blobs.clone();
            let entry = entry.clone();
            intact.extend(run_blocking(move || blobs.verify(&entry).is_ok().then_some((entry.id, true))).await);
            // If no blob is missing, these blobs are usable and only lack file stamps, so yield to requests.
            if found.is_intact() {
                self.view.serving_signal().pause_after(step.elapsed()).await;
            }
            if began.elapsed() > REHASH_MAX {
                break;
            }
        }
        let blobs = self.blobs.clone();
        if let Err(error) = run_blocking(move || blobs.note_checked(&intact)).await {
            debug!(%error, "cannot record a verification");
        }
    }

    /// Keeps the disk offer current. Evictable space depends on the peers' disks, which are queried only after a
    /// change.
    async fn keep_disk_offer(&self, model: ModelId) {
        if self.limits.disk_bytes.is_none() {
            return;
        }
        let disk = self.disk();
        let mut state = self.view.watch_mesh();
        let mut census = self.view.watch_census();
        let mut blobs = blob_changes(&self.blobs);
        loop {
            let revision = state.borrow_and_update().revision;
            let offered = Instant::now();
            census.mark_unchanged();
            blobs.mark_unchanged();
            let mut entries = state.clone();
            let mut peers = self.view.gossip().peers();
            let asked = self.view.members_there();
            // Also recompute when the set of live peers changes. A suspected peer is not queried but counts as up in
            // the census, so its recovery does not change the census.
            let live_peers_changed = async {
                while self.view.members_there() == asked {
                    peers.changed().await.ok()?;
                }
                Some(())
            };
            self.offer.set_disk(disk.offered_bytes(model).await);
            let (kept_bytes, used_bytes) = disk.use_of(model).await;
            self.offer.set_disk_use(kept_bytes, used_bytes);
            let changed = async {
                tokio::select! {
                    Ok(()) = census.changed() => {}
                    Ok(()) = blobs.changed() => {}
                    Ok(()) = entries.changed() => {}
                    Some(()) = live_peers_changed => {}
                    // Promises to keep a blob expire without a notification.
                    () = sleep(Blobs::PROMISE) => {}
                }
                sleep(scale::period(PERIOD, self.view.expert_count()).saturating_sub(offered.elapsed())).await;
            };
            let replanned = async { state.wait_for(|now| now.revision != revision).await.is_ok() };
            tokio::select! {
                () = changed => {}
                is_running = replanned => if !is_running { return },
            }
        }
    }
}
