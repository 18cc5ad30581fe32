//! Divides this node's `--disk` quota among the models of the mesh.
//!
//! A model is offered the quota minus what the other models must keep here, and obtains the space by evicting their
//! [spare blobs](crate::catalog::inventory::ledger). Before a blob is evicted, a peer verifies its own copy and
//! promises to keep it. Copies required by `coel model replicas` are evicted last.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coel_base::system::run_blocking;
use coel_gossip::PeerId;
use coel_placement::size::Size;
use coel_store::{BlobId, Blobs, Manifest, MeshState, ModelId, NodeId, Precision, Update};
use coel_transfer::fetch::Fetcher;
use futures::future::join_all;
use tracing::info;

use crate::catalog::blob_users::UsedBlobs;
use crate::catalog::inventory::checks::Checks;
use crate::catalog::inventory::fate::{Fate, is_whole};
use crate::catalog::inventory::ledger::{DiskLedger, Judged, Tenant};
use crate::catalog::inventory::parts::{ModelPart, stored_precision};
use crate::catalog::inventory::share::DiskShare;
use crate::catalog::inventory::spare::WeightFile;
use crate::catalog::registry::{ModelMeta, ModelRegistry};
use crate::mesh::MeshView;
use crate::util::ids;

/// Offers and evictions move in steps of `budget / STEPS`, because each change costs a replan or a round of peer
/// queries.
pub(crate) const STEPS: u64 = 64;
/// The eviction step when there is no budget and the file system is full.
const STEP_BYTES: u64 = 256 << 20;
/// Concurrent checks per peer. Each takes a round trip.
const CHECKS_AT_ONCE: usize = 8;

/// This node's disk, shared by all models. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct Disk {
    view: MeshView,
    registry: ModelRegistry,
    blobs: Arc<Blobs>,
    fetcher: Fetcher,
}

/// The disk usage of a set of models.
#[derive(Default)]
struct Occupied {
    /// Size of the files that must stay.
    kept_bytes: u64,
    /// Size of the files that would have to stay if the models were unloaded.
    kept_if_unloaded_bytes: u64,
    /// The remaining files, in eviction order.
    spare: Vec<Judged>,
}

/// The models whose usage is measured, with their files.
struct Occupants {
    chat_models: Vec<Arc<ModelMeta>>,
    encoders: Vec<Manifest>,
    /// The files that no other model uses.
    files: Vec<WeightFile>,
    /// The [relevant blobs](blobs_to_locate) that each peer has.
    held: BTreeMap<NodeId, BTreeSet<BlobId>>,
}

/// The blobs that would make one of `files` spare if a peer had them: the file itself, and the blob it derives from.
fn blobs_to_locate(
    chat_models: &[Arc<ModelMeta>],
    encoders: &[Manifest],
    files: &BTreeMap<BlobId, u64>,
) -> Vec<BlobId> {
    let mut ids = BTreeSet::new();
    for manifest in chat_models.iter().map(|meta| &*meta.manifest).chain(encoders) {
        // The list begins with the small files, which are skipped.
        for part in ModelPart::all(manifest).split_off(manifest.files.len()) {
            let here = part.blobs.iter().filter(|(_, blob)| files.contains_key(&blob.id));
            ids.extend(here.flat_map(|(slice, blob)| [blob.id, part.origin(*slice).1.id]));
        }
    }
    Vec::from_iter(ids)
}

/// The space that another model can gain by evicting the blobs in `spare`.
fn spare_bytes(spare: &[Judged]) -> u64 {
    spare.iter().filter(|blob| !blob.is_fallback).map(|blob| blob.file.bytes).sum()
}

impl Disk {
    pub fn new(view: MeshView, registry: ModelRegistry, blobs: Arc<Blobs>, fetcher: Fetcher) -> Self {
        Self { view, registry, blobs, fetcher }
    }

    /// Like [`Self::new`], with the registry of `view`.
    pub fn of(view: &MeshView, blobs: Arc<Blobs>, fetcher: Fetcher) -> Self {
        Self::new(view.clone(), view.registry().clone(), blobs, fetcher)
    }

    fn log(&self) -> Arc<MeshState> {
        self.view.mesh()
    }

    /// Whether any model other than `own` is registered.
    pub fn has_others(&self, own: Option<ModelId>) -> bool {
        self.view.mesh().models.keys().any(|model| Some(*model) != own)
    }

    /// The blobs of the models other than `own`, including those that could be restored. Reads files.
    pub fn used_by_others(&self, own: Option<ModelId>) -> UsedBlobs {
        // Read the unregistered models before the log, so that a model that is registered in between is not missed.
        let unregistered = self.view.unregistered_ids();
        let log = self.log();
        let others = log.models.keys().copied().chain(unregistered).filter(|model| Some(*model) != own);
        let mut used = UsedBlobs::of(others, &log, &self.blobs, Some(&self.registry));
        if let Some(data) = self.registry.data_dir() {
            used.add_unrecorded(data, &self.blobs, &log);
            used.add_restorable(data, &self.blobs, &log, self.view.node(), own);
        }
        used
    }

    /// The blobs of the other models that run on this node. Reads files.
    pub fn used_by_running(&self, own: ModelId) -> UsedBlobs {
        self.used_by(|log, model| model != own && self.runs_here(log, model))
    }

    fn used_by(&self, counts: impl Fn(&MeshState, ModelId) -> bool) -> UsedBlobs {
        let log = self.log();
        let models = log.models.keys().copied().filter(|model| counts(&log, *model));
        UsedBlobs::of(models, &log, &self.blobs, Some(&self.registry))
    }

    /// Whether the model is loaded and may use this node, which only a share of 0 rules out.
    fn runs_here(&self, log: &MeshState, model: ModelId) -> bool {
        log.resident(model).is_some_and(|resident| resident.share(self.view.node()) != Some(0))
    }

    /// Waits, for at most the proposal timeout, until this node knows every model that is registered so far.
    pub async fn catch_up(&self) {
        let _ = self.view.update(Update::Sync).await;
    }

    /// Whether this node has begun to leave the mesh.
    pub(crate) fn is_leaving(&self) -> bool {
        self.view.mesh().members.get(&self.view.node()).is_some_and(|member| member.leaving)
    }

    /// The disk budget to offer for `model`.
    pub async fn offered_bytes(&self, model: ModelId) -> Option<u64> {
        let budget = self.blobs.usage().budget_bytes?;
        let kept_bytes =
            self.occupied_by_others(Some(model)).await.kept_bytes + self.sole_tower_copy_bytes(model).await;
        // Also reserve the space that other running models still need. Otherwise this model would raise its precision
        // into the space that was freed for them.
        let log = self.log();
        let mut reserved_bytes = 0u64;
        for other in log.models.keys().copied().filter(|other| *other != model && self.runs_here(&log, *other)) {
            let held_bytes = self.occupied(move |id| id == other).await.kept_bytes;
            reserved_bytes += self.floor_bytes(&log, other).saturating_sub(held_bytes);
        }
        let step = (budget / STEPS).max(1);
        let left_after = |taken: u64| budget.saturating_sub(taken.next_multiple_of(step));
        let unreserved_bytes = left_after(kept_bytes + reserved_bytes);
        // The reservation does not reduce the offer below this model's own floor.
        let guaranteed_bytes = self.floor_bytes(&log, model).min(left_after(kept_bytes));
        Some(unreserved_bytes.max(guaranteed_bytes))
    }

    /// The quota that the model's tower takes, if no live peer has a copy and it therefore cannot be evicted.
    async fn sole_tower_copy_bytes(&self, model: ModelId) -> u64 {
        let Some(tower) = self.log().record(model).details.tower.clone() else { return 0 };
        if self.view.take_census().await.holders(&tower).iter().any(|node| *node != self.view.node()) {
            return 0;
        }
        let blobs = self.blobs.clone();
        let files = run_blocking(move || blobs.files().unwrap_or_default()).await;
        files.into_iter().find(|(id, _)| *id == tower.weights.id).map_or(0, |(_, bytes)| bytes)
    }

    /// Upper bound on the disk space that a loaded model needs here for its trunk and its experts at their lowest
    /// precision.
    fn floor_bytes(&self, log: &MeshState, model: ModelId) -> u64 {
        let (Some(meta), Some(resident)) = (self.registry.get(model), log.resident(model)) else {
            return 0;
        };
        let offer = self.view.offer().for_model(model).get();
        let sizes = &meta.sizes;
        if offer.has_all_of(model) {
            return 0;
        }
        let lowest_expert_sizes =
            meta.manifest.experts.values().map(|slices| slices.base.as_ref().unwrap_or(&slices.exact).bytes);
        let exchange_bytes = 2 * sizes.largest_expert_bytes(Precision::Exact);
        let bytes = sizes.disk_fixed_bytes(offer.trunk.unwrap_or(stored_precision(&meta.manifest)))
            + lowest_expert_sizes.sum::<u64>()
            + exchange_bytes;
        resident.share(self.view.node()).map_or(bytes, |share| bytes.min(share))
    }

    /// The quota that only `model` uses: the bytes that it always keeps, and the additional bytes while it is loaded.
    pub async fn use_of(&self, model: ModelId) -> (u64, u64) {
        let Some(step) = self.blobs.usage().budget_bytes.map(|budget| (budget / STEPS).max(1)) else { return (0, 0) };
        let Occupied { kept_bytes, kept_if_unloaded_bytes, .. } = self.occupied(move |other| other == model).await;
        // Round the bytes that are always kept down, because the planner sums them over all models.
        let kept_if_unloaded_bytes = kept_if_unloaded_bytes / step * step;
        let kept_bytes = kept_bytes.next_multiple_of(step);
        (kept_if_unloaded_bytes, kept_bytes.saturating_sub(kept_if_unloaded_bytes))
    }

    /// Bytes that a new model could take here, after evictions.
    pub async fn space_bytes(&self) -> u64 {
        self.space_for(None).await
    }

    /// Bytes that `own` could take here, after evictions from the other models.
    pub async fn space_for(&self, own: Option<ModelId>) -> u64 {
        let spare = self.occupied_by_others(own).await.spare;
        self.blobs.space_bytes(spare_bytes(&spare))
    }

    /// The bytes that `own` could evict from the other models now, and the further bytes once those are unloaded.
    pub async fn reclaimable_bytes(&self, own: ModelId) -> (u64, u64) {
        let Occupied { kept_bytes, kept_if_unloaded_bytes, spare } = self.occupied_by_others(Some(own)).await;
        (spare_bytes(&spare), kept_bytes.saturating_sub(kept_if_unloaded_bytes))
    }

    /// Whether the budget or the file system has no room for `bytes`.
    pub fn lacks(&self, bytes: u64) -> bool {
        let usage = self.blobs.usage();
        self.blobs.space_bytes(0) < bytes || usage.budget_bytes.is_some_and(|budget| usage.used_bytes > budget)
    }

    /// Evicts spare blobs of models other than `own` until there is room for `bytes`, or none is left.
    pub async fn make_room(&self, own: Option<ModelId>, bytes: u64) {
        self.evict(move |model| Some(model) != own, bytes, |blob| !blob.is_fallback).await;
    }

    /// Like [`Self::make_room`], for the spare blobs of the `chosen` models that satisfy `may_go`.
    pub async fn evict(
        &self,
        chosen: impl Fn(ModelId) -> bool + Copy + Send + Sync + 'static,
        bytes: u64,
        may_go: impl Fn(&Judged) -> bool,
    ) {
        if !self.lacks(bytes) || !self.log().models.keys().any(|model| chosen(*model)) {
            return;
        }
        let step = self.blobs.usage().budget_bytes.map_or(STEP_BYTES, |budget| budget / STEPS);
        let mut spare = self.occupied(chosen).await.spare;
        let census = self.view.take_census().await;
        spare.retain(may_go);
        // Fallbacks go last, and required replicas just before them. The sort is stable.
        spare.sort_by_key(|blob| (blob.is_fallback, census.is_replica(&blob.file.id)));
        let mut freed = 0;
        for blob in spare {
            // Free one step more than is needed, so that the next small write does not evict again.
            if !self.lacks(bytes.saturating_add(step)) {
                break;
            }
            let mut checks = Checks::default();
            self.confirm(&mut checks, std::slice::from_ref(&blob), |_| true).await;
            if checks.allows(&blob) {
                let blobs = self.blobs.clone();
                let id = blob.file.id;
                let is_discarded = run_blocking(move || !blobs.is_marked(&id) && blobs.discard_copy(&id).is_ok()).await;
                if is_discarded {
                    self.fetcher.forget(&id);
                    freed += blob.file.bytes;
                }
            }
        }
        if freed > 0 {
            info!(freed = %Size(freed), "evicted weights that peers or the cloud have, to make room on the disk");
        }
    }

    /// Asks peers to hash their copies, until every file is confirmed or has no holder left to ask. Peers for which
    /// `promises` returns true also promise to keep their copies.
    pub async fn confirm(&self, checks: &mut Checks, judged: &[Judged], promises: impl Fn(NodeId) -> bool) {
        loop {
            let unconfirmed = checks.open(judged);
            if unconfirmed.is_empty() {
                return;
            }
            let mut asked = Vec::new();
            for (node, ids) in &unconfirmed {
                asked.push(self.ask_to_check(*node, ids.iter().copied().collect(), promises(*node)));
            }
            let answers = join_all(asked).await;
            for ((node, ids), intact) in unconfirmed.into_iter().zip(answers) {
                let intact = intact.filter(|_| self.view.is_staying(node)).unwrap_or_default();
                ids.into_iter().for_each(|id| checks.record(node, id, intact.contains(&id)));
            }
        }
    }

    /// The blobs that `node` finds intact. `None` if it goes down or begins to leave.
    async fn ask_to_check(&self, node: NodeId, ids: Vec<BlobId>, promises: bool) -> Option<BTreeSet<BlobId>> {
        let peer = ids::peer_id(&self.log().members.get(&node)?.peer)?;
        let mut changes = self.view.changes();
        let batches = ids.chunks(ids.len().div_ceil(CHECKS_AT_ONCE));
        let asked = Vec::from_iter(batches.map(|batch| self.fetcher.checked_by(peer, batch, promises)));
        let gone = async {
            while self.view.is_staying(node) && !self.view.down().contains(&node) && changes.changed().await {}
        };
        tokio::select! {
            biased;
            () = gone => None,
            intact = join_all(asked) => Some(intact.into_iter().flatten().collect()),
        }
    }

    /// Asks each live member that is not leaving which of these blobs it has.
    pub async fn held_by_peers(&self, blobs: &[BlobId]) -> BTreeMap<NodeId, BTreeSet<BlobId>> {
        self.held_by_peers_except(None, blobs).await
    }

    async fn held_by_peers_except(
        &self,
        except: Option<NodeId>,
        blobs: &[BlobId],
    ) -> BTreeMap<NodeId, BTreeSet<BlobId>> {
        let asked = self.staying_peers().into_iter().filter(|(node, _)| Some(*node) != except);
        let asked = asked.map(|(node, peer)| async move { (node, self.fetcher.held_by(peer, blobs).await) });
        join_all(asked).await.into_iter().collect()
    }

    /// Those of `ids` that are on this node, or on a live member that is not leaving.
    pub async fn on_live_members(&self, ids: BTreeSet<BlobId>) -> BTreeSet<BlobId> {
        self.on_live_members_except(None, ids).await
    }

    /// Like [`Self::on_live_members`], without the copies of one other member.
    pub async fn on_live_members_except(&self, except: Option<NodeId>, ids: BTreeSet<BlobId>) -> BTreeSet<BlobId> {
        let blobs = self.blobs.clone();
        let (here, absent): (Vec<BlobId>, Vec<BlobId>) =
            run_blocking(move || ids.into_iter().partition(|id| blobs.has(id))).await;
        let held = if absent.is_empty() { BTreeMap::new() } else { self.held_by_peers_except(except, &absent).await };
        held.into_values().flatten().chain(here).collect()
    }

    /// Whether the last copy of a model with this fate may be deleted now.
    pub async fn may_delete(&self, fate: Fate) -> bool {
        let Fate::ReplacedBy(new) = fate else { return fate == Fate::Removed };
        let log = self.log();
        let mut manifests = Vec::from_iter(log.record(new).details.encoder().map(|entry| Arc::new(entry.manifest())));
        if !log.is_embedder(new) {
            let Some(meta) = self.registry.get(new) else { return false };
            manifests.push(meta.manifest.clone());
        }
        let ids = manifests.iter().flat_map(|manifest| manifest.blobs()).map(|blob| blob.id).collect();
        let live = self.on_live_members(ids).await;
        manifests.iter().all(|manifest| is_whole(manifest, &live))
    }

    fn staying_peers(&self) -> Vec<(NodeId, PeerId)> {
        let state = self.view.mesh();
        let there = self.view.members_there().into_iter();
        let there = there.filter_map(|(peer, _)| Some((state.node_of(&ids::peer_key(peer))?, peer)));
        there.filter(|(node, _)| !state.members[node].leaving).collect()
    }

    async fn occupied_by_others(&self, own: Option<ModelId>) -> Occupied {
        if !self.has_others(own) {
            return Occupied::default();
        }
        self.occupied(move |model| Some(model) != own).await
    }

    /// The usage of the `chosen` models, excluding blobs that they share with other models.
    async fn occupied(&self, chosen: impl Fn(ModelId) -> bool + Copy + Send + Sync + 'static) -> Occupied {
        let disk = self.clone();
        let (files, are_manifests_known) = run_blocking(move || disk.exclusive_files(chosen)).await;
        let log = self.log();
        let all_bytes = files.values().sum::<u64>();
        let chat_models: Option<Vec<_>> =
            log.chat_models().filter(|model| chosen(*model)).map(|model| self.registry.get(model)).collect();
        let encoders = Vec::from_iter(log.encoders().filter(|(model, _)| chosen(*model)).map(|(_, it)| it.manifest()));
        // Keep all files if a manifest is not known here yet, because that model may need any of them.
        let Some(chat_models) = chat_models.filter(|_| are_manifests_known) else {
            return Occupied { kept_bytes: all_bytes, kept_if_unloaded_bytes: all_bytes, spare: Vec::new() };
        };

        let asked = blobs_to_locate(&chat_models, &encoders, &files);
        let held = if asked.is_empty() { BTreeMap::new() } else { self.held_by_peers(&asked).await };

        let disk = self.clone();
        run_blocking(move || {
            let log = disk.log();
            let files = Vec::from_iter(files.into_iter().map(|(id, bytes)| WeightFile { id, bytes, is_whole: true }));
            let occupants = Occupants { chat_models, encoders, files, held };
            let once_unloaded = disk.spare_files(&log, &occupants, false);
            let spare = disk.spare_files(&log, &occupants, true);
            let kept_bytes = all_bytes - spare_bytes(&spare);
            let kept_if_unloaded_bytes = all_bytes - spare_bytes(&once_unloaded);
            Occupied { kept_bytes, kept_if_unloaded_bytes, spare }
        })
        .await
    }

    /// The size of each file that only the `chosen` models use, and whether all of their manifests are known. Blocks.
    fn exclusive_files(&self, chosen: impl Fn(ModelId) -> bool) -> (BTreeMap<BlobId, u64>, bool) {
        let of_chosen = self.used_by(|_, model| chosen(model));
        let of_others = self.used_by(|_, model| !chosen(model));
        let files = self.blobs.files().unwrap_or_default().into_iter();
        let files = files.filter(|(id, _)| of_chosen.has(id) && !of_others.has(id)).collect();
        (files, of_chosen.unknown.is_none())
    }

    /// The files that could be evicted, in order. Without `keeps_assigned`, the models are treated as unloaded. Blocks.
    fn spare_files(&self, log: &MeshState, occupants: &Occupants, keeps_assigned: bool) -> Vec<Judged> {
        let Occupants { chat_models, encoders, files, held } = occupants;
        let mut tenants: Vec<_> = chat_models.iter().map(|meta| self.tenant(log, meta, keeps_assigned)).collect();
        // An encoder is served from memory, so only a store-only node has to keep its weights.
        for manifest in encoders.iter().filter(|_| !self.view.offer().get().store_only) {
            tenants.push(Tenant { manifest, ladder: None, needed: DiskShare::files(manifest), used_at: u64::MAX });
        }
        // Every file here is in use. Setting `is_importing` keeps the ledger from treating files other than model parts
        // as leftovers.
        let ledger = DiskLedger { tenants, claims: held.clone(), is_importing: true, ..DiskLedger::default() };
        let mut spare = ledger.evictable(files);
        spare.retain(|blob| !self.blobs.is_pinned(&blob.file.id) && !self.blobs.is_promised(&blob.file.id));
        spare
    }

    /// The model's eviction inputs. Without `keeps_assigned`, it is treated as unloaded.
    fn tenant<'a>(&self, log: &'a MeshState, meta: &'a ModelMeta, keeps_assigned: bool) -> Tenant<'a> {
        let manifest = &*meta.manifest;
        let mut needed = DiskShare::files(manifest);
        if self.view.offer().get().store_only {
            for precision in Precision::ALL.into_iter().filter(|at| *at <= stored_precision(manifest)) {
                needed.add_trunk(manifest, precision);
                needed.add_experts(manifest.experts.keys().map(|expert| (*expert, precision)));
            }
        } else if keeps_assigned && self.runs_here(log, meta.id) {
            needed = self.view.assigned_share(log, meta);
        }
        let is_loaded = log.resident(meta.id).is_some();
        let record = log.record(meta.id);
        let used_at = if is_loaded { u64::MAX } else { record.unloaded_at };
        Tenant { manifest, ladder: record.details.ladder.as_deref(), needed, used_at }
    }
}

impl MeshView {
    /// Whether any member's import or slicing may rely on blobs that no manifest lists yet. Other members' imports
    /// count because a node that restarts during a shared pull forgets that its pulled parts are in use.
    pub(crate) fn has_unlisted_blobs(&self) -> bool {
        self.import_progress(None).is_some() || self.lacks_any_slices()
    }

    /// Whether `node` is a member that is not leaving.
    pub(crate) fn is_staying(&self, node: NodeId) -> bool {
        self.mesh().members.get(&node).is_some_and(|member| !member.leaving)
    }

    /// The blobs that the model's current and pending layouts assign to this node, and those that it still serves.
    pub(crate) fn assigned_share(&self, log: &MeshState, meta: &ModelMeta) -> DiskShare {
        let offered = self.offer().for_model(meta.id).trunk();
        DiskShare::assigned(log, self.node(), meta.id, &meta.manifest, meta.sizes.spec(), offered)
    }
}
