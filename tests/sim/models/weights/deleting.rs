//! The voluntary acts that give up weights: eviction, `coel weights gc`, the purge and `coel leave`.

use std::collections::BTreeSet;
use std::time::Duration;

use coel_node::catalog::inventory::checks::Checks;
use coel_node::catalog::inventory::fate::{Fate, fate, is_whole};
use coel_node::catalog::inventory::leaving::last_copies;
use coel_node::catalog::inventory::ledger::{DiskLedger, Judged, Tenant};
use coel_node::catalog::inventory::parts::ModelPart;
use coel_node::catalog::inventory::replicas::{Worth, plan};
use coel_node::catalog::inventory::share::DiskShare;
use coel_node::catalog::inventory::spare::WeightFile;
use coel_node::catalog::inventory::used::UsedBlobs;
use coel_store::{BlobId, ModelId, Precision, Update};

use crate::models::checks::machine_of;
use crate::models::{Bug, Driver, catalog};

/// The maximum number of handover rounds per model.
const HANDOVERS_MAX: usize = 4;
/// The time that `gc` waits for the log.
const CATCH_UP_MAX: Duration = Duration::from_secs(5);

fn blobs_of(models: impl IntoIterator<Item = ModelId>) -> UsedBlobs {
    let ids = models.into_iter().flat_map(|model| catalog::facts(model).manifest.blobs()).map(|blob| blob.id);
    UsedBlobs { ids: ids.collect(), ..UsedBlobs::default() }
}

fn tenant(model: ModelId, needed: DiskShare, used_at: u64) -> Tenant<'static> {
    Tenant { manifest: &catalog::facts(model).manifest, ladder: None, needed, used_at }
}

impl Driver {
    /// The parts that the current and pending layouts assign to this node, and those that it still serves.
    fn assigned_share(&self, model: ModelId) -> DiskShare {
        let (state, facts) = (self.whole(), catalog::facts(model));
        let trunk = self.with(model, |it| it.offering.as_ref()?.trunk);
        let mut share =
            DiskShare::assigned(&state, self.log.node_id(), model, &facts.manifest, facts.sizes.spec(), trunk);
        self.with(model, |it| share.add_experts(it.engine.iter().flat_map(|engine| engine.held.clone())));
        share
    }

    /// The ledger of all registered models but `spared`. Without `keeps_assigned`, they are treated as unloaded.
    fn ledger(&self, spared: Option<ModelId>, keeps_assigned: bool) -> DiskLedger<'static> {
        let state = self.whole();
        let models = Vec::from_iter(state.models.keys().copied().filter(|model| Some(*model) != spared));
        let tenants = models.iter().map(|&model| match state.resident(model) {
            Some(it) if keeps_assigned && it.share(self.log.node_id()) != Some(0) => {
                tenant(model, self.assigned_share(model), u64::MAX)
            }
            _ => tenant(model, DiskShare::default(), state.record(model).unloaded_at),
        });
        let peers = self.reachable().into_iter().filter_map(|machine| Self::of(&self.scene, machine));
        let is_importing = peers.chain([self.clone()]).any(|node| node.guards().imports > 0);
        let claims = self.claims(&models);
        let is_restorable = |model: &ModelId| fate(&state, *model, self.log.node_id(), None) != Fate::Removed;
        DiskLedger {
            tenants: tenants.collect(),
            reserved: blobs_of(state.removed.keys().copied().filter(is_restorable).chain(spared)),
            is_importing,
            claims,
            ..DiskLedger::default()
        }
    }

    fn spare(&self, spared: Option<ModelId>, keeps_assigned: bool) -> Vec<Judged> {
        if self.whole().models.keys().all(|model| Some(*model) == spared) {
            return Vec::new();
        }
        // Files that belong to no model are not evicted. Only `gc` deletes them.
        let ledger = DiskLedger { is_importing: true, ..self.ledger(spared, keeps_assigned) };
        let (mut spare, guards) = (ledger.evictable(&self.disk(|disk| disk.files())), self.guards());
        spare.retain(|it| !guards.is_pinned(&it.file.id) && !guards.promised.has(&it.file.id, self.now()));
        spare
    }

    /// The bytes that `model` can evict from the other models.
    pub fn spare_bytes(&self, model: ModelId, keeps_assigned: bool) -> u64 {
        self.spare(Some(model), keeps_assigned).iter().filter(|it| !it.is_fallback).map(|it| it.file.bytes).sum()
    }

    /// Deletes a blob for an `act` that began after edit number `since`.
    fn delete(&self, id: BlobId, act: &'static str, since: u64) {
        let checked = self.scene.truth().delete(self.machine(), id, act, since);
        self.check(checked);
        if !self.scene.has(Bug::KeepsStalePromises) {
            self.guards().promised.end(&id);
        }
    }

    /// Deletes the files that peers confirm, unless they are guarded.
    async fn discard(&self, going: &[Judged], act: &'static str, since: u64) {
        let mut checks = Checks::default();
        self.confirm(&mut checks, going, true).await;
        for mut one in going.iter().cloned() {
            one.copies.retain(|(node, _)| self.is_staying(*node));
            let id = one.file.id;
            let is_promised = self.guards().promised.has_firm(&id, self.now());
            let is_whole = self.disk(|disk| disk.is_stored(&id)) && !self.scene.has(Bug::DeletesAFinishedDownload);
            if checks.allows(&one) && !one.is_outdated(is_whole) && !is_promised && !self.guards().is_pinned(&id) {
                self.delete(id, act, since);
            }
        }
    }

    /// Evicts blobs of models other than `spared` until `bytes` fit. Only `own` gives up fallback rungs.
    pub async fn evict(&self, own: Option<ModelId>, spared: Option<ModelId>, bytes: u64) {
        let fits = || self.disk(|disk| disk.free_bytes()) >= bytes;
        if fits() {
            return;
        }
        let (mut spare, own) = (self.spare(spared, true), blobs_of(own));
        spare.retain(|it| !it.is_fallback || own.has(&it.file.id));
        if spare.is_empty() {
            return;
        }
        let worth = plan(&self.disk_facts(), self.log.node_id()).worth;
        spare.sort_by_key(|it| (it.is_fallback, worth.get(&it.file.id) == Some(&Worth::Replica)));
        for one in spare {
            if !fits() {
                self.discard(&[one], "blobs evicted", self.scene.edits()).await;
            }
        }
    }

    /// The bytes that `coel weights ls` shows as belonging to no model.
    pub fn leftover_bytes(&self) -> u64 {
        let is_hidden = self.scene.has(Bug::HidesPartialFiles);
        let mut files = self.disk(|disk| disk.files());
        files.retain(|file| file.is_whole || !is_hidden);
        self.ledger(None, true).leftover_bytes(&files)
    }

    /// `coel weights gc`.
    pub async fn collect_garbage(self) {
        self.guards().collections += 1;
        let is_current = self.log.update(Update::Sync, CATCH_UP_MAX).await == Ok(Ok(()));
        self.note(format_args!("collects garbage, caught up: {is_current}"));
        let (since, files, mut ledger) = (self.scene.edits(), self.disk(|disk| disk.files()), self.ledger(None, true));
        ledger.is_importing |= self.scene.has(Bug::KeepsAbandonedPulls);
        ledger.here = files.iter().filter(|file| file.is_whole).map(|file| file.id).collect();
        if !is_current && self.whole().members.len() > 1 {
            // An unknown file may belong to a model whose registration this node has missed.
            ledger.reserved.ids = &ledger.here - &blobs_of(self.whole().models.keys().copied()).ids;
        }
        let (facts, mut going) = (self.disk_facts(), ledger.judge(&files));
        let worth = plan(&facts, self.log.node_id()).worth;
        for one in &mut going {
            one.keep_replicas(worth.get(&one.file.id).copied(), facts.replicas);
            if one.made_from.is_some_and(|exact| self.disk(|disk| disk.hash(&exact))) {
                one.copies_wanted = 0;
            }
        }
        self.discard(&going, "blobs collected", since).await;
        self.guards().collections -= 1;
    }

    /// Whether the product would delete the last copy of a removed model now.
    pub fn may_purge(&self, model: ModelId) -> bool {
        let fate = fate(&self.whole(), model, self.log.node_id(), None);
        let Fate::ReplacedBy(new) = fate else { return fate == Fate::Removed };
        let mut live: BTreeSet<_> = self.claims(&[new]).into_values().flatten().collect();
        live.extend(&self.disk(|disk| disk.scan(new)).held);
        is_whole(&catalog::facts(new).manifest, &live)
    }

    /// Deletes a removed model's blobs. Returns `false` if some are pinned.
    pub fn purge(&self, model: ModelId, since: u64) -> bool {
        let used = blobs_of(self.whole().models.keys().copied());
        let going = used.purge_order(blobs_of([model]).ids, BTreeSet::new()).expect("all manifests are known").concat();
        let marked = blobs_of(self.guards().marked.iter().copied());
        let (busy, free): (Vec<_>, Vec<_>) =
            going.into_iter().partition(|id| marked.has(id) || self.guards().is_pinned(id));
        self.note(format_args!("purges {}, {} blobs are busy", catalog::name(model), busy.len()));
        free.into_iter().for_each(|id| self.delete(id, "blobs purged", since));
        busy.is_empty()
    }

    /// Copies to peers the weights that only this node has. `None` if that fails.
    pub async fn hand_over_last_copies(&self, checks: &mut Checks) -> Option<()> {
        self.catch_up().await.then_some(())?;
        if !self.scene.has(Bug::LeavesWithLastCopies) {
            for &model in self.whole().models.keys().rev() {
                self.hand_over(model, checks).await?;
            }
        }
        Some(())
    }

    async fn hand_over(&self, model: ModelId, checks: &mut Checks) -> Option<()> {
        let manifest = &catalog::facts(model).manifest;
        let parts = ModelPart::all(manifest);
        for _ in 0..HANDOVERS_MAX {
            self.disk(|disk| disk.hash_changed());
            let (here, claims) = (self.disk(|disk| disk.scan(model).held.clone()), self.claims(&[model]));
            let files = manifest.blobs().filter(|blob| here.contains(&blob.id));
            let files = Vec::from_iter(files.map(|blob| WeightFile { id: blob.id, bytes: blob.bytes, is_whole: true }));
            let ledger =
                DiskLedger { tenants: vec![tenant(model, DiskShare::default(), 0)], claims, ..DiskLedger::default() };
            checks.forget_failures();
            self.confirm(checks, &ledger.judge(&files), false).await;
            self.catch_up().await.then_some(())?;
            if !ledger.claims.keys().all(|peer| self.is_staying(*peer)) {
                continue;
            }
            let last = last_copies(&parts, &here, &checks.unrefuted(&ledger.claims));
            self.note(format_args!("has {} last copies of {}", last.len(), catalog::name(model)));
            if last.is_empty() {
                return Some(());
            }
            let peers = Vec::from_iter(ledger.claims.keys().map(|peer| machine_of(&self.whole().members[peer])));
            for (index, precision) in last {
                self.sleep(Duration::from_millis(50)).await;
                self.push(model, &parts[index as usize], precision, &peers)?;
            }
        }
        None
    }

    /// Writes a part to the first of `peers` that has space for it.
    fn push(&self, model: ModelId, part: &ModelPart<'_>, precision: Precision, peers: &[usize]) -> Option<()> {
        let mut truth = self.scene.truth();
        truth.latest.registration(model)?;
        for (_, blob) in part.at(precision) {
            let mut sources = [self.machine()].into_iter().chain(peers.iter().copied());
            sources.find(|machine| truth.machines[*machine].disk.hash(&blob.id))?;
            peers.iter().find(|peer| truth.machines[**peer].disk.write(blob, true))?;
        }
        truth.count("parts handed over");
        Some(())
    }
}
