//! Keeps a copy of every published version on this node, and deletes the blobs of removed ones.
//!
//! Adapters are small compared with their model and have no source outside the mesh, so every member copies all of
//! them. Under `--disk` they use only the space that assigned weights leave, and are dropped for those weights if a
//! peer has a copy.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use coel_base::system::run_blocking;
use coel_os::sync::lock;
use coel_store::{AdapterVersion, BlobId};
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info, warn};

use super::error::CopyError;
use super::storage::{blobs_of, stored_manifest};
use super::{Adapters, Registry};
use crate::deployment::hosting::ModelHosting;
use crate::util::beat;

/// The interval between checks for removed and idle adapters, and the initial backoff after a failed copy.
const PERIOD: Duration = Duration::from_secs(1);
/// The interval between checks of the copies, whose files may have been deleted or found damaged.
const RECHECK: Duration = Duration::from_secs(30);
/// The timeout for asking a peer which blobs it has.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
const COPY_POLL: Duration = Duration::from_millis(100);

impl Adapters {
    /// Follows the log until the node stops.
    pub(in crate::deployment::hosting) async fn follow(&self, node: &ModelHosting) -> Infallible {
        // The log has probably not caught up yet, so it still lists versions that were removed while this node was
        // down. Read their manifests, so that their blobs can be deleted.
        let state = node.view.snapshot();
        let blobs = node.blobs.clone();
        let stored = run_blocking(move || {
            let versions = state.record().deployment.adapters.values().flatten();
            let stored = versions.filter_map(|one| Some((one.manifest, stored_manifest(&blobs, one.manifest)?)));
            stored.collect::<Vec<_>>()
        })
        .await;
        self.manifests().extend(stored);
        let clean = async {
            loop {
                beat::sleep(PERIOD).await;
                if let Ok(registry) = self.registry() {
                    registry.unload_idle();
                    registry.delete_removed().await;
                }
            }
        };
        tokio::select! {
            never = self.replicate() => never,
            never = clean => never,
        }
    }

    async fn replicate(&self) -> Infallible {
        let mut pause = PERIOD;
        let mut logged = None;
        loop {
            let Ok(registry) = self.registry() else {
                beat::sleep(PERIOD).await;
                continue;
            };
            let mut changes = registry.node.view.watch_model();
            let before = registry.catalog();
            let fault = registry.copy_all(&before).await.err().map(|error| error.to_string());
            if let Some(error) = &fault
                && fault != logged
            {
                warn!(error, "cannot copy an adapter to this node; retrying");
            }
            let next_pass = beat::sleep(if fault.is_some() { pause } else { RECHECK });
            pause = if fault.is_some() { RECHECK.min(2 * pause) } else { PERIOD };
            logged = fault;
            let model = registry.meta.id;
            let changed = async { changes.wait_for(|now| now.deployment(model).adapters != before).await.is_ok() };
            tokio::select! {
                true = changed => {}
                () = next_pass => {}
            }
        }
    }
}

impl Registry {
    /// Copies the missing blobs, current versions first. A failed version does not block the others.
    async fn copy_all(&self, catalog: &BTreeMap<String, Vec<AdapterVersion>>) -> Result<(), CopyError> {
        let current = catalog.values().filter_map(|versions| Some((versions.last()?, true)));
        let older = catalog.values().flat_map(|versions| versions.iter().rev().skip(1).map(|older| (older, false)));
        let mut outcome = Ok(());
        let versions = current.chain(older).collect::<Vec<_>>();
        // The error of a current version that cannot be copied, and that no live peer has.
        let mut lost = None;
        for (version, is_current) in versions {
            let result = self.copy(version, is_current).await;
            if let Err(why) = &result
                && is_current
                && self.copies(&[version.manifest]).await.values().all(|(_, peers)| *peers == 0)
            {
                lost = Some(why.to_string());
            }
            outcome = outcome.and(result);
        }
        *lock(&self.adapters.0.lost) = lost;
        outcome
    }

    async fn copy(&self, version: &AdapterVersion, is_current: bool) -> Result<(), CopyError> {
        let id = version.manifest;
        let manifest = self.manifest(id).await?;
        let mut wanted = vec![(id, version.manifest_bytes)];
        wanted.extend(manifest.layers.iter().map(|entry| (BlobId(entry.hash), entry.bytes)));
        let blobs = self.node.blobs.clone();
        let missing = run_blocking(move || {
            // A blob that failed verification has no verification timestamp.
            wanted.retain(|(blob, _)| !blobs.has(blob) || blobs.verified_ms(blob).is_none());
            wanted
        })
        .await;
        let bytes = missing.iter().map(|(_, bytes)| bytes).sum();
        if missing.is_empty() {
            return Ok(());
        }
        if is_current {
            self.node.discard_weights(&self.meta, self.disk_needed(bytes), true).await;
        }
        if !self.has_disk_room(bytes) {
            debug!("--disk has no room for a copy of {}", self.label(id));
            return Ok(());
        }
        // Pin the manifest: deleting it during the copy would orphan the remaining blobs.
        let _pinned = self.node.blobs.pin(vec![id]);
        for (blob, bytes) in missing {
            self.restore(id, blob, bytes).await?;
        }
        info!("copied {}", self.label(id));
        Ok(())
    }

    /// Deletes the blobs of versions that are neither in the log nor pinned, except those that another version shares.
    async fn delete_removed(&self) {
        let is_kept = |listed: &BTreeMap<BlobId, AdapterVersion>, id: &BlobId| {
            listed.contains_key(id) || self.node.blobs.is_pinned(id)
        };
        let listed = self.listed();
        if self.adapters.manifests().keys().all(|id| is_kept(&listed, id)) {
            return;
        }
        let _writing = self.adapters.0.writing.lock().await;
        // Pins are read before the log: a publisher unpins its blobs only once the log lists them.
        let known = self.adapters.manifests().clone();
        let pinned: BTreeSet<_> = known.keys().copied().filter(|id| self.node.blobs.is_pinned(id)).collect();
        let listed = self.listed();
        let (kept, removed): (Vec<_>, Vec<_>) =
            known.iter().partition(|(id, _)| pinned.contains(id) || is_kept(&listed, id));
        let mut kept_blobs: BTreeSet<_> = kept.into_iter().flat_map(|(id, manifest)| blobs_of(*id, manifest)).collect();
        // Another model may have the same adapter.
        let disk = self.node.disk();
        let model = self.meta.id;
        kept_blobs.extend(run_blocking(move || disk.used_by_others(Some(model))).await.ids);
        for (id, manifest) in removed {
            let is_free = |blob: &BlobId| {
                !kept_blobs.contains(blob)
                    && !self.node.blobs.is_pinned(blob)
                    && self.meta.manifest.blob(blob).is_none()
            };
            let free = blobs_of(*id, manifest).filter(is_free).collect::<Vec<_>>();
            let blobs = self.node.blobs.clone();
            match run_blocking(move || free.iter().rev().try_for_each(|blob| blobs.remove(blob).map(drop))).await {
                Ok(()) => info!(version = %id, "deleted a removed adapter"),
                Err(error) => warn!(%error, "cannot delete a removed adapter; `coel weights gc` tries again"),
            }
            self.adapters.manifests().remove(id);
        }
    }

    /// Frees up to `bytes` of disk for assigned weights, by deleting adapter layers for which a peer has verified its
    /// own copy.
    pub(in crate::deployment::hosting) async fn release_disk(&self, mut bytes: u64) {
        let entries: Vec<_> = self.adapters.manifests().values().flat_map(|manifest| manifest.layers.clone()).collect();
        for entry in entries {
            let blob = BlobId(entry.hash);
            if bytes == 0 || self.node.blobs.bytes(&blob).is_err() {
                continue;
            }
            for (peer, _) in self.node.view.members_there() {
                if self.node.fetcher.verified_by(peer, &[blob]).await.contains(&blob) {
                    let blobs = self.node.blobs.clone();
                    if run_blocking(move || blobs.discard_copy(&blob)).await.is_ok() {
                        bytes = bytes.saturating_sub(entry.bytes);
                    }
                    break;
                }
            }
        }
    }

    /// For each of `versions` whose manifest is known: whether this node has a complete copy, and how many live peers
    /// have one.
    pub(super) async fn copies(&self, versions: &[BlobId]) -> BTreeMap<BlobId, (bool, usize)> {
        let known = self.adapters.manifests().clone();
        let version_blobs: Vec<_> =
            versions.iter().filter_map(|id| Some((*id, blobs_of(*id, known.get(id)?).collect::<Vec<_>>()))).collect();
        let all: Vec<_> = version_blobs.iter().flat_map(|(_, blobs)| blobs).copied().collect();
        let peers = if all.is_empty() { Vec::new() } else { self.node.view.members_there() };
        let asked = peers.iter().map(|(peer, _)| timeout(QUERY_TIMEOUT, self.node.fetcher.held_by(*peer, &all)));
        let theirs: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
        let blobs = self.node.blobs.clone();
        let own: BTreeSet<_> = run_blocking(move || all.into_iter().filter(|blob| blobs.has(blob)).collect()).await;
        let count = |(id, blobs): (BlobId, Vec<BlobId>)| {
            let has_all = |held: &BTreeSet<BlobId>| blobs.iter().all(|blob| held.contains(blob));
            (id, (has_all(&own), theirs.iter().filter(|held| has_all(held)).count()))
        };
        version_blobs.into_iter().map(count).collect()
    }

    async fn is_checked_by_a_peer(&self, version: BlobId) -> bool {
        let manifest = self.adapters.manifests().get(&version).cloned();
        let blobs = Vec::from_iter(manifest.iter().flat_map(|manifest| blobs_of(version, manifest)));
        for (peer, _) in self.node.view.members_there() {
            let intact = self.node.fetcher.checked_by(peer, &blobs, false).await;
            if blobs.iter().all(|blob| intact.contains(blob)) {
                return true;
            }
        }
        false
    }

    /// Waits up to `wait_max` until each of `versions` that this node has is also on a peer. Returns the versions that
    /// are still only on this node.
    pub(super) async fn until_copied(&self, versions: &[BlobId], wait_max: Duration) -> Vec<BlobId> {
        let deadline = Instant::now() + wait_max;
        loop {
            let mut sole = Vec::new();
            for (id, (is_here, peers)) in self.copies(versions).await {
                if is_here && (peers == 0 || !self.is_checked_by_a_peer(id).await) {
                    sole.push(id);
                }
            }
            if sole.is_empty() || Instant::now() > deadline || self.node.view.members_there().is_empty() {
                return sole;
            }
            sleep(COPY_POLL).await;
        }
    }
}
