//! This node's offers: [`OwnOffer`] for the whole node, and a [`ModelOffer`] for each model.
//!
//! Hosting and import update them; gossip and the planner read them.

mod model;

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;

use coel_os::sync::lock;
use coel_placement::Allowance;
use coel_placement::budget::disk_rate::DiskRateOffer;
use coel_placement::budget::{Limits, Offer};
use coel_placement::models::NodeBudget;
use coel_store::{Bounds, Holdings, ModelId, Precision};
use tokio::sync::watch;

pub(crate) use self::model::ModelOffer;
use self::model::Part;
use super::About;
use super::api_address::ApiAddress;
use super::clears::Clears;
use super::models::ModelAdverts;
use crate::catalog::work::Work;

pub(super) const PROBLEM_CHARS_MAX: usize = 400;

/// A handle to the offer of this node as a whole. Clones are cheap and share their state.
#[derive(Debug, Clone)]
pub struct OwnOffer {
    node: Arc<Node>,
}

#[derive(Debug)]
struct Node {
    whole: Arc<Part>,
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

#[derive(Debug, Default)]
struct Models {
    parts: BTreeMap<ModelId, Arc<Part>>,
    /// Each model's inventory. Kept apart from `parts`, because an import reports it before the model has an offer.
    holds: BTreeMap<ModelId, Holdings>,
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
        let part = Part::new(offer, limits.vram_bytes, Allowance::default());
        let (models, devices, api, offers, activity, said, work, space, cache_clears) = Default::default();
        let node = Node {
            whole: part,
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
        Self { node: Arc::new(node) }
    }

    /// The offer to one model, created on first use as a copy of the node-wide offer.
    pub(crate) fn for_model(&self, id: ModelId) -> ModelOffer {
        let mut models = lock(&self.node.models);
        let Models { parts, holds } = &mut *models;
        let part = parts.entry(id).or_insert_with(|| {
            self.node.offers.send_replace(());
            self.node.whole.copy_for(id, holds.get(&id).cloned())
        });
        self.with(part.clone())
    }

    /// The offer to a model, if it has one of its own.
    pub(in crate::mesh) fn of_model(&self, id: ModelId) -> Option<ModelOffer> {
        lock(&self.node.models).parts.get(&id).map(|part| self.with(part.clone()))
    }

    /// The node-wide offer, which holds for every model that has none of its own.
    pub(crate) fn base(&self) -> ModelOffer {
        self.with(self.node.whole.clone())
    }

    fn with(&self, part: Arc<Part>) -> ModelOffer {
        ModelOffer { own: self.clone(), part }
    }

    /// This node's informational details.
    pub(crate) fn about(&self) -> About {
        self.base().about()
    }

    /// The current offer.
    pub fn get(&self) -> Arc<Offer> {
        self.base().get()
    }

    /// Subscribes to changes of the offer.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<Offer>> {
        self.base().subscribe()
    }

    /// Subscribes to the part of the offer that other programs leave available.
    pub(crate) fn allowance(&self) -> watch::Receiver<Allowance> {
        self.base().allowance()
    }

    /// The precisions that this node's trunk may change to; `None` if its precision is fixed.
    pub(crate) fn trunk_accepts(&self) -> Option<Bounds> {
        self.base().trunk_accepts()
    }

    /// This node's long-running steps, which its adverts report.
    pub(crate) fn work(&self) -> &Work {
        &self.node.work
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
        if self.get().store_only {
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

    /// The node's configured limits.
    pub(crate) fn limits(&self) -> Limits {
        *lock(&self.node.limits)
    }

    /// Replaces the node's budget after the loss of a GPU. Loaded models make new offers themselves.
    pub(crate) fn set_node_limits(&self, limits: Limits) {
        *lock(&self.node.limits) = limits;
        let parts = Vec::from_iter(lock(&self.node.models).parts.values().map(|part| self.with(part.clone())));
        // Only the offer of a loaded model has a basis.
        let unloaded = parts.into_iter().filter(|offer| offer.basis().is_none());
        for offer in unloaded.chain([self.base()]) {
            offer.set_limits(&limits, limits.memory_bytes);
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
        self.base().trunk()
    }

    /// Sets the trunk's precision.
    pub fn set_trunk(&self, trunk: Precision) {
        self.base().set_trunk(trunk);
    }

    /// Sets the ledger's limit, in bytes.
    #[cfg(test)]
    pub(crate) fn set_memory(&self, memory_bytes: u64) {
        self.base().change(|offer| offer.memory_bytes = memory_bytes);
    }

    /// Marks this node as storing weights without computing.
    pub(crate) fn set_store_only(&self) {
        self.base().change(|offer| offer.store_only = true);
    }

    /// Sets which of a model's blobs are stored here, and whether that is all of them.
    pub(crate) fn set_inventory(&self, model: ModelId, complete: bool, holds: Option<Holdings>) {
        // Locked throughout, so that a model's offer that is created concurrently cannot miss the update.
        let mut models = lock(&self.node.models);
        let before = match &holds {
            Some(holds) => models.holds.insert(model, holds.clone()),
            None => models.holds.remove(&model),
        };
        // The node-wide offer holds one model's inventory at a time. Skip an unchanged inventory, or the models would
        // keep overwriting each other's and trigger an advert each time.
        if models.parts.contains_key(&model) && before == holds && self.base().get().has_all_of(model) == complete {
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

    /// Notifies the node-wide subscribers if `is_news`, and returns `is_news`.
    fn notify(&self, is_news: bool) -> bool {
        self.node.offers.send_if_modified(|()| is_news)
    }
}

#[cfg(test)]
pub(super) mod tests;
