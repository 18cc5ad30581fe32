//! The state of a loaded model on this node: its engines, their experts, memory reservations and load progress.
//!
//! Only hosting changes [`Loaded`], and everything else reads it. An expert is listed as held only while an engine has
//! it, in memory or paged from disk.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use coel_calls::shares::record::HelpRecord;
use coel_common::rounding::WireMode;
use coel_model::serve::engine::Engine;
use coel_placement::SpeedReport;
use coel_placement::budget::{DeviceOffer, Limits, ModelSizes};
use coel_placement::models::NodeBudget;
use coel_placement::models::paging::PagingForecast;
use coel_store::{ExpertId, MeshState, ModelSnapshot, NodeId, Precision, Rungs, RunningStage};
use tokio::sync::watch;

use super::adapters::Adapters;
use super::batches::Batches;
use super::benchmark::Benchmark;
use super::budget::{self, Budget};
use super::coverage::{Coverage, Hosts};
use super::inventory::Inventory;
use super::kv_growth::KvGrowth;
use super::kv_holds::{KvHold, KvHolds};
use super::machine::LastTrunk;
use super::reservations::Reservations;
use super::roles::Role;
use crate::catalog::registry::ModelMeta;
use crate::deployment::experts::rounded::RoundedCalls;
use crate::mesh::ModelView;
use crate::util::memo::{Memo, Version};

/// A model with one device's engine. The trunk of the engine's layers is loaded, while its experts may change.
#[derive(Clone)]
pub struct LoadedModel {
    /// The model.
    pub meta: Arc<ModelMeta>,
    /// The device's engine.
    pub engine: Engine,
    /// The precision of the loaded trunk.
    pub trunk: Precision,
}

impl LoadedModel {
    /// Whether the engine has failed, and no other device will take its place.
    pub(crate) fn has_failed_for_good(&self) -> bool {
        self.engine.fault().is_some() && !self.engine.health().has_fallback()
    }

    /// The kernel class to report to other homes for these precisions: `cpu-avx512/exact`, or `cpu-avx512/q4+q8` if
    /// experts of both took part.
    pub fn class(&self, precisions: &BTreeSet<Precision>) -> String {
        coel_calls::driver::host::class_of(&self.engine, precisions)
    }
}

/// A device's engine as hosting sees it.
#[derive(Clone)]
pub(super) struct Hosted {
    /// The position in `--device`.
    pub device: u8,
    pub role: Role,
    pub meta: Arc<ModelMeta>,
    /// The sizes of the role's layers, and of the experts that the device may be given.
    pub sizes: Arc<ModelSizes>,
    pub engine: Engine,
    pub trunk: Precision,
}

impl Hosted {
    fn model(&self) -> LoadedModel {
        LoadedModel { meta: self.meta.clone(), engine: self.engine.clone(), trunk: self.trunk }
    }

    fn has_layers(&self) -> bool {
        self.role != Role::NoLayers
    }
}

/// The device that holds the node's experts of `layer`: the one that runs the layer, or else the first.
fn device_of(engines: &BTreeMap<u8, Hosted>, layer: u16) -> u8 {
    let runs = |model: &&Hosted| matches!(&model.role, Role::Stage(layers) if layers.contains(&usize::from(layer)));
    engines.values().find(runs).map_or(0, |model| model.device)
}

/// The held experts and their precisions.
pub type HeldExperts = BTreeMap<ExpertId, Precision>;

/// This node's progress in loading its assigned weights.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LoadProgress {
    /// Bytes of the assigned blobs.
    pub bytes_assigned: u64,
    /// The bytes of those blobs that are held and verified.
    pub bytes_held: u64,
    /// A fault that waiting alone does not fix.
    pub problem: Option<String>,
}

/// Memory that this node has freed on its own under memory pressure, since it started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Released {
    /// Experts moved from memory to disk.
    pub paged_experts: u64,
    /// Their size.
    pub paged_bytes: u64,
    /// Cached prefix pages that were discarded.
    pub prefix_cache_bytes: u64,
}

/// A handle to the loaded state of one model. Cloning is cheap, and all clones share the state.
#[derive(Clone, Default)]
pub struct Loaded(Arc<Inner>);

/// A [`Loaded`] that does not keep the engine alive. The engine's own callbacks use it to avoid a reference cycle.
#[derive(Clone)]
pub struct WeakLoaded(Weak<Inner>);

/// The cache key of the coverage: the batch number, the mesh state, the model, the members that are down, and those not
/// heard from yet.
type CoverageInputs = (u64, Version<MeshState>, Option<Version<ModelMeta>>, [BTreeSet<NodeId>; 2]);

#[derive(Default)]
struct Inner {
    /// The first of `engines`. Its subscribers are notified of changes to any of them.
    model: watch::Sender<Option<LoadedModel>>,
    engines: watch::Sender<BTreeMap<u8, Hosted>>,
    /// The stages that routes may use.
    running: watch::Sender<BTreeMap<u8, RunningStage>>,
    /// The experts in the engines, in memory or on disk.
    held: watch::Sender<Arc<HeldExperts>>,
    /// The held experts that are paged from disk.
    paged: watch::Sender<Arc<BTreeSet<ExpertId>>>,
    /// Coalesces the changes of `held` into a few notifications.
    batches: watch::Sender<Batches>,
    coverage: Memo<CoverageInputs, Coverage>,
    /// Cached by the placement's epoch and the members' budgets.
    paging_forecast: Memo<(u64, Vec<Option<NodeBudget>>), Option<PagingForecast>>,
    inventory: Inventory,
    reservations: Reservations,
    progress: watch::Sender<LoadProgress>,
    released: watch::Sender<Released>,
    budgets: watch::Sender<BTreeMap<u8, Budget>>,
    /// The total budget from before the model's share changed. It is kept until the model's memory fits the new share.
    former_total: watch::Sender<Option<Limits>>,
    /// The peak of each device's ledger since its engine started.
    peaks: watch::Sender<BTreeMap<u8, u64>>,
    /// The model's share of the node's memory; `None` before its first lease.
    share_bytes: watch::Sender<Option<u64>>,
    kv_holds: KvHolds,
    kv_growth: KvGrowth,
    remembered: watch::Sender<Remembered>,
    adapters: Adapters,
    wire: WireMode,
    rounded_calls: RoundedCalls,
    help_record: Arc<HelpRecord>,
    is_gate_biased: bool,
    profile_changes: watch::Sender<()>,
    /// Held while engines that are no longer listed write their prefix caches.
    flushing: tokio::sync::Mutex<()>,
}

/// Results that outlive the engines, so that the next load can reuse them.
#[derive(Clone, Default)]
pub(super) struct Remembered {
    /// The benchmark of each device, by its position in `--device`.
    pub speeds: BTreeMap<u8, Benchmark>,
    pub trunk: Option<LastTrunk>,
    /// The rungs that the precisions in the other fields refer to.
    pub rungs: Rungs,
}

impl WeakLoaded {
    /// Returns `None` once the node is shutting down.
    pub fn upgrade(&self) -> Option<Loaded> {
        self.0.upgrade().map(Loaded)
    }
}

impl Loaded {
    /// Creates a handle with nothing loaded.
    pub(crate) fn new(wire: WireMode, is_gate_biased: bool) -> Self {
        Self(Arc::new(Inner { wire, is_gate_biased, ..Inner::default() }))
    }

    /// The wire mode that this node is configured to use for its requests.
    pub(crate) fn wire(&self) -> WireMode {
        self.0.wire
    }

    pub(crate) fn rounded_calls(&self) -> &RoundedCalls {
        &self.0.rounded_calls
    }

    pub(crate) fn help_record(&self) -> &Arc<HelpRecord> {
        &self.0.help_record
    }

    /// Whether routing on this node is biased towards the experts that the node holds.
    pub(crate) fn is_gate_biased(&self) -> bool {
        self.0.is_gate_biased
    }

    /// Notifies when a KV pool has been resized, or a device measured again.
    pub(crate) fn profile_changes(&self) -> watch::Receiver<()> {
        self.0.profile_changes.subscribe()
    }

    pub(super) fn note_profile_changed(&self) {
        self.0.profile_changes.send_replace(());
    }

    /// The adapters on this node.
    pub(crate) fn adapters(&self) -> &Adapters {
        &self.0.adapters
    }

    /// The engines that share their memory budgets with adapters, each with its limits net of scratch memory.
    pub(super) fn sharing_with_adapters(&self) -> Vec<(Hosted, Limits)> {
        let used = self.hosted().into_iter().filter(|model| model.device == 0 || model.has_layers());
        used.filter_map(|model| self.budget(model.device).map(|budget| (model, budget.net()))).collect()
    }

    /// The current budget of a device, which may be lower than its initial one.
    pub(super) fn budget(&self, device: u8) -> Option<Budget> {
        self.0.budgets.borrow().get(&device).copied()
    }

    /// The total budget of all devices, as shown to users. While the model shrinks to a new share, it is still the
    /// former total.
    pub(crate) fn granted(&self) -> Option<Limits> {
        let current = self.0.budgets.borrow().values().map(|budget| budget.granted).reduce(budget::sum);
        let former = *self.0.former_total.borrow();
        current.into_iter().chain(former).max_by_key(|limits| limits.memory_bytes)
    }

    /// The model's share of the node; `None` before it was first hosted.
    pub(crate) fn share_bytes(&self) -> Option<u64> {
        *self.0.share_bytes.borrow()
    }

    /// Records that the model is now within a share of `bytes`.
    pub(super) fn set_share_bytes(&self, bytes: u64) {
        self.0.share_bytes.send_replace(Some(bytes));
        self.0.former_total.send_replace(None);
    }

    /// Keeps the KV pools from shrinking during a request. Call it before reading the size of a pool.
    pub(crate) fn hold_kv(&self) -> KvHold {
        self.0.kv_holds.hold()
    }

    /// The context that a new request may count on.
    pub(crate) fn kv_tokens_offered(&self, engine: &Engine) -> usize {
        self.0.kv_holds.limit(self.0.kv_growth.reachable(engine))
    }

    pub(crate) fn kv_growth(&self) -> &KvGrowth {
        &self.0.kv_growth
    }

    pub(super) fn kv_holds(&self) -> &KvHolds {
        &self.0.kv_holds
    }

    /// The measured speed of the engine on `device`.
    pub(crate) fn speed_of(&self, device: u8) -> Option<SpeedReport> {
        self.0.engines.borrow().get(&device)?.engine.speed().map(SpeedReport::from)
    }

    /// The latest benchmark of `device`.
    pub(crate) fn measured(&self, device: u8) -> Option<DeviceOffer> {
        self.0.remembered.borrow().speeds.get(&device).map(|known| known.offer.clone())
    }

    pub(super) fn remembered(&self) -> Remembered {
        self.0.remembered.borrow().clone()
    }

    pub(super) fn remember(&self, note: impl FnOnce(&mut Remembered)) {
        self.0.remembered.send_modify(note);
    }

    /// Samples the device's ledger total, and returns the highest sample so far. The peak matters because a GPU does
    /// not release the memory of dropped weights.
    pub(super) fn peak_bytes(&self, device: u8) -> u64 {
        let now = self.0.engines.borrow().get(&device).map_or(0, |model| model.engine.memory().total());
        let peak = now.max(self.0.peaks.borrow().get(&device).copied().unwrap_or(0));
        self.0.peaks.send_modify(|peaks| _ = peaks.insert(device, peak));
        peak
    }

    /// The devices that hold weights: the first device, and those that run layers. Each has its limits net of scratch
    /// memory, and its engine once that is loaded. Empty until the budgets are settled.
    pub(crate) fn in_use(&self) -> Vec<(Limits, Option<Engine>)> {
        let budgets = self.0.budgets.borrow().clone();
        let engines = self.0.engines.borrow();
        let used =
            budgets.iter().filter(|(device, _)| **device == 0 || engines.get(device).is_some_and(Hosted::has_layers));
        used.map(|(device, budget)| (budget.net(), engines.get(device).map(|model| model.engine.clone()))).collect()
    }

    /// Replaces the budgets of all devices.
    pub(super) fn set_budgets(&self, budgets: Vec<Budget>) {
        self.0.budgets.send_replace((0..).zip(budgets).collect());
    }

    /// Replaces the budgets of running engines. If the former budgets were larger, [`Self::granted`] reports them until
    /// [`Self::set_share_bytes`] is called.
    pub(super) fn change_budgets(&self, budgets: Vec<Budget>) {
        let former = self.granted();
        self.0.former_total.send_replace(former);
        self.set_budgets(budgets);
    }

    /// A handle that does not keep the engine alive.
    pub fn downgrade(&self) -> WeakLoaded {
        WeakLoaded(Arc::downgrade(&self.0))
    }

    /// The model on the first device, once its trunk is loaded. Its engine may run only some layers, or none.
    pub fn model(&self) -> Option<LoadedModel> {
        self.0.model.borrow().clone()
    }

    /// The engine of `device`, if it runs layers and their trunk has been loaded.
    pub fn stage(&self, device: u8) -> Option<LoadedModel> {
        self.0.engines.borrow().get(&device).filter(|model| model.has_layers()).map(Hosted::model)
    }

    /// Every [stage](Self::stage), by device.
    pub fn stages(&self) -> Vec<(u8, LoadedModel)> {
        let engines = self.0.engines.borrow();
        engines.values().filter(|model| model.has_layers()).map(|model| (model.device, model.model())).collect()
    }

    /// The engine that runs all layers, if there is one.
    pub fn whole(&self) -> Option<LoadedModel> {
        let runs_all = |model: &&Hosted| model.engine.layers().len() == model.meta.spec().num_hidden_layers();
        self.0.engines.borrow().values().find(runs_all).map(Hosted::model)
    }

    /// The engine responsible for `expert`, whether or not the expert is loaded: the one that runs its layer, or else
    /// the first device's.
    pub fn engine_for(&self, expert: ExpertId) -> Option<LoadedModel> {
        let engines = self.0.engines.borrow();
        engines.get(&device_of(&engines, expert.layer)).map(Hosted::model)
    }

    /// The engines of all devices, with or without layers.
    pub fn engines(&self) -> Vec<LoadedModel> {
        self.0.engines.borrow().values().map(Hosted::model).collect()
    }

    /// An engine that a fault has stopped. An engine that hosting shuts down is removed first, so it is never returned.
    pub(crate) fn stopped(&self) -> Option<Engine> {
        self.0.engines.borrow().values().map(|model| &model.engine).find(|engine| engine.is_stopped()).cloned()
    }

    pub(super) fn has_unreadable_trunk(&self) -> bool {
        self.0.engines.borrow().values().any(|model| model.engine.has_unreadable_trunk())
    }

    /// A number that changes when reads of further paged experts have failed.
    pub(super) fn failed_reads(&self) -> u64 {
        self.0.engines.borrow().values().map(|model| model.engine.failed_reads()).sum()
    }

    pub(super) fn hosted(&self) -> Vec<Hosted> {
        self.0.engines.borrow().values().cloned().collect()
    }

    /// Writes the engines' prefix caches to disk, and waits for the engines of an unload that are still writing theirs.
    pub(crate) async fn flush_prompt_cache(&self) {
        let engines: Vec<Engine> = self.hosted().into_iter().map(|model| model.engine).collect();
        self.flush(&engines).await;
    }

    /// Writes the prefix caches of `engines` to disk, after any flush that is already running.
    pub(super) async fn flush(&self, engines: &[Engine]) {
        let _flushing = self.0.flushing.lock().await;
        futures::future::join_all(engines.iter().map(Engine::flush_prompt_cache)).await;
    }

    /// Those of `experts` that belong on `device`.
    pub(super) fn share_of(&self, device: u8, experts: &HeldExperts) -> HeldExperts {
        let engines = self.0.engines.borrow();
        let own = experts.iter().filter(|(expert, _)| device_of(&engines, expert.layer) == device);
        own.map(|(expert, precision)| (*expert, *precision)).collect()
    }

    /// The experts that `device` holds, and those of them that are on disk.
    pub(super) fn held_on(&self, device: u8) -> (HeldExperts, BTreeSet<ExpertId>) {
        let held = self.share_of(device, &self.held());
        let paged = self.paged().iter().copied().filter(|expert| held.contains_key(expert)).collect();
        (held, paged)
    }

    /// Watches the stages that routes may use.
    pub(super) fn running(&self) -> watch::Receiver<BTreeMap<u8, RunningStage>> {
        self.0.running.subscribe()
    }

    pub(super) fn set_running(&self, device: u8, stage: RunningStage) {
        self.0.running.send_if_modified(|running| running.insert(device, stage.clone()) != Some(stage));
    }

    /// The experts held in the engines, in memory or on disk.
    pub fn held(&self) -> Arc<HeldExperts> {
        self.0.held.borrow().clone()
    }

    /// Changes of any device's engine or trunk.
    pub fn model_changes(&self) -> watch::Receiver<Option<LoadedModel>> {
        self.0.model.subscribe()
    }

    /// Changes of the held experts.
    pub fn held_changes(&self) -> watch::Receiver<Arc<HeldExperts>> {
        self.0.held.subscribe()
    }

    /// Changes of the held experts, coalesced to a few for each hosting action and one at its end.
    pub(crate) fn batches(&self) -> watch::Receiver<Batches> {
        self.0.batches.subscribe()
    }

    /// Marks the start of an action that changes this many experts. 0 marks its end.
    pub(super) fn set_moving(&self, experts: usize) {
        self.0.batches.send_if_modified(|batches| batches.set_moving(experts));
    }

    /// The model's coverage, as of the latest [batch](Self::batches).
    pub(crate) fn coverage(&self, view: &ModelView, state: &ModelSnapshot) -> Arc<Coverage> {
        let batch = self.0.batches.borrow().number;
        let meta = state.registered_id().and_then(|id| view.model_meta(id));
        let inputs = (batch, Version::of(&state.whole), meta.as_ref().map(Version::of), [view.down(), view.unheard()]);
        self.0.coverage.get(inputs, |(.., [down, unheard])| {
            let hosts = Hosts { own: view.node(), held: &self.held(), paged: &self.paged(), down, unheard };
            hosts.coverage(state.placement(), meta.as_ref().map(|meta| meta.sizes.experts()))
        })
    }

    /// The expected speed and the missing memory, if the model can be served only by paging.
    pub(crate) fn paging_forecast(&self, view: &ModelView) -> Option<PagingForecast> {
        let model = view.snapshot().registered_id()?;
        let facts = view.model_inputs();
        let budgets = facts.nodes.values().map(|node| node.budget).collect();
        *self.0.paging_forecast.get((view.snapshot().epoch().0, budgets), |_| facts.paging_forecast_of(model))
    }

    pub(super) fn inventory(&self) -> &Inventory {
        &self.0.inventory
    }

    /// The experts held on disk.
    pub fn paged(&self) -> Arc<BTreeSet<ExpertId>> {
        self.0.paged.borrow().clone()
    }

    /// The current load progress.
    pub fn progress(&self) -> LoadProgress {
        self.0.progress.borrow().clone()
    }

    /// Changes of the [progress](Self::progress).
    pub(crate) fn progress_changes(&self) -> watch::Receiver<LoadProgress> {
        self.0.progress.subscribe()
    }

    /// The memory freed under pressure so far.
    pub fn released(&self) -> Released {
        *self.0.released.borrow()
    }

    pub(super) fn note_paged_out(&self, experts: u64, bytes: u64) {
        self.0.released.send_modify(|released| {
            released.paged_experts += experts;
            released.paged_bytes += bytes;
        });
    }

    pub(super) fn note_prefix_cache_flushed(&self, bytes: u64) {
        self.0.released.send_modify(|released| released.prefix_cache_bytes += bytes);
    }

    /// Bytes of this node's budget that its models and adapters take, loaded or being loaded.
    pub fn ledger_bytes(&self) -> u64 {
        let loaded: u64 = self.engines().iter().map(|model| model.engine.memory().total()).sum();
        loaded + self.0.adapters.loaded_bytes() + self.0.reservations.uncounted_bytes()
    }

    /// Memory of weights that are being loaded.
    pub(super) fn reservations(&self) -> &Reservations {
        &self.0.reservations
    }

    /// Publishes a device's engine once its trunk is loaded.
    pub(super) fn set_model(&self, model: Hosted) {
        self.0.engines.send_modify(|engines| _ = engines.insert(model.device, model));
        let first = self.0.engines.borrow().get(&0).map(Hosted::model);
        self.0.model.send_replace(first);
    }

    /// Forgets all engines and their experts.
    pub(super) fn clear(&self) {
        self.0.peaks.send_replace(BTreeMap::new());
        self.0.kv_holds.clear_ceilings();
        self.0.kv_growth.offer(Default::default());
        self.0.running.send_replace(BTreeMap::new());
        self.0.held.send_replace(Arc::default());
        self.0.paged.send_replace(Arc::default());
        self.set_moving(0);
        self.0.batches.send_if_modified(Batches::add);
        self.0.engines.send_replace(BTreeMap::new());
        self.0.model.send_replace(None);
    }

    /// Records that the engine holds the expert in memory.
    pub(super) fn add(&self, expert: ExpertId, precision: Precision) {
        self.0.held.send_modify(|held| {
            Arc::make_mut(held).insert(expert, precision);
        });
        self.set_paged(expert, false);
        self.0.batches.send_if_modified(Batches::add);
    }

    /// Records that the engine pages the expert from disk.
    pub(super) fn add_paged(&self, expert: ExpertId, precision: Precision) {
        self.set_paged(expert, true);
        self.0.held.send_modify(|held| {
            Arc::make_mut(held).insert(expert, precision);
        });
        self.0.batches.send_if_modified(Batches::add);
    }

    /// Records that the engine has dropped the expert, or is about to.
    pub(super) fn remove(&self, expert: ExpertId) {
        self.0.held.send_modify(|held| {
            Arc::make_mut(held).remove(&expert);
        });
        self.set_paged(expert, false);
        self.0.batches.send_if_modified(Batches::add);
    }

    fn set_paged(&self, expert: ExpertId, paged: bool) {
        self.0.paged.send_modify(|all| {
            let all = Arc::make_mut(all);
            if paged {
                all.insert(expert)
            } else {
                all.remove(&expert)
            };
        });
    }

    /// Sets the bytes assigned to this node, and how many of them it holds.
    pub(super) fn set_bytes(&self, assigned: u64, held: u64) {
        self.0.progress.send_if_modified(|progress| {
            let before = (progress.bytes_assigned, progress.bytes_held);
            (progress.bytes_assigned, progress.bytes_held) = (assigned, held);
            before != (assigned, held)
        });
    }

    /// Sets or clears the fault that waiting alone does not fix.
    pub(super) fn set_problem(&self, problem: Option<String>) {
        self.0.progress.send_if_modified(|progress| {
            let is_changed = progress.problem != problem;
            progress.problem = problem;
            is_changed
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn held_and_paged_sets_follow_loads_and_drops() {
        let loaded = Loaded::default();
        let (one, two) = (ExpertId::new(0, 1), ExpertId::new(0, 2));
        loaded.add_paged(one, Precision::Q4);
        loaded.add(two, Precision::Q8);
        assert_eq!(*loaded.held(), HeldExperts::from([(one, Precision::Q4), (two, Precision::Q8)]));
        assert_eq!(*loaded.paged(), BTreeSet::from([one]));
        loaded.add(one, Precision::Q8);
        assert!(loaded.paged().is_empty(), "the expert became resident");
        loaded.remove(two);
        assert_eq!(*loaded.held(), HeldExperts::from([(one, Precision::Q8)]));
        let weak = loaded.downgrade();
        drop(loaded);
        assert!(weak.upgrade().is_none());
    }
}
