//! Obtains the blobs of a part: from this node's disk, by slicing local exact weights, or from peers.
//!
//! Invariants: blobs are verified as they are read, here or by the import that preloaded them, and damaged ones are
//! replaced.
//!
//! A node that has the exact weights slices them itself even if peers have the slices, because reading a part once is
//! cheaper than a network transfer. Peers also slice on request, so exact weights are downloaded for slicing only when
//! the cloud is the sole source.

use std::collections::HashMap;
use std::sync::Arc;

use coel_base::system::run_blocking;
use coel_os::sync::lock;
use coel_placement::ids::{to_model, to_model_precision, to_store};
use coel_store::{
    BlobEntry, BlobError, BlobId, Blobs, ExpertId, Manifest, MeshState, Nesting, PartEntry, Precision, Preload, Slice,
    Slices,
};
use coel_transfer::exact::{sealed_tensors, verify_table};
use coel_transfer::fetch::{FetchError, Fetcher};
use coel_transfer::sources::{BlobSource, Priority, Source, SourceFault};
use coel_weights::layout::tables::table_layer;
use coel_weights::memory::WeightBytes;
use coel_weights::parts::PartKind;
use coel_weights::slices::PartBlobs;
use coel_weights::tensors::Tensors;
use futures::future::join_all;
use futures::{StreamExt, stream};
use tokio::sync::{Mutex, MutexGuard, OwnedMutexGuard, OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};
use tracing::{debug, info, warn};

use super::corruption::{CorruptBlobs, is_corrupt};
use super::roles::Role;
use super::slicing::make_slices;
use super::{Hosted, HostingError, ModelHosting};
use crate::catalog::registry::ModelMeta;

/// A part of the model at a precision.
pub struct WantedPart<'a> {
    /// Its name in messages.
    pub what: String,
    /// The expert, if it is one.
    pub expert: Option<ExpertId>,
    pub(crate) kind: PartKind,
    slices: &'a Slices,
    nesting: Nesting,
    pub precision: Precision,
}

impl<'a> WantedPart<'a> {
    /// The part `kind`, which has these slices; `what` is its name in messages.
    pub fn of(what: String, kind: PartKind, slices: &'a Slices, precision: Precision) -> Self {
        let expert = match kind {
            PartKind::Expert(expert) => Some(to_store(expert)),
            PartKind::Trunk { .. } => None,
        };
        Self { what, expert, kind, slices, nesting: Nesting::Nested, precision }
    }

    /// Adopts the nesting of `manifest`, whose precisions may be the rungs of a ladder.
    pub(crate) fn in_model(self, manifest: &Manifest) -> Self {
        Self { nesting: Nesting::of(manifest), ..self }
    }

    /// An expert.
    ///
    /// # Errors
    /// The model does not have it.
    pub fn expert(meta: &'a ModelMeta, expert: ExpertId, precision: Precision) -> Result<Self, HostingError> {
        let what = format!("expert {expert}");
        let Some(slices) = meta.manifest.experts.get(&expert) else {
            return Err(HostingError::load(what, "the manifest does not list it"));
        };
        Ok(Self::of(what, PartKind::Expert(to_model(expert)), slices, precision).in_model(&meta.manifest))
    }

    /// A part of the trunk, at `precision`, or exact if it has no slices.
    pub fn trunk(part: &'a PartEntry, precision: Precision) -> Self {
        let what = format!("the trunk part {}", part.name);
        let kind = PartKind::Trunk { name: part.name.clone() };
        let (precision, _) = part.slices.nearest(precision);
        Self::of(what, kind, &part.slices, precision)
    }

    /// The same part at another precision.
    pub(super) fn at(&self, precision: Precision) -> Self {
        Self { what: self.what.clone(), kind: self.kind.clone(), precision, ..*self }
    }

    /// Whether it is a shard of an n-gram table, which stays on disk.
    pub(crate) fn is_table(&self) -> bool {
        matches!(&self.kind, PartKind::Trunk { name } if table_layer(name).is_some())
    }

    /// For a ladder, labels `tensors` with their rung, which the engine cannot infer from their data types.
    pub(super) fn label(&self, tensors: Tensors) -> Tensors {
        if self.nesting.derives() { tensors } else { tensors.labelled(to_model_precision(self.precision)) }
    }

    /// Its blobs, the base before its refine slice.
    pub fn blobs(&self) -> Result<Vec<(Slice, &'a BlobEntry)>, HostingError> {
        let why = || format!("the model has no slices for {}", self.precision);
        self.nesting.blobs(self.slices, self.precision).ok_or_else(|| HostingError::load(&self.what, why()))
    }
}

/// The parts of the trunk that `role` loads.
pub(super) fn trunk_parts<'a>(meta: &'a ModelMeta, role: &Role, precision: Precision) -> Vec<WantedPart<'a>> {
    let needed = meta.manifest.trunk.iter().filter(|part| role.needs(meta.sizes.spec(), &part.name));
    needed.map(|part| WantedPart::trunk(part, precision).in_model(&meta.manifest)).collect()
}

impl ModelHosting {
    /// The tensors of a part that [`Self::hold`] has just brought to disk, verified and labelled with its precision. A
    /// shard of an n-gram table is memory-mapped instead of read.
    pub(super) async fn get(
        &self,
        wanted: &WantedPart<'_>,
        state: &MeshState,
        meta: &ModelMeta,
    ) -> Result<Tensors, HostingError> {
        if wanted.is_table() {
            self.checked(wanted, state, meta, verify_table).await?;
            let blobs = self.blobs.clone();
            let (_, main_entry) = wanted.blobs()?[0];
            let entry = main_entry.clone();
            let what = wanted.what.clone();
            let tensors = run_blocking(move || sealed_tensors(&blobs, &entry, &what)).await;
            return Ok(wanted.label(tensors.map_err(|why| HostingError::load(&wanted.what, why))?));
        }
        // Avoid the heap. `--memory` is a hard limit only if this memory returns to the OS, even when another thread
        // frees it.
        let mut contents = self.checked(wanted, state, meta, Preload::load).await?.into_iter().map(WeightBytes::from);
        let none = || HostingError::load(&wanted.what, "it has no blobs");
        let blobs = PartBlobs { main: contents.next().ok_or_else(none)?, refine: contents.next() };
        let tensors = Tensors::parse_part(blobs, &wanted.what).map_err(|why| HostingError::load(&wanted.what, why))?;
        Ok(wanted.label(tensors))
    }

    /// Applies `read` to each blob of a part that was just fetched. A damaged blob is replaced, once.
    pub(super) async fn checked<T: Send + 'static>(
        &self,
        wanted: &WantedPart<'_>,
        state: &MeshState,
        meta: &ModelMeta,
        read: fn(&Blobs, &BlobEntry) -> Result<T, BlobError>,
    ) -> Result<Vec<T>, HostingError> {
        let blobs = wanted.blobs()?;
        // A blob's result stays `None` while it is damaged. The retry reads only those blobs.
        let mut results: Vec<Option<T>> = blobs.iter().map(|_| None).collect();
        for is_retry in [false, true] {
            if is_retry {
                self.hold(wanted, state, meta).await?;
            }
            for ((_, entry), result) in blobs.iter().zip(&mut results).filter(|(_, result)| result.is_none()) {
                *result = self.fetcher.held(&wanted.what, entry, read).await?;
            }
            if results.iter().all(Option::is_some) {
                break;
            }
        }
        let why = "the copy that replaced its damaged weights is damaged too; check this node's disk";
        let damaged = || HostingError::load(&wanted.what, why);
        results.into_iter().collect::<Option<_>>().ok_or_else(damaged)
    }

    /// Fetches again the files of loaded weights that have disappeared from the disk. Peers download those files from
    /// this node, and the node itself needs them after a restart.
    pub(super) async fn restore_files(&self, model: &Hosted) -> Result<(), HostingError> {
        let meta = &model.meta;
        let state = &self.view.mesh();
        let (held, _) = self.loaded.held_on(model.device);
        let trunk = trunk_parts(meta, &model.role, model.trunk).into_iter().map(Ok);
        let experts = held.iter().map(|(&expert, &precision)| WantedPart::expert(meta, expert, precision));
        let parts = trunk.chain(experts).collect::<Result<Vec<_>, _>>()?;
        let blobs = parts.iter().map(|part| Ok(part.blobs()?.into_iter().map(|(_, entry)| entry.clone()).collect()));
        let blobs = blobs.collect::<Result<Vec<Vec<BlobEntry>>, HostingError>>()?;
        let fetcher = self.fetcher.clone();
        let is_gone = move |blob: &BlobEntry| fetcher.is_expected(&blob.id) && !fetcher.has(blob);
        let gone_mask =
            run_blocking(move || blobs.iter().map(|part| part.iter().any(&is_gone)).collect::<Vec<_>>()).await;
        let gone = parts.iter().zip(gone_mask).filter(|(_, is_gone)| *is_gone).map(|(part, _)| part);
        let fetches: Vec<_> = gone
            .map(|part| async {
                let restored = self.hold(part, state, meta).await;
                restored.map_err(|error| HostingError::Gone { what: part.what.clone(), why: error.to_string() })?;
                info!(part = part.what, "its weights were missing from the disk and have been restored");
                Ok(())
            })
            .collect();
        // A part without a source must not block the others.
        let restored: Vec<_> = stream::iter(fetches).buffer_unordered(self.fetches_max()).collect().await;
        // The fetches end in any order. Choosing by message keeps the reported error stable.
        let error = restored.into_iter().filter_map(Result::err).min_by_key(ToString::to_string);
        error.map_or(Ok(()), Err)
    }

    /// Ensures that the part's blobs are on disk.
    pub(super) async fn hold(
        &self,
        wanted: &WantedPart<'_>,
        state: &MeshState,
        meta: &ModelMeta,
    ) -> Result<(), HostingError> {
        self.hold_at(wanted, state, meta, self.priority(wanted, state)).await
    }

    /// Like [`Self::hold`], with an explicit download priority.
    pub(super) async fn hold_at(
        &self,
        wanted: &WantedPart<'_>,
        state: &MeshState,
        meta: &ModelMeta,
        priority: Priority,
    ) -> Result<(), HostingError> {
        // A ladder's rungs are claimed separately. Slices share the claim of the exact blob that they are made from.
        let claimed_id = match wanted.blobs()?.pop() {
            Some((_, rung)) if !wanted.nesting.derives() => rung.id,
            _ => wanted.slices.exact.id,
        };
        // Background work may hold the part's lock throughout a paced download, so lift the pacing while waiting.
        let unpaced = (priority != Priority::Finer).then(|| self.fetcher.unpaced());
        let _claim = self.parts.claim(&claimed_id).await;
        drop(unpaced);
        let mut missing = Vec::new();
        let mut bytes = 0;
        for (slice, entry) in wanted.blobs()? {
            if !self.parts.has(entry).await {
                missing.push((slice, entry));
                bytes += entry.bytes;
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        if self.disk_is_tight(bytes) || self.blobs.space_bytes(0) < bytes {
            self.make_disk_room(meta, bytes).await;
        }
        let sources = |slice| self.view.part_sources(state, meta, &wanted.kind, slice);
        Ok(self.parts.bring(wanted, &missing, &sources, priority).await?)
    }

    /// A part's download priority, which is highest if no node serves it.
    fn priority(&self, wanted: &WantedPart<'_>, state: &MeshState) -> Priority {
        let Some(expert) = wanted.expert else { return Priority::Unserved };
        let is_up = |(host, _)| !self.view.down().contains(&host);
        let is_served = state.placement_of(self.view.id()).is_some_and(|placement| placement.hosts(expert).any(is_up));
        match self.loaded.held().get(&expert) {
            Some(held) if wanted.precision > *held => Priority::Finer,
            // A downgrade frees memory that something waits for, so it is not paced.
            Some(_) => Priority::Placed,
            None if is_served => Priority::Placed,
            None => Priority::Unserved,
        }
    }
}

/// Brings the slices of parts to this node's disk. Cloning is cheap, and all clones together slice one part at a time.
#[derive(Clone)]
pub struct PartStore {
    blobs: Arc<Blobs>,
    fetcher: Fetcher,
    /// Held while a part is sliced, because slicing competes with requests for the cores.
    slicing: Arc<Mutex<()>>,
    /// Held while a model is copied into free disk space.
    storing: Arc<Mutex<()>>,
    /// Held while a batch of pending ranges is downloaded and recorded.
    recording: Arc<Mutex<()>>,
    /// One lock per part, keyed by its exact blob. It is read-locked while the part is fetched for this node to keep,
    /// and write-locked while the exact blob is on this disk only temporarily.
    claims: Arc<std::sync::Mutex<HashMap<BlobId, Arc<RwLock<()>>>>>,
    corrupt: CorruptBlobs,
}

/// The peers to ask for a slice of a part.
type SourcesOf<'a> = &'a (dyn Fn(Slice) -> Vec<BlobSource> + Sync);

/// Whether the fetch failed on an unreachable peer that is worth waiting for. If so, the fetch does not fall back to
/// the cloud.
fn awaits_peer(fault: &FetchError, sources: &[BlobSource], priority: Priority) -> bool {
    let (FetchError::NoSource { tried, .. } | FetchError::Lost { tried, .. }) = fault else { return false };
    let mut silent = tried.iter().filter(|(_, fault)| matches!(fault, SourceFault::Unreachable(_)));
    silent.any(|(name, _)| sources.iter().any(|peer| peer.name == *name && priority.waits_for(peer.likelihood)))
}

impl PartStore {
    /// A store over `blobs`, which downloads missing ones with `fetcher`.
    pub fn new(blobs: Arc<Blobs>, fetcher: Fetcher) -> Self {
        let (slicing, storing, recording, claims) = Default::default();
        Self { blobs, fetcher, slicing, storing, recording, claims, corrupt: CorruptBlobs::default() }
    }

    pub(crate) fn corrupt(&self) -> &CorruptBlobs {
        &self.corrupt
    }

    /// Adds a blob to the [corrupt](Self::corrupt) ones, if the fetcher has found wrong bytes in it.
    pub(super) async fn note_corruption(&self, entry: &BlobEntry) {
        if self.fetcher.damaged_ids().contains(&entry.id) {
            let blobs = self.blobs.clone();
            let owned = entry.clone();
            if run_blocking(move || is_corrupt(&blobs, &owned)).await {
                self.corrupt.insert(entry.id);
            }
        }
    }

    /// Waits for the part that is being sliced. Slicing continues even if its task is cancelled.
    pub(crate) async fn until_sliced(&self) {
        drop(self.slicing.lock().await);
    }

    /// A lock that lets one model at a time fill the disk, so that two do not count on the same free space.
    pub(super) async fn storing_turn(&self) -> MutexGuard<'_, ()> {
        self.storing.lock().await
    }

    /// Serializes this node's downloads of pending ranges, so that no range is read twice.
    pub(super) async fn recording_turn(&self) -> OwnedMutexGuard<()> {
        self.recording.clone().lock_owned().await
    }

    fn lock_of(&self, exact: &BlobId) -> Arc<RwLock<()>> {
        lock(&self.claims).entry(*exact).or_default().clone()
    }

    /// Protects a part from being discarded while this node looks it up and fetches it to keep.
    pub async fn claim(&self, exact: &BlobId) -> OwnedRwLockReadGuard<()> {
        self.lock_of(exact).read_owned().await
    }

    /// Locks an exact blob that the caller will use temporarily and then discard. Returns `None` if this node keeps the
    /// blob, or if another task has locked it. The caller must then not discard it.
    pub async fn borrow(&self, exact: &BlobId) -> Option<OwnedRwLockWriteGuard<()>> {
        let alone = self.lock_of(exact).try_write_owned().ok()?;
        let fetcher = self.fetcher.clone();
        let exact = *exact;
        let is_expected = run_blocking(move || fetcher.is_expected(&exact)).await;
        (!is_expected).then_some(alone)
    }

    /// Obtains the `missing` slices of a part, by slicing local exact weights or from `sources`.
    ///
    /// # Errors
    /// [`FetchError`]. Data that has already arrived is kept.
    pub async fn bring(
        &self,
        wanted: &WantedPart<'_>,
        missing: &[(Slice, &BlobEntry)],
        sources: SourcesOf<'_>,
        priority: Priority,
    ) -> Result<(), FetchError> {
        for (_, entry) in missing {
            self.note_corruption(entry).await;
        }
        self.make_or_fetch(wanted, missing, sources, priority).await?;
        missing.iter().for_each(|(_, entry)| self.corrupt.remove(&entry.id));
        Ok(())
    }

    async fn make_or_fetch(
        &self,
        wanted: &WantedPart<'_>,
        missing: &[(Slice, &BlobEntry)],
        sources: SourcesOf<'_>,
        priority: Priority,
    ) -> Result<(), FetchError> {
        if wanted.nesting.derives() && self.has(&wanted.slices.exact).await && self.make(wanted, missing).await {
            return Ok(());
        }
        // Fetched concurrently, so that a peer that has to slice the part makes both slices in one pass.
        let fetches = missing.iter().map(|&(slice, entry)| self.fetch(wanted, slice, entry, sources, priority));
        let fetched = join_all(fetches).await;
        let (failed, faults): (Vec<_>, Vec<_>) =
            missing.iter().copied().zip(fetched).filter_map(|(part, fetched)| Some((part, fetched.err()?))).unzip();
        let is_peer_awaited =
            failed.iter().zip(&faults).any(|((slice, _), fault)| awaits_peer(fault, &sources(*slice), priority));
        let Some(fault) = faults.into_iter().next() else { return Ok(()) };
        // Fall back to fetching the exact weights and slicing them here, since the cloud has only exact weights.
        let is_lost = matches!(fault, FetchError::NoSource { .. } | FetchError::Lost { .. });
        let can_slice = wanted.nesting.derives() && failed.iter().all(|(slice, _)| *slice != Slice::Exact);
        if !is_lost || !can_slice {
            return Err(fault);
        }
        let exact_sources = &|slice| {
            let mut allowed = sources(slice);
            if is_peer_awaited {
                allowed.retain(|known| matches!(known.source, Source::Peer(_)));
            }
            allowed
        };
        let has_exact = self.fetch(wanted, Slice::Exact, &wanted.slices.exact, exact_sources, priority).await.is_ok();
        if has_exact && self.make(wanted, &failed).await { Ok(()) } else { Err(fault) }
    }

    /// Whether the blob is on this disk and not known to be damaged.
    pub async fn has(&self, entry: &BlobEntry) -> bool {
        if self.blobs.bytes(&entry.id).is_err() {
            return false;
        }
        let fetcher = self.fetcher.clone();
        let owned = entry.clone();
        let has = run_blocking(move || fetcher.has(&owned)).await;
        // The user may have restored a checkpoint.
        if has {
            self.corrupt.remove(&entry.id);
        }
        has
    }

    async fn fetch(
        &self,
        wanted: &WantedPart<'_>,
        slice: Slice,
        entry: &BlobEntry,
        sources: SourcesOf<'_>,
        priority: Priority,
    ) -> Result<(), FetchError> {
        self.fetcher.replace(&wanted.what, entry, &sources(slice), priority).await
    }

    /// Makes slices from the local exact weights. Returns whether that succeeded.
    async fn make(&self, wanted: &WantedPart<'_>, missing: &[(Slice, &BlobEntry)]) -> bool {
        let which: Vec<_> = missing.iter().map(|(slice, _)| *slice).filter(|slice| *slice != Slice::Exact).collect();
        let is_exact_missing = which.len() < missing.len();
        if is_exact_missing {
            return false;
        }
        let turn = self.slicing.clone().lock_owned().await;
        let blobs = self.blobs.clone();
        let kind = wanted.kind.clone();
        let slices = wanted.slices.clone();
        let made = run_blocking(move || {
            let _turn = turn;
            make_slices(&blobs, kind, &slices, &which)
        })
        .await;
        match made {
            Ok(()) => {
                let repaired = missing.iter().filter(|(_, entry)| self.fetcher.note_repaired(entry)).count();
                if repaired > 0 {
                    info!(part = wanted.what, slices = repaired, "damaged slices were rebuilt from exact weights");
                } else {
                    debug!(part = wanted.what, slices = missing.len(), "made slices from local exact weights");
                }
                true
            }
            Err(error) => {
                warn!(part = wanted.what, %error, "its slices cannot be made from the exact weights here; asking peers");
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use coel_gossip::PeerId;
    use coel_transfer::sources::Likelihood;

    use super::*;

    #[test]
    fn only_a_precision_upgrade_waits_for_an_unresponsive_peer() {
        let awaits = |fault, likelihood, priority| {
            let peer = BlobSource { source: Source::Peer(PeerId::random()), name: "desk".into(), likelihood };
            let tried = vec![("desk".into(), fault)];
            awaits_peer(
                &FetchError::NoSource { blob: BlobId([0; 32]), what: "expert".into(), tried },
                &[peer],
                priority,
            )
        };
        let busy = || SourceFault::Unreachable("the stream ended".into());
        assert!(awaits(busy(), Likelihood::Serves, Priority::Finer));
        assert!(awaits(busy(), Likelihood::Derives, Priority::Finer));
        assert!(!awaits(busy(), Likelihood::Unknown, Priority::Finer));
        assert!(!awaits(busy(), Likelihood::Serves, Priority::Unserved));
        assert!(!awaits(SourceFault::NotHeld, Likelihood::Serves, Priority::Finer));
    }
}
