//! This node's offer to one model.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use coel_base::text::abridged;
use coel_common::times::EngineTimes;
use coel_os::sync::lock;
use coel_placement::budget::space::{SpaceOffer, SpaceReading};
use coel_placement::budget::{DeviceOffer, Limits, ModelSizes, Offer, StageOffer};
use coel_placement::{Allowance, RecentTimes, SpeedReport};
use coel_store::{Bounds, Epoch, Holdings, ModelId, Precision};
use tokio::sync::watch;

use super::{OwnOffer, PROBLEM_CHARS_MAX};
use crate::catalog::encoders::EncoderDisk;
use crate::mesh::advert::activity::{Activity, Progress};
use crate::mesh::advert::models::{Basis, DiskAdvert, EncoderAdvert, ModelAdvert};
use crate::mesh::advert::{About, Decoded, StageLoad};

/// A handle to this node's offer to one model. Whatever it gets from [`OwnOffer`] concerns the whole node. Clones are
/// cheap and share their state.
#[derive(Debug, Clone)]
pub(crate) struct ModelOffer {
    pub(super) own: OwnOffer,
    pub(super) part: Arc<Part>,
}

impl Deref for ModelOffer {
    type Target = OwnOffer;

    fn deref(&self) -> &OwnOffer {
        &self.own
    }
}

/// Marks a model as held by a training run, until it is dropped.
pub(crate) struct Kept(ModelOffer);

impl Drop for Kept {
    fn drop(&mut self) {
        self.0.change_activity(|activity| activity.keepers -= 1);
    }
}

#[derive(Debug, Default)]
pub(super) struct Part {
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

impl Part {
    pub fn new(offer: Offer, vram_bytes: Option<u64>, allowance: Allowance) -> Arc<Self> {
        Arc::new(Self {
            offer: watch::Sender::new(Arc::new(offer)),
            allowance: watch::Sender::new(allowance),
            is_trunk_fixed: AtomicBool::new(false),
            details: Mutex::new(Details { vram_bytes, ..Details::default() }),
        })
    }

    /// A copy of this node-wide part for a model, of which the node `holds` these blobs.
    pub fn copy_for(&self, model: ModelId, holds: Option<Holdings>) -> Arc<Self> {
        let mut offer = Offer { holds, ..Offer::clone(&self.offer.borrow()) };
        offer.complete_models.retain(|complete| *complete == model);
        Self::new(offer, lock(&self.details).vram_bytes, *self.allowance.borrow())
    }
}

impl ModelOffer {
    fn details(&self) -> MutexGuard<'_, Details> {
        lock(&self.part.details)
    }

    /// The informational details.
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

    /// The file system space that the model may use; `None` if free space is not a limit.
    pub fn space_bytes(&self) -> Option<u64> {
        self.details().space.bytes()
    }

    /// Tells the planners that this node has no disk space for the model. The node's first regular offer replaces this.
    pub fn offer_no_space(&self) {
        let mut stages = StageOffer::default();
        let device = DeviceOffer { memory_bytes: self.limits().memory_bytes, ..DeviceOffer::default() };
        stages.devices = vec![device];
        stages.space_bytes = Some(0);
        self.details().activity.space_bytes = (Some(0), 0);
        self.set_stage_offer(stages);
    }

    /// Updates the file system space that the model may use. Unloading the other models would free another
    /// `taken_bytes`.
    pub fn observe_space(&self, sizes: &ModelSizes, reading: SpaceReading, taken_bytes: u64) {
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
    pub fn set_allowance(&self, allowance: Allowance) -> bool {
        self.notify(self.part.allowance.send_if_modified(|current| std::mem::replace(current, allowance) != allowance))
    }

    /// The precisions that this node's trunk may change to; `None` if its precision is fixed.
    pub fn trunk_accepts(&self) -> Option<Bounds> {
        (!self.part.is_trunk_fixed.load(Ordering::Acquire)).then_some(self.limits().trunk)
    }

    pub fn stage_offer(&self) -> Option<Arc<StageOffer>> {
        self.details().stage_offer.clone()
    }

    pub fn set_stage_offer(&self, offer: StageOffer) {
        self.store_stage_offer(self.details(), offer);
    }

    /// Records the batches that a stage has computed for a request.
    pub fn note_times(&self, device: usize, sizes: &ModelSizes, trunk: Precision, times: EngineTimes) {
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
    pub fn stage_loads(&self) -> Vec<StageLoad> {
        self.details().stage_loads.clone()
    }

    pub fn set_stage_loads(&self, loads: Vec<StageLoad>) {
        self.details().stage_loads = loads;
        self.notify(true);
    }

    /// Sets the name of the kernels that `device` computes with.
    pub fn set_kernels(&self, device: u8, name: String) {
        let before = self.details().kernels.insert(device, name.clone());
        self.notify(before != Some(name));
    }

    /// The node's limits, with the disk budget of automatic paging if the model has that.
    pub fn storage_limits(&self) -> Limits {
        let limits = self.limits();
        Limits { disk_bytes: limits.disk_bytes.or(self.get().disk_bytes), ..limits }
    }

    /// The load number and memory share that the offer was made for.
    pub fn basis(&self) -> Option<Basis> {
        self.details().basis
    }

    /// Marks the offer and the stage offer as made for this load of the model and this share of the node's memory.
    pub fn set_basis(&self, load: u64, share_bytes: Option<u64>) {
        let basis = Some(Basis { load, share_bytes });
        if std::mem::replace(&mut self.details().basis, basis) != basis {
            self.republish();
        }
    }

    /// Withdraws the offer for a load that has ended. The speed and the inventory remain.
    pub fn withdraw(&self) {
        let whole = self.base().get();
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
    pub fn set_activity(&self, waiting: u32, running: u32, is_ready: bool) {
        let is_news = self.details().activity.set_requests(waiting, running, is_ready, Instant::now());
        self.node.activity.send_if_modified(|()| is_news);
    }

    /// Records the length of a request that arrived at this node and has finished.
    pub fn note_request(&self, prompt_tokens: usize, generated_tokens: usize) {
        self.change_activity(|activity| activity.contexts.note(prompt_tokens, generated_tokens));
    }

    /// Records the speed of a reply that was decoded on the layout of `epoch`.
    pub fn note_decoded(&self, epoch: Epoch, reply: Decoded) {
        self.change_activity(|activity| activity.replies.note(epoch, reply));
    }

    /// Sets this node's progress in loading its assigned weights.
    pub fn set_progress(&self, bytes_assigned: u64, bytes_held: u64, problem: Option<&str>) {
        let problem = problem.map(|problem| abridged(problem, PROBLEM_CHARS_MAX).into_owned());
        self.change_activity(|it| {
            it.progress = Progress { bytes_assigned, bytes_held, problem, ..std::mem::take(&mut it.progress) }
        });
    }

    /// Sets whether this node is reloading the model after leaving a GPU.
    pub fn set_changing_device(&self, is_changing: bool) {
        let was_changing = std::mem::replace(&mut self.details().activity.progress.is_changing_device, is_changing);
        self.node.activity.send_if_modified(|()| was_changing != is_changing);
    }

    /// Sets why this node cannot load the higher rungs of a ladder.
    pub fn set_stall(&self, why: Option<&str>) {
        let why = why.map(|why| abridged(why, PROBLEM_CHARS_MAX).into_owned());
        let is_news = self.details().activity.progress.stall != why;
        if is_news {
            self.change_activity(|activity| activity.progress.stall = why);
        }
    }

    /// Sets the memory that each device needs for the model beyond its ledger.
    pub fn set_overhead(&self, bytes: u64) {
        self.change_activity(|activity| activity.scratch_bytes = bytes);
    }

    /// Sets the disk space used by the model's last copies, and the additional space that it uses while loaded.
    pub fn set_disk_use(&self, kept_bytes: u64, used_bytes: u64) {
        self.change_activity(|activity| activity.disk_bytes = (kept_bytes, used_bytes));
    }

    /// Tells the planner that a training run holds the model.
    pub fn keep(&self) -> Kept {
        self.change_activity(|activity| activity.keepers += 1);
        Kept(self.clone())
    }

    fn change_activity(&self, change: impl FnOnce(&mut Activity)) {
        change(&mut self.details().activity);
        self.node.activity.send_replace(());
    }

    pub(in crate::mesh::advert) fn activity(&self) -> Activity {
        self.details().activity.clone()
    }

    /// The current advert, as peers would see it.
    pub(in crate::mesh) fn advert(&self) -> ModelAdvert {
        self.advert_with(self.activity())
    }

    pub(in crate::mesh::advert) fn advert_with(&self, activity: Activity) -> ModelAdvert {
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
    pub fn clear_trunk(&self) {
        self.change(|offer| offer.trunk = None);
    }

    /// Fixes the trunk's precision until the offer is [withdrawn](Self::withdraw).
    pub fn fix_trunk(&self, trunk: Precision) {
        self.change_and_notify(|offer| {
            offer.trunk = Some(trunk);
            self.part.is_trunk_fixed.store(true, Ordering::Release);
        });
    }

    /// Sets the bytes of the disk quota that the model may use.
    pub fn set_disk(&self, disk_bytes: Option<u64>) {
        self.change(|offer| offer.disk_bytes = disk_bytes);
    }

    pub fn set_encoder(&self, encoder: EncoderAdvert) {
        if self.details().encoder.replace(encoder) != Some(encoder) {
            self.base().republish();
        }
    }

    pub fn set_encoder_disk(&self, disk: EncoderDisk) {
        let disk = EncoderDisk { room_bytes: coarse(disk.room_bytes), ..disk };
        if self.details().encoder_disk.replace(disk) != Some(disk) {
            self.base().republish();
        }
    }

    /// Sets the space for further replicas, and the model's listed blobs whose files are missing.
    pub fn set_disk_state(&self, room_bytes: u64, lost: Option<Holdings>) {
        let disk = Some(DiskAdvert { room_bytes: coarse(room_bytes), lost });
        if std::mem::replace(&mut self.details().disk, disk.clone()) != disk {
            self.base().republish();
        }
    }

    /// Sets the budgets chosen for the node's device. `memory_bytes` is the ledger's limit.
    pub fn set_limits(&self, limits: &Limits, memory_bytes: u64) {
        self.details().vram_bytes = limits.vram_bytes;
        self.change_and_notify(|offer| {
            offer.memory_bytes = memory_bytes;
            offer.kv_tokens = limits.kv_tokens as u64;
        });
    }

    pub(super) fn change(&self, change: impl FnOnce(&mut Offer)) {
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
}
