//! Keeps the disk within its budget, by discarding unassigned blobs when others need the space.

use std::collections::BTreeSet;
use std::sync::Arc;

use coel_model::budget::inventory::range_needs;
use coel_model::weights::parts::PartKind;
use coel_store::internal::Nesting;
use coel_store::{BlobError, ModelId, Precision};
use tracing::{info, warn};

use super::HostingHandles;
use super::adapters::AdapterBlobs;
use super::discard::{DiskView, to_discard};
use super::machine::short_members;
use crate::base::scale::FEW_EXPERTS;
use crate::base::system::run_blocking;
use crate::catalog::blob_users::UsedBlobs;
use crate::catalog::inventory::eviction::Evictable;
use crate::catalog::registry::ModelMeta;
use crate::config::Size;
use crate::mesh::weights::census::Census;
use crate::mesh::weights::quota::{Disk, STEPS};
use coel_transfer::fetch::FETCHES_MAX;

/// Concurrent part downloads under a disk budget. Each needs its own space.
const FETCHES_UNDER_QUOTA_MAX: usize = 16;

impl HostingHandles {
    /// The maximum number of concurrent part downloads.
    pub(super) fn fetches_max(&self) -> usize {
        if self.blobs.usage().budget_bytes.is_some() { FETCHES_UNDER_QUOTA_MAX } else { FETCHES_MAX }
    }

    /// Whether the disk is so full that experts must be fetched one at a time, each freeing space for the next.
    pub(super) fn disk_is_tight(&self, bytes: u64) -> bool {
        self.blobs.usage().room_bytes().is_some_and(|room| room < bytes * FETCHES_UNDER_QUOTA_MAX as u64)
    }

    /// Frees space for `bytes` more, as far as blobs may be discarded. With 0 bytes, it only trims a disk that exceeds
    /// its budget, as after the budget was lowered.
    pub(super) async fn make_disk_room(&self, meta: &ModelMeta, bytes: u64) {
        self.discard_weights(meta, bytes, false).await;
        let usage = self.blobs.usage();
        let over = usage.budget_bytes.map_or(0, |budget| (usage.used_bytes + bytes).saturating_sub(budget));
        if over > 0
            && let Ok(adapters) = self.loaded.adapters().registry()
        {
            adapters.release_disk(over).await;
        }
    }

    /// This node's disk, which all models share.
    pub(crate) fn disk(&self) -> Disk {
        Disk::new(self.view.clone(), self.registry.clone(), self.blobs.clone(), self.fetcher.clone())
    }

    /// Like [`Self::make_disk_room`], but never deletes adapters. With `spares_last_copies`, it also keeps this model's
    /// weights that no other node has. The last copies of other models are always kept.
    pub(super) async fn discard_weights(&self, meta: &ModelMeta, bytes: u64, spares_last_copies: bool) {
        let disk = self.disk();
        if !disk.lacks(bytes) {
            return;
        }
        let (model, census) = (meta.id, self.view.take_census().await);
        self.discard_own(meta, bytes, true, census.clone()).await;
        let is_protected = |blob: &Evictable| blob.is_fallback || census.is_replica(&blob.id);
        if meta.sizes.is_ladder() {
            self.evict_own(meta, bytes, |blob| !is_protected(blob)).await;
        }
        disk.evict(move |other| other != model, bytes, |blob| !is_protected(blob)).await;
        // If only the file system is full, discard nothing more for an upgrade to a higher rung. Plans respect --disk
        // but not free space, and a higher rung is not worth losing a copy of the lowest one.
        if meta.sizes.is_ladder()
            && self.blobs.usage().room_bytes().is_none_or(|room| room > bytes)
            && self.only_raises(model)
        {
            return;
        }
        // Spare disk replicas may now be discarded too: both the load and last copies take precedence over them.
        self.discard_own(meta, bytes, true, Arc::default()).await;
        disk.make_room(Some(model), bytes).await;
        self.evict_own(meta, bytes, is_protected).await;
        if !spares_last_copies {
            self.discard_own(meta, bytes, false, Arc::default()).await;
        }
    }

    /// Whether everything assigned to this node is loaded and no expert has to drop to a lower precision, so that only
    /// upgrades remain.
    fn only_raises(&self, model: ModelId) -> bool {
        let (state, held, progress) = (self.view.mesh(), self.loaded.held(), self.loaded.progress());
        let mut placed = state.placement_of(model).into_iter().flat_map(|placement| placement.of(self.view.node()));
        state.deployment(model).pending.is_none()
            && progress.bytes_held >= progress.bytes_assigned
            && placed.all(|(expert, replica)| held.get(&expert).is_some_and(|at| *at <= replica.precision))
    }

    /// Evicts this model's spare blobs that match `may_go` and are not being served.
    async fn evict_own(&self, meta: &ModelMeta, bytes: u64, may_go: impl Fn(&Evictable) -> bool) {
        let manifest = self.registry.get(meta.id).as_deref().unwrap_or(meta).manifest.clone();
        let (model, nesting, mut served) = (meta.id, Nesting::of(&manifest), BTreeSet::new());
        for (expert, precision) in self.loaded.held().iter() {
            let blobs = manifest.experts.get(expert).and_then(|slices| nesting.blobs(slices, *precision));
            served.extend(blobs.into_iter().flatten().map(|(_, blob)| blob.id));
        }
        // A ladder's trunk is loaded at a lower rung until the planned one has arrived.
        for (_, stage) in self.loaded.stages().into_iter().filter(|_| !nesting.derives()) {
            let (spec, layers) = (meta.sizes.spec(), stage.engine.layers());
            let parts = manifest
                .trunk
                .iter()
                .filter(|part| range_needs(spec, &layers, &PartKind::Trunk { name: part.name.clone() }));
            served.extend(
                parts.filter_map(|part| nesting.blobs(&part.slices, stage.trunk)).flatten().map(|(_, blob)| blob.id),
            );
        }
        self.disk().evict(move |other| other == model, bytes, |blob| may_go(blob) && !served.contains(&blob.id)).await;
    }

    /// Discards blobs that belong to this model or to no model, except for the replicas in `census`.
    async fn discard_own(&self, meta: &ModelMeta, bytes: u64, spares_last_copies: bool, census: Arc<Census>) {
        let usage = self.blobs.usage();
        let Some(budget) = usage.budget_bytes.filter(|&budget| usage.used_bytes + bytes > budget) else {
            return;
        };
        // New slices reach the disk before a manifest lists them, so they seem to belong to no model. Until they are
        // listed, they can be obtained only from the exact weights.
        let (is_slicing, is_unsliced) = (self.view.lacks_any_slices(), self.view.lacks_slices(meta.id));
        let model = meta.id;
        let manifest = self.registry.get(model).as_deref().unwrap_or(meta).manifest.clone();
        // Choosing blobs scans all of them, so a large model frees space for many experts at once.
        let frees_ahead = spares_last_copies && manifest.experts.len() > FEW_EXPERTS;
        let bytes = bytes + if frees_ahead { budget / STEPS } else { 0 };
        let (view, blobs, imports) = (self.view.clone(), self.blobs.clone(), self.imports.clone());
        let (held, sizes) = (self.loaded.held(), meta.sizes.clone());
        // A node that has not made its offer yet may still load the whole trunk.
        let trunk = self.offer.trunk().or(self.offer.stage_offer().is_none().then_some(Precision::Exact));
        let under_pressure = spares_last_copies || !short_members(&self.view.plan_facts()).is_empty();
        let (adapters, shared) = (self.loaded.adapters().clone(), self.disk());
        let freed = run_blocking(move || {
            // Check for imports before reading the log. An import that has ended by then has registered its model in
            // the log.
            let (_tracker, mut files, importing) = (blobs.track(), blobs.files()?, imports.is_running());
            let (others, running) = (shared.used_by_others(Some(model)), shared.used_by_running(model));
            let state = view.mesh();
            let (there, complete) = view.others(model);
            let adapters = AdapterBlobs::of(&blobs, state.deployment(model), Some(&adapters));
            let disk = DiskView {
                model,
                manifest: &manifest,
                placement: state.placement_of(model),
                node: view.node(),
                spec: sizes.spec(),
                deployment: state.deployment(model),
                trunk,
                held: &held,
                there,
                complete,
                importing: importing || is_slicing || adapters.has_unknown || others.unknown.is_some(),
                under_pressure: under_pressure || is_unsliced || view.is_forked() || others.unknown.is_some(),
            };
            // A blob that this model shares with an idle one may be discarded if peers have it. A ladder's blobs are
            // left to eviction.
            let own: BTreeSet<_> = manifest.blobs().map(|blob| blob.id).collect();
            let (ladder, mut ranges) = (state.record(model).details.ladder.as_deref(), UsedBlobs::default());
            ranges.add_ladder(ladder);
            files.retain(|(id, bytes)| match own.contains(id) {
                true => ladder.is_none() && (!others.has(id) || (disk.under_pressure && !running.has(id))),
                false => !others.may_have(id, *bytes) && !ranges.may_have(id, *bytes),
            });
            files.retain(|(id, _)| !blobs.is_promised(id) && !blobs.is_pinned(id) && !adapters.names.contains_key(id));
            files.retain(|(id, _)| !census.is_replica(id));
            files.retain(|(id, _)| state.record(model).details.attached.is_none_or(|it| it.id.0 != id.0));
            let going = to_discard(&disk, &files, usage.used_bytes + bytes - budget);
            let mut gone = 0;
            for id in going.iter().filter(|id| !blobs.is_marked(id)) {
                match blobs.discard(id) {
                    // It is being downloaded.
                    Err(BlobError::Busy { .. }) => {}
                    discarded => {
                        discarded?;
                        gone += 1;
                    }
                }
            }
            Ok::<_, BlobError>(gone)
        });
        match freed.await {
            Ok(0) => {}
            Ok(blobs) => {
                info!(blobs, budget = %Size(budget), "discarded weights that this node was not assigned, to keep within --disk")
            }
            Err(error) => warn!(%error, "cannot free any disk space"),
        }
    }
}
