//! This node's offers, node-wide and per model.
//!
//! Hosting and import update them; gossip and the planner read them.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Instant;

use coel_base::text::abridged;
use coel_os::sync::lock;
use coel_placement::internal::{DiskRateOffer, EngineTimes, RecentTimes, SpaceOffer, SpaceReading};
use coel_store::{Bounds, Epoch, ModelId, Precision};
use tokio::sync::watch;

use super::activity::{Activity, Progress};
use super::api_address::ApiAddress;
use super::clears::Clears;
use super::models::{Basis, DiskAdvert, EncoderAdvert, ModelAdvert, ModelAdverts};
use super::{About, Decoded, StageLoad};
use crate::budget::{DeviceOffer, Holdings, ModelSizes, Offer, StageOffer};
use crate::catalog::encoders::EncoderDisk;
use crate::catalog::work::Work;
use crate::config::Limits;
use crate::placement::models::NodeBudget;
use crate::placement::{Allowance, SpeedReport};

pub(super) const PROBLEM_CHARS_MAX: usize = 400;

/// A handle to this node's offer. Clones are cheap and share their state.
#[derive(Debug, Clone)]
pub struct OwnOffer {
    node: Arc<Node>,
    /// The node-wide offer, or that of one model.
    part: Arc<ModelOffer>,
}

#[derive(Debug)]
struct Node {
    whole: Arc<ModelOffer>,
    models: Mutex<Models>,
    limits: Mutex<Limits>,
    /// The number of devices, and whether plans may enlarge their KV pools.
    devices: OnceLock<(usize, bool)>,
    api: OnceLock<ApiAddress>,
    /// Notified when the node-wide offer or any model's changes.
    offers: watch::Sender<()>,
    /// Notified when any model's activity changes.
    activity: watch::Sender<()>,
    /// This node's model adverts, as of the last publication that changed them.
    said: watch::Sender<Arc<ModelAdverts>>,
    work: Work,
    /// See [`NodeBudget::space_bytes`].
    space: watch::Sender<Option<u64>>,
    cache_clears: Mutex<Clears>,
    needs_wire_costs: AtomicBool,
    auto_paging: AtomicBool,
    disk_rate: Mutex<DiskRateOffer>,
    /// Held while the disk is probed. It guards no data, so [`OwnOffer`] stays unwind safe.
    disk_probe: AssertUnwindSafe<tokio::sync::Mutex<()>>,
}

/// Marks a model as held by a training run, until it is dropped.
pub(crate) struct Kept(OwnOffer);

impl Drop for Kept {
    fn drop(&mut self) {
        self.0.change_activity(|activity| activity.keepers -= 1);
    }
}

#[derive(Debug, Default)]
struct Models {
    parts: BTreeMap<ModelId, Arc<ModelOffer>>,
    /// Each model's inventory. Kept apart from `parts`, because an import reports it before the model has an offer.
    holds: BTreeMap<ModelId, Holdings>,
}

#[derive(Debug, Default)]
struct ModelOffer {
    offer: watch::Sender<Arc<Offer>>,
    allowance: watch::Sender<Allowance>,
    is_trunk_fixed: AtomicBool,
    details: Mutex<Details>,
}

/// The fields that have no watch channel of their own.
#[derive(Debug, Default)]
struct Details {
    vram_bytes: Option<u64>,
    /// When the speed was measured.
    measured: Option<Instant>,
    stage_offer: Option<Arc<StageOffer>>,
    /// By the index and name of a device, since the CPU may take the place of a GPU.
    times: BTreeMap<(usize, String), RecentTimes>,
    stage_loads: Vec<StageLoad>,
    kernels: BTreeMap<u8, String>,
    basis: Option<Basis>,
    disk: Option<DiskAdvert>,
    encoder: Option<EncoderAdvert>,
    encoder_disk: Option<EncoderDisk>,
    space: SpaceOffer,
    activity: Activity,
}

/// Rounds free disk space down by less than 1 %, so that other programs' writes rarely trigger an advert.
fn coarse(bytes: u64) -> u64 {
    let shift = bytes.max(1).ilog2().saturating_sub(7);
    bytes >> shift << shift
}

impl ModelOffer {
    fn new(offer: Offer, vram_bytes: Option<u64>, allowance: Allowance) -> Arc<Self> {
        Arc::new(Self {
            offer: watch::Sender::new(Arc::new(offer)),
            allowance: watch::Sender::new(allowance),
            is_trunk_fixed: AtomicBool::new(false),
            details: Mutex::new(Details { vram_bytes, ..Details::default() }),
        })
    }
}

impl OwnOffer {
    /// The offer of a node that knows no model yet.
    pub fn new(limits: &Limits) -> Self {
        let offer = Offer {
            memory_bytes: limits.memory_bytes,
            disk_bytes: limits.disk_bytes,
            kv_tokens: limits.kv_tokens as u64,
            kv: Some(limits.kv),
            accepts: limits.experts,
            ..Offer::default()
        };
        let part = ModelOffer::new(offer, limits.vram_bytes, Allowance::default());
        let (models, devices, api, offers, activity, said, work, space, cache_clears) = Default::default();
        let node = Node {
            whole: part.clone(),
            models,
            limits: Mutex::new(*limits),
            devices,
            api,
            offers,
            activity,
            said,
            work,
            space,
            cache_clears,
            needs_wire_costs: AtomicBool::new(false),
            auto_paging: AtomicBool::new(false),
            disk_rate: Mutex::default(),
            disk_probe: AssertUnwindSafe::default(),
        };
        Self { node: Arc::new(node), part }
    }

    /// The offer to one model, created on first use as a copy of the node-wide offer.
    pub(crate) fn for_model(&self, id: ModelId) -> Self {
        let mut models = lock(&self.node.models);
        let whole = &self.node.whole;
        let Models { parts, holds } = &mut *models;
        let part = parts.entry(id).or_insert_with(|| {
            let mut offer = Offer { holds: holds.get(&id).cloned(), ..Offer::clone(&whole.offer.borrow()) };
            offer.complete_models.retain(|complete| *complete == id);
            self.node.offers.send_replace(());
            ModelOffer::new(offer, lock(&whole.details).vram_bytes, *whole.allowance.borrow())
        });
        self.with(part.clone())
    }

    /// The offer to a model, if it has one of its own.
    pub(in crate::mesh) fn of_model(&self, id: ModelId) -> Option<Self> {
        lock(&self.node.models).parts.get(&id).map(|part| self.with(part.clone()))
    }

    /// The node-wide offer.
    pub(crate) fn whole(&self) -> Self {
        self.with(self.node.whole.clone())
    }

    fn with(&self, part: Arc<ModelOffer>) -> Self {
        Self { node: self.node.clone(), part }
    }

    fn details(&self) -> MutexGuard<'_, Details> {
        lock(&self.part.details)
    }

    /// This node's long-running steps, which its adverts report.
    pub(crate) fn work(&self) -> &Work {
        &self.node.work
    }

    /// This node's informational details.
    pub fn about(&self) -> About {
        let details = self.details();
        let speed_age_s = details.measured.map(|at| at.elapsed().as_secs());
        About { release: env!("CARGO_PKG_VERSION").into(), vram_bytes: details.vram_bytes, speed_age_s }
    }

    /// The current offer.
    pub fn get(&self) -> Arc<Offer> {
        self.part.offer.borrow().clone()
    }

    /// Subscribes to changes of the offer.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Offer>> {
        self.part.offer.subscribe()
    }

    /// Subscribes to changes of any model's offer, allowance or stage load.
    pub(in crate::mesh) fn any_changes(&self) -> watch::Receiver<()> {
        self.node.offers.subscribe()
    }

    /// Subscribes to changes of any model's requests or progress.
    pub(super) fn activity_changes(&self) -> watch::Receiver<()> {
        self.node.activity.subscribe()
    }

    /// This node's model adverts, as of the last publication that changed them.
    pub(in crate::mesh) fn said(&self) -> &watch::Sender<Arc<ModelAdverts>> {
        &self.node.said
    }

    /// Sets the number of devices that share the node's memory, and whether plans may enlarge their KV pools. Call it
    /// before [`publish`](super::publish).
    pub(crate) fn set_devices(&self, count: usize, grows_kv: bool) {
        self.node.devices.get_or_init(|| (count, grows_kv));
    }

    /// The memory that the node's models share.
    pub(in crate::mesh) fn budget(&self) -> NodeBudget {
        if self.node.whole.offer.borrow().store_only {
            return NodeBudget::default();
        }
        let (devices, grows_kv) = self.node.devices.get().copied().unwrap_or((1, false));
        let mut budget = NodeBudget::new(&self.limits(), devices);
        budget.grows_kv = grows_kv;
        budget.space_bytes = *self.node.space.borrow();
        budget.disk_bytes_s = self.disk_bytes_s();
        budget.auto_paging = self.has_auto_paging();
        budget
    }

    /// Sets [`NodeBudget::auto_paging`]. Call it before [`publish`](super::publish).
    pub(crate) fn set_auto_paging(&self, is_on: bool) {
        self.node.auto_paging.store(is_on, Ordering::Relaxed);
    }

    pub(crate) fn has_auto_paging(&self) -> bool {
        self.node.auto_paging.load(Ordering::Relaxed)
    }

    /// The disk's advertised read rate, once it is measured.
    pub(crate) fn disk_bytes_s(&self) -> Option<u64> {
        lock(&self.node.disk_rate).bytes_s()
    }

    pub(crate) fn observe_disk_rate(&self, bytes_s: u64) {
        let is_news = lock(&self.node.disk_rate).observe(bytes_s, Instant::now());
        self.notify(is_news);
    }

    /// Advertises the result of `probe`, unless the disk's rate is known. Callers take turns, because concurrent probes
    /// would each see only a part of the rate.
    pub(crate) async fn probe_disk(&self, probe: impl Future<Output = Option<u64>>) {
        let _turn = self.node.disk_probe.lock().await;
        if self.disk_bytes_s().is_none()
            && let Some(bytes_s) = probe.await
        {
            self.observe_disk_rate(bytes_s);
        }
    }

    /// Waits for a probe of the disk that is under way.
    pub(crate) async fn until_disk_probed(&self) {
        drop(self.node.disk_probe.lock().await);
    }

    /// Sets the file system's space for all models. It is rounded up, so that small writes trigger no advert.
    pub(crate) fn set_node_space(&self, bytes: u64) {
        let close = bytes..=bytes.saturating_add(bytes / 8);
        if !self.node.space.borrow().is_some_and(|said| close.contains(&said)) {
            self.node.space.send_replace(Some(bytes.saturating_add(bytes / 16)));
            self.notify(true);
        }
    }

    /// The prompt cache clears that this node has carried out.
    pub(in crate::mesh) fn cache_clears(&self) -> Clears {
        lock(&self.node.cache_clears).clone()
    }

    pub(crate) fn set_cache_clears(&self, clears: Clears) {
        *lock(&self.node.cache_clears) = clears;
        self.notify(true);
    }

    pub(crate) fn node_space(&self) -> watch::Receiver<Option<u64>> {
        self.node.space.subscribe()
    }

    /// The file system space that the model may use; `None` if free space is not a limit.
    pub(crate) fn space_bytes(&self) -> Option<u64> {
        self.details().space.bytes()
    }

    /// Tells the planners that this node has no disk space for the model. The node's first regular offer replaces this.
    pub(crate) fn offer_no_space(&self) {
        let mut stages = StageOffer::default();
        let mut device = DeviceOffer::default();
        device.memory_bytes = self.limits().memory_bytes;
        stages.devices = vec![device];
        stages.space_bytes = Some(0);
        self.details().activity.space_bytes = (Some(0), 0);
        self.set_stage_offer(stages);
    }

    /// Updates the file system space that the model may use. Unloading the other models would free another
    /// `taken_bytes`.
    pub(crate) fn observe_space(&self, sizes: &ModelSizes, reading: SpaceReading, taken_bytes: u64) {
        let limits = self.storage_limits();
        let mut details = self.details();
        details.space.observe(sizes, &limits, reading, Instant::now());
        let space = details.space.bytes().map_or((None, 0), |bytes| (Some(bytes), taken_bytes));
        let previous = std::mem::replace(&mut details.activity.space_bytes, space);
        self.notify(previous != space);
    }

    /// Subscribes to the part of the offer that other programs leave available.
    pub fn allowance(&self) -> watch::Receiver<Allowance> {
        self.part.allowance.subscribe()
    }

    /// Publishes the allowance, and returns whether it changed.
    pub(crate) fn set_allowance(&self, allowance: Allowance) -> bool {
        self.notify(self.part.allowance.send_if_modified(|current| std::mem::replace(current, allowance) != allowance))
    }

    /// The precisions that this node's trunk may change to; `None` if its precision is fixed.
    pub fn trunk_accepts(&self) -> Option<Bounds> {
        (!self.part.is_trunk_fixed.load(Ordering::Acquire)).then_some(self.limits().trunk)
    }

    pub(crate) fn stage_offer(&self) -> Option<Arc<StageOffer>> {
        self.details().stage_offer.clone()
    }

    pub(crate) fn set_stage_offer(&self, offer: StageOffer) {
        self.store_stage_offer(self.details(), offer);
    }

    /// Records the batches that a stage has computed for a request.
    pub(crate) fn note_times(&self, device: usize, sizes: &ModelSizes, trunk: Precision, times: EngineTimes) {
        let mut details = self.details();
        let Some(offer) = details.stage_offer.as_deref().filter(|it| device < it.devices.len()).cloned() else {
            return;
        };
        details.times.entry((device, offer.devices[device].name.clone())).or_default().note(sizes, trunk, times);
        self.store_stage_offer(details, offer);
    }

    fn store_stage_offer(&self, mut details: MutexGuard<'_, Details>, mut offer: StageOffer) {
        for (index, device) in offer.devices.iter_mut().enumerate() {
            device.times = details.times.get(&(index, device.name.clone())).and_then(RecentTimes::advertised);
        }
        details.activity.offload = offer.devices.first().and_then(|device| device.offload);
        if details.stage_offer.as_deref() != Some(&offer) {
            details.stage_offer = Some(Arc::new(offer));
            drop(details);
            self.republish();
        }
    }

    /// The load of this node's stages, as last published.
    pub(crate) fn stage_loads(&self) -> Vec<StageLoad> {
        self.details().stage_loads.clone()
    }

    pub(crate) fn set_stage_loads(&self, loads: Vec<StageLoad>) {
        self.details().stage_loads = loads;
        self.notify(true);
    }

    /// Sets the name of the kernels that `device` computes with.
    pub(crate) fn set_kernels(&self, device: u8, name: String) {
        let before = self.details().kernels.insert(device, name.clone());
        self.notify(before != Some(name));
    }

    /// The node's configured limits.
    pub(crate) fn limits(&self) -> Limits {
        *lock(&self.node.limits)
    }

    /// The node's limits, with the disk budget of automatic paging if the model has that.
    pub(crate) fn storage_limits(&self) -> Limits {
        let limits = self.limits();
        Limits { disk_bytes: limits.disk_bytes.or(self.get().disk_bytes), ..limits }
    }

    /// Replaces the node's budget after the loss of a GPU. Loaded models make new offers themselves.
    pub(crate) fn set_node_limits(&self, limits: Limits) {
        *lock(&self.node.limits) = limits;
        let parts = Vec::from_iter(lock(&self.node.models).parts.values().map(|part| self.with(part.clone())));
        // Only the offer of a loaded model has a basis.
        let unloaded = parts.into_iter().filter(|offer| offer.basis().is_none());
        for offer in unloaded.chain([self.whole()]) {
            offer.set_limits(&limits, limits.memory_bytes);
        }
    }

    /// The load number and memory share that the offer was made for.
    pub(crate) fn basis(&self) -> Option<Basis> {
        self.details().basis
    }

    /// Marks the offer and the stage offer as made for this load of the model and this share of the node's memory.
    pub(crate) fn set_basis(&self, load: u64, share_bytes: Option<u64>) {
        let basis = Some(Basis { load, share_bytes });
        if std::mem::replace(&mut self.details().basis, basis) != basis {
            self.republish();
        }
    }

    /// Withdraws the offer for a load that has ended. The speed and the inventory remain.
    pub(crate) fn withdraw(&self) {
        let whole = self.whole().get();
        self.change_and_notify(|offer| {
            offer.trunk = None;
            offer.memory_bytes = whole.memory_bytes;
            offer.kv_tokens = whole.kv_tokens;
            self.part.is_trunk_fixed.store(false, Ordering::Release);
            let mut details = self.details();
            details.stage_offer = None;
            details.stage_loads = Vec::new();
            details.basis = None;
        });
    }

    /// Sets this node's requests for the model, and whether it would serve one now.
    pub(crate) fn set_activity(&self, waiting: u32, running: u32, is_ready: bool) {
        let is_news = self.details().activity.set_requests(waiting, running, is_ready, Instant::now());
        self.node.activity.send_if_modified(|()| is_news);
    }

    /// Records the length of a request that arrived at this node and has finished.
    pub(crate) fn note_request(&self, prompt_tokens: usize, generated_tokens: usize) {
        self.change_activity(|activity| activity.contexts.note(prompt_tokens, generated_tokens));
    }

    /// Records the speed of a reply that was decoded on the layout of `epoch`.
    pub(crate) fn note_decoded(&self, epoch: Epoch, reply: Decoded) {
        self.change_activity(|activity| activity.replies.note(epoch, reply));
    }

    /// Sets this node's progress in loading its assigned weights.
    pub(crate) fn set_progress(&self, bytes_assigned: u64, bytes_held: u64, problem: Option<&str>) {
        let problem = problem.map(|problem| abridged(problem, PROBLEM_CHARS_MAX).into_owned());
        self.change_activity(|it| {
            it.progress = Progress { bytes_assigned, bytes_held, problem, ..std::mem::take(&mut it.progress) }
        });
    }

    /// Sets whether this node is reloading the model after leaving a GPU.
    pub(crate) fn set_changing_device(&self, is_changing: bool) {
        let was_changing = std::mem::replace(&mut self.details().activity.progress.is_changing_device, is_changing);
        self.node.activity.send_if_modified(|()| was_changing != is_changing);
    }

    /// Sets why this node cannot load the higher rungs of a ladder.
    pub(crate) fn set_stall(&self, why: Option<&str>) {
        let why = why.map(|why| abridged(why, PROBLEM_CHARS_MAX).into_owned());
        let is_news = self.details().activity.progress.stall != why;
        if is_news {
            self.change_activity(|activity| activity.progress.stall = why);
        }
    }

    /// Sets the memory that each device needs for the model beyond its ledger.
    pub(crate) fn set_overhead(&self, bytes: u64) {
        self.change_activity(|activity| activity.scratch_bytes = bytes);
    }

    /// Sets the disk space used by the model's last copies, and the additional space that it uses while loaded.
    pub(crate) fn set_disk_use(&self, kept_bytes: u64, used_bytes: u64) {
        self.change_activity(|activity| activity.disk_bytes = (kept_bytes, used_bytes));
    }

    /// Tells the planner that a training run holds the model.
    pub(crate) fn keep(&self) -> Kept {
        self.change_activity(|activity| activity.keepers += 1);
        Kept(self.clone())
    }

    fn change_activity(&self, change: impl FnOnce(&mut Activity)) {
        change(&mut self.details().activity);
        self.node.activity.send_replace(());
    }

    pub(super) fn activity(&self) -> Activity {
        self.details().activity.clone()
    }

    /// The current advert, as peers would see it.
    pub(in crate::mesh) fn advert(&self) -> ModelAdvert {
        self.advert_with(self.activity())
    }

    pub(super) fn advert_with(&self, activity: Activity) -> ModelAdvert {
        // Hosting writes the offer, then the stage offer, then the basis. Read in the reverse order, so that a new
        // basis or stage offer is never paired with an older offer.
        let basis = self.basis();
        let stage_offer = self.stage_offer();
        let offer = self.get();
        let about = self.about();
        let mut stage_offer = stage_offer.as_deref().cloned();
        if let Some(stages) = &mut stage_offer {
            stages.disk_bytes_s = self.disk_bytes_s();
        }
        let disk = self.details().disk.clone();
        let kernels = self.details().kernels.clone();
        let Details { encoder, encoder_disk, .. } = *self.details();
        ModelAdvert {
            offer,
            encoder,
            encoder_disk,
            kernels,
            disk,
            basis,
            allowance: *self.part.allowance.borrow(),
            trunk_accepts: self.trunk_accepts(),
            stage_offer,
            stage_loads: self.stage_loads(),
            vram_bytes: about.vram_bytes,
            speed_age_s: about.speed_age_s,
            needs_wire_costs: self.node.needs_wire_costs.load(Ordering::Relaxed),
            demand: activity.demand(basis.map(|basis| basis.load), Instant::now()),
            decode: activity.replies.advertised(),
            progress: activity.progress,
        }
    }

    /// Sets [`ModelAdvert::needs_wire_costs`]. Call it before [`publish`](super::publish).
    pub(crate) fn set_needs_wire_costs(&self, needs: bool) {
        self.node.needs_wire_costs.store(needs, Ordering::Relaxed);
    }

    /// Sets where the API listens. Call it before [`publish`](super::publish).
    pub(crate) fn set_api(&self, api: ApiAddress) {
        self.node.api.get_or_init(|| api);
    }

    pub(super) fn api(&self) -> Option<ApiAddress> {
        self.node.api.get().copied()
    }

    /// The precision at which this node holds the trunk, once it has decided.
    pub fn trunk(&self) -> Option<Precision> {
        self.part.offer.borrow().trunk
    }

    /// Sets the device's measured expert speed.
    pub fn set_speed(&self, speed: SpeedReport) {
        self.details().measured.get_or_insert_with(Instant::now);
        self.change(|offer| offer.speed = Some(speed));
    }

    /// Sets the trunk's precision.
    pub fn set_trunk(&self, trunk: Precision) {
        self.change(|offer| offer.trunk = Some(trunk));
    }

    /// Records that the whole trunk does not fit this node.
    pub(crate) fn clear_trunk(&self) {
        self.change(|offer| offer.trunk = None);
    }

    /// Fixes the trunk's precision until the offer is [withdrawn](Self::withdraw).
    pub(crate) fn fix_trunk(&self, trunk: Precision) {
        self.change_and_notify(|offer| {
            offer.trunk = Some(trunk);
            self.part.is_trunk_fixed.store(true, Ordering::Release);
        });
    }

    /// Marks this node as storing weights without computing.
    pub fn set_store_only(&self) {
        self.change(|offer| offer.store_only = true);
    }

    /// Sets the ledger's limit, in bytes.
    pub fn set_memory(&self, memory_bytes: u64) {
        self.change(|offer| offer.memory_bytes = memory_bytes);
    }

    /// Sets the bytes of the disk quota that the model may use.
    pub(crate) fn set_disk(&self, disk_bytes: Option<u64>) {
        self.change(|offer| offer.disk_bytes = disk_bytes);
    }

    pub(crate) fn set_encoder(&self, encoder: EncoderAdvert) {
        if self.details().encoder.replace(encoder) != Some(encoder) {
            self.whole().republish();
        }
    }

    pub(crate) fn set_encoder_disk(&self, disk: EncoderDisk) {
        let disk = EncoderDisk { room_bytes: coarse(disk.room_bytes), ..disk };
        if self.details().encoder_disk.replace(disk) != Some(disk) {
            self.whole().republish();
        }
    }

    /// Sets the space for further replicas, and the model's listed blobs whose files are missing.
    pub(crate) fn set_disk_state(&self, room_bytes: u64, lost: Option<Holdings>) {
        let disk = Some(DiskAdvert { room_bytes: coarse(room_bytes), lost });
        if std::mem::replace(&mut self.details().disk, disk.clone()) != disk {
            self.whole().republish();
        }
    }

    /// Sets the budgets chosen for the node's device. `memory_bytes` is the ledger's limit.
    pub(crate) fn set_limits(&self, limits: &Limits, memory_bytes: u64) {
        self.details().vram_bytes = limits.vram_bytes;
        self.change_and_notify(|offer| {
            offer.memory_bytes = memory_bytes;
            offer.kv_tokens = limits.kv_tokens as u64;
        });
    }

    /// Sets which of a model's blobs are stored here, and whether that is all of them.
    pub fn set_inventory(&self, model: ModelId, complete: bool, holds: Option<Holdings>) {
        // Locked throughout, so that a model's offer that is created concurrently cannot miss the update.
        let mut models = lock(&self.node.models);
        let before = match &holds {
            Some(holds) => models.holds.insert(model, holds.clone()),
            None => models.holds.remove(&model),
        };
        // The node-wide offer holds one model's inventory at a time. Skip an unchanged inventory, or the models would
        // keep overwriting each other's and trigger an advert each time.
        if models.parts.contains_key(&model) && before == holds && self.whole().get().has_all_of(model) == complete {
            return;
        }
        for part in [&self.node.whole].into_iter().chain(models.parts.get(&model)) {
            self.with(part.clone()).change(|offer| {
                offer.holds.clone_from(&holds);
                if offer.has_all_of(model) != complete {
                    offer.complete_models.retain(|id| *id != model);
                    offer.complete_models.extend(complete.then_some(model));
                }
            });
        }
    }

    fn change(&self, change: impl FnOnce(&mut Offer)) {
        self.notify(self.part.offer.send_if_modified(|offer| {
            let mut changed = Offer::clone(offer);
            change(&mut changed);
            let news = changed != **offer;
            *offer = Arc::new(changed);
            news
        }));
    }

    /// Notifies subscribers even if the [`Offer`] stays the same, because something that is published with it has
    /// changed.
    fn change_and_notify(&self, change: impl FnOnce(&mut Offer)) {
        self.part.offer.send_modify(|offer| change(Arc::make_mut(offer)));
        self.notify(true);
    }

    /// Notifies subscribers of a change outside the [`Offer`].
    fn republish(&self) {
        self.change_and_notify(|_| ());
    }

    /// Notifies the node-wide subscribers if `is_news`, and returns `is_news`.
    fn notify(&self, is_news: bool) -> bool {
        self.node.offers.send_if_modified(|()| is_news)
    }
}

#[cfg(test)]
pub(super) mod tests;
