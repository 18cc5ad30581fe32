//! Keeps the disk within its budget, by discarding unassigned blobs when others need the space.

use std::collections::BTreeSet;
use std::sync::Arc;

use coel_base::system::run_blocking;
use coel_common::inventory::range_needs;
use coel_placement::size::Size;
use coel_store::{BlobError, ModelId, Nesting, NodeId, Precision};
use coel_transfer::fetch::FETCHES_MAX;
use coel_weights::parts::PartKind;
use tracing::{info, warn};

use super::ModelHosting;
use super::adapters::AdapterBlobs;
use super::machine::short_members;
use crate::catalog::blob_users::stored_files;
use crate::catalog::inventory::checks::Checks;
use crate::catalog::inventory::eviction::{ORDER, Reach, Shortage, Victim};
use crate::catalog::inventory::layouts::Layouts;
use crate::catalog::inventory::ledger::{Claims, DiskLedger, Judged, Tenant, enough};
use crate::catalog::inventory::spare::Verdict;
use crate::catalog::registry::ModelMeta;
use crate::mesh::weights::census::Census;
use crate::mesh::weights::quota::{Disk, STEPS};
use crate::util::scale::FEW_EXPERTS;

/// Concurrent part downloads under a disk budget. Each needs its own space.
const FETCHES_UNDER_QUOTA_MAX: usize = 16;

impl ModelHosting {
    /// The maximum number of concurrent part downloads.
    pub(super) fn fetches_max(&self) -> usize {
        if self.blobs.usage().budget_bytes.is_some() { FETCHES_UNDER_QUOTA_MAX } else { FETCHES_MAX }
    }

    /// Whether the disk is so full that experts must be fetched one at a time, each freeing space for the next.
    pub(super) fn disk_is_tight(&self, bytes: u64) -> bool {
        self.blobs.usage().room_bytes().is_some_and(|room| room < bytes * FETCHES_UNDER_QUOTA_MAX as u64)
    }

    /// Tries to free space for another `bytes`, by deleting blobs that may be discarded. With 0 bytes, it only trims a
    /// disk that exceeds its budget, for example after the budget was lowered.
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
        Disk::new(self.view.whole().clone(), self.registry.clone(), self.blobs.clone(), self.fetcher.clone())
    }

    /// Like [`Self::make_disk_room`], but never deletes adapters. With `spares_last_copies`, it also keeps this model's
    /// weights that no other node has. The last copies of other models are always kept.
    pub(super) async fn discard_weights(&self, meta: &ModelMeta, bytes: u64, spares_last_copies: bool) {
        let disk = self.disk();
        if !disk.lacks(bytes) {
            return;
        }
        let model = meta.id;
        let census = self.view.take_census().await;
        let is_ladder = meta.sizes.is_ladder();
        for (victim, reach) in ORDER {
            let fits_budget = self.blobs.usage().room_bytes().is_none_or(|room| room > bytes);
            let shortage =
                Shortage { is_ladder, fits_budget, only_raises: self.only_raises(model), spares_last_copies };
            let may_go = |blob: &Judged| reach.covers(blob, census.is_replica(&blob.file.id));
            if !shortage.allows(victim, reach) {
                continue;
            }
            match victim {
                Victim::Served if reach == Reach::Surplus => self.discard_own(meta, bytes, true, census.clone()).await,
                Victim::Served => self.discard_own(meta, bytes, reach != Reach::All, Arc::default()).await,
                Victim::Own => self.evict_own(meta, bytes, may_go).await,
                Victim::Others => disk.evict(move |other| other != model, bytes, may_go).await,
            }
        }
    }

    /// Whether everything assigned to this node is loaded and no expert has to drop to a lower precision, so that only
    /// upgrades remain.
    fn only_raises(&self, model: ModelId) -> bool {
        let state = self.view.mesh();
        let held = self.loaded.held();
        let progress = self.loaded.progress();
        let mut placed = state.placement_of(model).into_iter().flat_map(|placement| placement.of(self.view.node()));
        state.deployment(model).pending.is_none()
            && progress.bytes_held >= progress.bytes_assigned
            && placed.all(|(expert, replica)| held.get(&expert).is_some_and(|at| *at <= replica.precision))
    }

    /// Evicts this model's spare blobs that match `may_go` and are not being served.
    async fn evict_own(&self, meta: &ModelMeta, bytes: u64, may_go: impl Fn(&Judged) -> bool) {
        let manifest = self.registry.get(meta.id).as_deref().unwrap_or(meta).manifest.clone();
        let model = meta.id;
        let nesting = Nesting::of(&manifest);
        let mut served = BTreeSet::new();
        for (expert, precision) in self.loaded.held().iter() {
            let blobs = manifest.experts.get(expert).and_then(|slices| nesting.blobs(slices, *precision));
            served.extend(blobs.into_iter().flatten().map(|(_, blob)| blob.id));
        }
        // A ladder's trunk is loaded at a lower rung until the planned one has arrived.
        if !nesting.derives() {
            let spec = meta.sizes.spec();
            for (_, stage) in self.loaded.stages() {
                let layers = stage.engine.layers();
                for part in &manifest.trunk {
                    if range_needs(spec, &layers, &PartKind::Trunk { name: part.name.clone() }) {
                        let blobs = nesting.blobs(&part.slices, stage.trunk);
                        served.extend(blobs.into_iter().flatten().map(|(_, blob)| blob.id));
                    }
                }
            }
        }
        self.disk()
            .evict(move |other| other == model, bytes, |blob| may_go(blob) && !served.contains(&blob.file.id))
            .await;
    }

    /// Discards blobs that belong to this model or to no model, except for the replicas in `census`.
    async fn discard_own(&self, meta: &ModelMeta, bytes: u64, spares_last_copies: bool, census: Arc<Census>) {
        let _tracker = self.blobs.track();
        let mut checks = Checks::default();
        let mut is_log_current = false;
        let is_over = |budget: &u64| self.blobs.usage().used_bytes + bytes > *budget;
        while let Some(budget) = self.blobs.usage().budget_bytes.filter(is_over)
            && let Some(meta) = self.registry.get(meta.id)
        {
            // Choosing blobs scans all of them, so a large model frees space for many experts at once.
            let frees_ahead = spares_last_copies && meta.manifest.experts.len() > FEW_EXPERTS;
            let wanted_bytes = bytes + if frees_ahead { budget / STEPS } else { 0 };
            let complete = self.complete_peers(meta.id);
            let node = self.clone();
            let known = checks.clone();
            let census = census.clone();
            // The layout may change while peers check their copies, so judge the files again before deleting any.
            // The result is `None` once they are deleted, or else the candidates that must be checked first.
            let unchecked = run_blocking(move || {
                let mut judged = node.judge_own(&meta, spares_last_copies, &known)?;
                judged.retain(|it| !census.is_replica(&it.file.id));
                let excess_bytes = (node.blobs.usage().used_bytes + wanted_bytes).saturating_sub(budget);
                let going = enough(&judged, excess_bytes);
                // With a stale log, the blobs of a new model look like leftovers.
                let needs_log = !is_log_current && going.iter().any(|it| it.verdict == Verdict::Useless);
                let needs_peer_checks = || !known.open(&going).is_empty();
                if needs_log || needs_peer_checks() {
                    return Ok(Some(going));
                }
                let blobs = node.discard_confirmed(&going, &known)?;
                if blobs > 0 {
                    info!(blobs, budget = %Size(budget), "discarded weights that this node was not assigned, to keep within --disk");
                }
                Ok::<_, BlobError>(None)
            });
            match unchecked.await {
                // No peer has to be asked, so it is the log that must be brought up to date.
                Ok(Some(going)) if checks.open(&going).is_empty() => {
                    self.view.until_level_with_peers().await;
                    is_log_current = true;
                }
                // Request a promise to keep a copy only from peers that have the whole model. Other peers keep a blob
                // while they serve it, and must be free to delete it when the part is reassigned.
                Ok(Some(going)) => self.disk().confirm(&mut checks, &going, |node| complete.contains(&node)).await,
                Ok(None) => return,
                Err(error) => return warn!(%error, "cannot free any disk space"),
            }
        }
    }

    /// Deletes the files of `going` that `checks` allows and nothing uses. Returns their number.
    fn discard_confirmed(&self, going: &[Judged], checks: &Checks) -> Result<usize, BlobError> {
        let mut discarded = 0;
        for candidate in going {
            let id = &candidate.file.id;
            if !checks.allows(candidate) || self.blobs.is_marked(id) || candidate.is_outdated(self.blobs.has(id)) {
                continue;
            }
            match self.blobs.discard(id) {
                Ok(()) => discarded += 1,
                // It is being downloaded.
                Err(BlobError::Busy { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(discarded)
    }

    /// Whether other members may commit log entries that do not reach this node.
    fn is_cut_off(&self) -> bool {
        let view = &self.view;
        let has_leader = view.leader().is_some_and(|it| it == view.node() || view.plan_facts().up().contains(&it));
        view.mesh().members.len() > 1 && (!has_leader || view.is_local() || view.quorum_lost().is_some())
    }

    /// The members that advertise every blob of the model.
    fn complete_peers(&self, model: ModelId) -> BTreeSet<NodeId> {
        let members = self.view.plan_facts().members.into_iter();
        members
            .filter(|(_, it)| it.offer.as_ref().is_some_and(|offer| offer.has_all_of(model)))
            .map(|(node, _)| node)
            .collect()
    }

    /// Decides which files may be deleted. A peer's copy counts only if the peer serves it or has the whole model.
    /// Reads files.
    fn judge_own(&self, meta: &ModelMeta, spares_last_copies: bool, checks: &Checks) -> Result<Vec<Judged>, BlobError> {
        let Self { view, blobs, .. } = self;
        let model = meta.id;
        let disk = self.disk();
        let mut files = stored_files(blobs)?;
        files.retain(|file| !blobs.is_promised(&file.id) && !blobs.is_pinned(&file.id));
        // Check for imports and slicing before reading the log and the manifest. Work that has ended by then is
        // already listed in them.
        let is_importing = self.imports.is_running() || view.has_unlisted_blobs();
        let is_cut_off = self.is_cut_off();
        let manifest = &*self.registry.get(model).as_deref().unwrap_or(meta).manifest.clone();
        let mut reserved = disk.used_by_others(Some(model));
        let state = view.mesh();
        let placement = state.placement_of(model);
        let deployment = state.deployment(model);
        let layouts = Layouts { manifest, spec: Some(meta.sizes.spec()), placement, deployment };
        // Keep last copies under memory pressure too, because it lowers the precision only temporarily.
        let spares_last_copies = spares_last_copies
            || !short_members(&view.plan_facts()).is_empty()
            || view.lacks_slices(model)
            || view.is_forked()
            || reserved.unknown.is_some();
        let own: BTreeSet<_> = manifest.blobs().map(|blob| blob.id).collect();
        if meta.sizes.is_ladder() {
            // A ladder's blobs are deleted only by `evict_own`.
            reserved.ids.extend(&own);
        } else if spares_last_copies {
            // A blob that this model shares with an idle one may be discarded if peers have it.
            let running = disk.used_by_running(model);
            reserved.ids.retain(|id| !own.contains(id) || running.has(id));
        }
        let adapters = AdapterBlobs::of(blobs, deployment, Some(self.loaded.adapters()));
        reserved.ids.extend(adapters.names.keys());
        reserved.add_unlisted(model, manifest, &state.record(model).details);
        // A node that has not made its offer yet may still load the whole trunk.
        let trunk = self.offer.trunk().or(self.offer.stage_offer().is_none().then_some(Precision::Exact));
        let mut needed = layouts.needed_by(view.node(), trunk.as_slice());
        if placement.is_none() {
            // This node may yet be assigned any expert at any precision.
            needed.add_experts(manifest.experts.keys().flat_map(|id| Precision::ALL.map(|at| (*id, at))));
        }
        needed.add_experts((*self.loaded.held()).clone());
        let complete = self.complete_peers(model);
        let claim = |node| (node, if complete.contains(&node) { own.clone() } else { layouts.served_by(node) });
        let (peers, _) = view.others(model);
        let staying = peers.into_iter().filter(|node| view.is_staying(*node));
        let claims = checks.without_refuted(Claims::from_iter(staying.map(claim)));
        let tenants = vec![Tenant { manifest, ladder: None, needed, used_at: 0 }];
        // Unknown files may be parts of a pull whose registration this node has missed.
        let keeps_unknown =
            is_cut_off && files.iter().any(|it| it.is_whole && !own.contains(&it.id) && !reserved.has(&it.id));
        let may_have_unlisted_blobs = is_importing || adapters.has_unknown || keeps_unknown;
        let mut judged =
            DiskLedger { tenants, reserved, is_importing: may_have_unlisted_blobs, claims, here: BTreeSet::new() }
                .judge(&files);
        if !spares_last_copies && !keeps_unknown {
            let is_in_cloud = state.registration(model).is_some_and(|it| it.source.is_some());
            layouts.release(&mut judged, is_in_cloud, |id| blobs.has(id));
        }
        Ok(judged)
    }
}
