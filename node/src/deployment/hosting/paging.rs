//! Experts on disk: how a node begins to page them, and stops.
//!
//! A node that was given more than its memory holds pages all of it: the engine reads experts from disk into a cache that has all the
//! memory there is for experts, and hot experts stay there by themselves, whatever popularity said beforehand. Invariants: the cache and
//! the experts loaded for good never exceed the room for experts; a paged expert was verified on the disk just before; and no expert
//! stops being served on the way, except the few whose memory the cache begins with, until the compute thread has taken them over.

use std::time::Duration;

use coel_model::weights::tensors::Tensors;
use coel_store::{Blobs, ExpertId, Precision, State};
use tokio::time::timeout;
use tracing::info;

use super::blobs::WantedPart;
use super::{HeldExperts, Hosted, Hosting, HostingError};
use crate::base::ids;
use crate::base::system::run_blocking;
use crate::config::Size;
use crate::placement::Popularity;
use coel_transfer::exact::mapped_tensors;

/// How long to wait until the cache has given memory back: the batches that need the memory now are computed long before.
const SHRINK_DEADLINE: Duration = Duration::from_secs(10);

impl Hosting {
    /// Bytes of memory for experts.
    fn room(&self, model: &Hosted) -> u64 {
        model.sizes.expert_room(&self.net_limits(model), model.trunk)
    }

    /// Bytes of memory for experts on disk, beside those that are loaded and `more` of them.
    fn paging_room(&self, model: &Hosted, more: u64) -> u64 {
        let limits = self.allowed_limits(model);
        model.sizes.paging_room(&limits, model.trunk, &model.engine.memory(), more).max(self.cache_floor(model))
    }

    /// The smallest cache under a memory limit. It may exceed the limit, because paged experts must be served.
    fn cache_floor(&self, model: &Hosted) -> u64 {
        if self.limit.is_set() { self.least_cache(model) } else { 0 }
    }

    /// The smallest cache that serves paged experts, as far as the budget holds it.
    pub(super) fn least_cache(&self, model: &Hosted) -> u64 {
        self.paging_bytes_min(model).min(self.room(model))
    }

    /// The smallest cache for the experts that this node holds or is assigned.
    pub(super) fn paging_bytes_min(&self, model: &Hosted) -> u64 {
        let (state, held) = (self.node.view.state(), self.node.loaded.held());
        let assigned = state.placement.iter().flat_map(|placement| placement.of(self.node.view.node()));
        let highest = assigned.map(|(_, replica)| replica.precision).chain(held.values().copied()).max();
        model.sizes.paging_bytes_min(highest.unwrap_or(Precision::Exact))
    }

    /// Whether the node was given more than its memory holds.
    pub(super) fn must_page(&self, model: &Hosted, assigned: &HeldExperts) -> bool {
        let bytes: u64 = assigned.iter().map(|(expert, at)| model.sizes.expert_bytes(*expert, *at)).sum();
        self.node.limits.disk_bytes.is_some() && bytes > self.room(model)
    }

    /// Gives the cache the memory it needs to begin with. Where there is too little, some of the coldest loaded experts go to disk at
    /// once.
    pub(super) async fn begin_paging(
        &self,
        state: &State,
        model: &Hosted,
        assigned: &HeldExperts,
    ) -> Result<(), HostingError> {
        let (held, paged) = self.node.loaded.held_on(model.device);
        let sizes = &model.sizes;
        let least = sizes.paging_bytes_min(assigned.values().copied().max().unwrap_or(Precision::Exact));
        let mut free = self.paging_room(model, 0);
        let popularity = state.models.get(&model.meta.id).map(|model| model.popularity.clone()).unwrap_or_default();
        let in_memory = held.keys().copied().filter(|expert| !paged.contains(expert));
        let mut coldest = Popularity::new(popularity).ranked(in_memory);
        let mut going = Vec::new();
        while free < least {
            let Some(expert) = coldest.pop() else { break };
            // At its own precision: another one may have to be fetched first.
            let precision = held[&expert];
            let wanted = WantedPart::expert(&model.meta, expert, precision)?;
            going.push((expert, precision, self.tensors_on_disk(state, model, &wanted).await?));
            free += sizes.expert_bytes(expert, precision);
        }
        if !going.is_empty() || paged.is_empty() {
            info!(assigned = assigned.len(), memory = %Size(self.room(model)), "experts are paged: not all fit in memory");
        }
        for (expert, ..) in &going {
            self.engine_drop(model, *expert).await?;
        }
        self.grow_cache(model).await?;
        for (expert, precision, tensors) in going {
            self.engine_page(model, expert, precision, tensors).await?;
        }
        Ok(())
    }

    /// Gets what is missing of the expert to the disk and pages it from there.
    pub(super) async fn page(
        &self,
        state: &State,
        model: &Hosted,
        wanted: &WantedPart<'_>,
    ) -> Result<(), HostingError> {
        let tensors = self.tensors_on_disk(state, model, wanted).await?;
        let Some(expert) = wanted.expert else { return Ok(()) };
        if self.allotment.share.is_none() {
            self.engine_page(model, expert, wanted.precision, tensors).await?;
            return self.grow_cache(model).await;
        }
        // Other experts are being loaded into memory, and the next model may fill all that lies beyond the share.
        let _exchanging = self.exchange.lock().await;
        self.engine_page(model, expert, wanted.precision, tensors).await?;
        self.resize_cache(model, self.paging_room(model, self.node.loaded.reservations().bytes())).await
    }

    /// Takes memory for `bytes` more of loaded experts from the cache, as soon as no batch needs it.
    pub(super) async fn take_from_paging(&self, model: &Hosted, bytes: u64) -> Result<(), HostingError> {
        let rest = self.paging_room(model, bytes);
        match timeout(SHRINK_DEADLINE, self.resize_cache(model, rest)).await {
            Ok(resized) => resized,
            Err(_) => {
                let why = format!("the experts on disk need more than {rest} bytes of memory all the time");
                Err(HostingError::load("an expert that was on disk", why))
            }
        }
    }

    /// Ends paging once no expert is paged any more.
    pub(super) async fn end_paging(&self, model: &Hosted) -> Result<(), HostingError> {
        if model.engine.offload_stats().budget_bytes > 0 && self.node.loaded.held_on(model.device).1.is_empty() {
            self.resize_cache(model, 0).await?;
            info!("every expert is in memory again");
        }
        Ok(())
    }

    /// Drops paged experts whose files are gone, so that they are fetched again.
    pub(super) async fn drop_missing(&self, model: &Hosted) -> Result<(), HostingError> {
        let (held, paged) = self.node.loaded.held_on(model.device);
        let (blobs, manifest) = (self.node.blobs.clone(), model.meta.manifest.clone());
        let is_gone = move |expert: &ExpertId| {
            let slices = manifest.experts.get(expert).zip(held.get(expert));
            let needed = slices.and_then(|(slices, precision)| slices.at(*precision)).into_iter().flatten();
            needed.into_iter().any(|(_, blob)| !blobs.has(&blob.id))
        };
        let gone: Vec<_> = run_blocking(move || paged.iter().copied().filter(is_gone).collect()).await;
        self.drop_experts(model, &gone).await
    }

    /// Gives the cache the memory that is left.
    pub(super) async fn grow_cache(&self, model: &Hosted) -> Result<(), HostingError> {
        let rest = self.paging_room(model, 0);
        self.resize_cache(model, rest).await
    }

    /// The same while resident experts are being paged. Within a share it starts with what the lease has free, or with room for
    /// two experts.
    pub(super) async fn begin_cache(&self, model: &Hosted) -> Result<(), HostingError> {
        if self.allotment.share.is_none() {
            return self.grow_cache(model).await;
        }
        let two_experts = self.paging_bytes_min(model) / (model.sizes.experts_per_token() as u64).max(1);
        let free =
            self.lease.bytes().saturating_sub(self.used_bytes()) + model.engine.memory().disk_cache_bytes_reserved;
        let least = self.least_cache(model).min(free.max(two_experts));
        self.resize_cache(model, self.paging_room(model, 0).max(least)).await
    }

    async fn resize_cache(&self, model: &Hosted, bytes: u64) -> Result<(), HostingError> {
        let resized = model.engine.set_disk_cache_bytes(bytes).await;
        resized.map_err(|error| HostingError::load("the cache of experts on disk", error))
    }

    pub(super) async fn engine_page(
        &self,
        model: &Hosted,
        expert: ExpertId,
        precision: Precision,
        tensors: Tensors,
    ) -> Result<(), HostingError> {
        let paged = model.engine.load_expert_tensors_on_disk(ids::to_model(expert), tensors).await;
        paged.map_err(|error| HostingError::load(format!("expert {expert}"), error))?;
        self.node.loaded.add_paged(expert, precision);
        Ok(())
    }

    async fn engine_drop(&self, model: &Hosted, expert: ExpertId) -> Result<(), HostingError> {
        let dropped = model.engine.drop_expert(ids::to_model(expert)).await;
        dropped.map(drop).map_err(|error| HostingError::load(format!("expert {expert}"), error))
    }

    /// The expert's tensors where they lie in files: every byte of them was verified, none is in memory.
    async fn tensors_on_disk(
        &self,
        state: &State,
        model: &Hosted,
        wanted: &WantedPart<'_>,
    ) -> Result<Tensors, HostingError> {
        self.checked(wanted, state, &model.meta, Blobs::verify).await?;
        self.map_verified(wanted)
    }

    /// The tensors of an expert whose files were just verified.
    pub(super) fn map_verified(&self, wanted: &WantedPart<'_>) -> Result<Tensors, HostingError> {
        let load = |why: String| HostingError::load(&wanted.what, why);
        let blobs = wanted.blobs()?;
        let mut lying = Vec::new();
        for (_, entry) in blobs {
            lying.push(mapped_tensors(&self.node.blobs, entry, &wanted.what).map_err(load)?);
        }
        let mut lying = lying.into_iter();
        let main = lying.next().ok_or_else(|| load("it has no blobs".into()))?;
        let tensors = lying.next().map_or(Ok(main.clone()), |refine| main.with_refine(refine));
        tensors.map_err(|error| load(error.to_string()))
    }
}
