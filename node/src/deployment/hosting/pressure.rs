//! Returns memory to the system while other programs need it.
//!
//! The leader moves experts to peers. Whatever is still assigned beyond the [limit](super::limit) is paged here, with or without
//! `--disk`: a node keeps the blobs of its experts on disk anyway. So is what exceeds a share that has shrunk, until the leader has
//! planned for it. Nothing in this module waits for the log or for a download.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use coel_model::serve::pages::PAGE_TOKENS;
use coel_store::{Blobs, ExpertId, NodeId, Precision, State};
use futures::future::{join_all, try_join_all};
use tracing::{info, warn};

use super::blobs::WantedPart;
use super::roles::Role;
use super::victims::{Assigned, flushes_prefix_cache, to_page};
use super::{ENGINE_JOBS, HeldExperts, Hosted, Hosting, HostingError, HostingHandles, LoadedModel, is_gpu};
use crate::base::system::{run_blocking, trim_heap};
use crate::budget::Offer;
use crate::catalog::registry::ModelMeta;
use crate::config::{Limits, Size};
use crate::placement::{Liveness, Popularity};

/// How long after a load the memory of shed experts is kept free for their return.
const RETURN_WITHIN: Duration = Duration::from_secs(180);
/// A node counts as full if fewer experts than this would still fit its allowance.
const SLACK_EXPERTS: u64 = 4;
/// How often the prefix cache is checked under a limit.
const PREFIX_CHECK_PERIOD: Duration = Duration::from_secs(1);

/// How a pass holds the assigned experts under the present limit.
#[derive(Debug, Default)]
pub(super) struct Residency {
    /// These are paged, and the others are in memory.
    pub on_disk: BTreeSet<ExpertId>,
    /// The node is over its limit and waits for the leader, so it loads nothing that takes more memory.
    pub is_waiting: bool,
}

impl HostingHandles {
    /// The members whose experts fill or exceed their allowance. Many machines have an allowance that constrains nothing.
    pub(super) fn short_members(&self, meta: &ModelMeta) -> BTreeSet<NodeId> {
        let (facts, context, sizes) = (self.view.facts(), self.view.context(), &meta.sizes);
        let deployment = context.extensions.deployment(meta.id);
        let slack = SLACK_EXPERTS * sizes.largest_expert_bytes(Precision::Exact);
        let short = context.allowances.iter().filter_map(|(&node, allowance)| {
            let member = facts.members.get(&node).filter(|member| member.liveness != Liveness::Down)?;
            let (offer, memory_bytes) = (member.offer.as_deref()?, allowance.memory_bytes?);
            let room = if deployment.is_staged() || offer.trunk.is_none() {
                let fixed = deployment.stages_of(node).map(|(_, stage)| {
                    let range = sizes.of_range(Role::of(stage, sizes.spec()).layers(sizes.spec()));
                    range.fixed_bytes_with(offer.kv_tokens as usize, offer.kv.unwrap_or_default(), stage.trunk)
                });
                fixed.fold(memory_bytes, u64::saturating_sub)
            } else {
                sizes.offered_memory(&Offer { memory_bytes, ..offer.clone() })?
            };
            let assigned = facts.state.placement.as_ref()?.of(node);
            let bytes: u64 = assigned.map(|(expert, replica)| sizes.expert_bytes(expert, replica.precision)).sum();
            (bytes + slack > room).then_some(node)
        });
        short.collect()
    }
}

impl Hosting {
    /// Takes the limit and the allotment for the next pass.
    pub(super) fn begin_pass(&mut self) {
        self.allotment = self.allotments.borrow_and_update().clone().unwrap_or_default();
        self.limit = *self.limits.borrow_and_update();
        let is_busy = self.node.offer.allowance().borrow().busy;
        let is_short = |model: LoadedModel| self.node.short_members(&model.meta).contains(&self.node.view.node());
        if is_busy || self.limit.critical || (self.limit.is_set() && self.node.loaded.model().is_some_and(is_short)) {
            self.shed_at = Some(Instant::now());
        }
    }

    /// Whether the node is shedding load or did so lately. Its free memory is then not for a larger trunk or KV pool.
    pub(super) fn is_shedding(&self) -> bool {
        self.shed_at.is_some_and(|at| at.elapsed() < RETURN_WITHIN)
    }

    /// The device's limits with the memory that it may use now. Devices share the node's allowance in proportion to their budgets.
    pub(super) fn allowed_limits(&self, model: &Hosted) -> Limits {
        let (limits, sizes) = (self.net_limits(model), &model.sizes);
        let withheld = match self.limit.memory_bytes {
            Some(allowed) => {
                let all: u128 = self.node.loaded.in_use().iter().map(|(each, _)| u128::from(each.memory_bytes)).sum();
                let share = u128::from(allowed) * u128::from(limits.memory_bytes) / all.max(1);
                sizes.memory_bytes(&limits, model.trunk).saturating_sub(share as u64)
            }
            // The size of the shortage is not known yet, so a quarter of the experts' memory is freed.
            None if self.limit.critical => {
                let (held, _) = self.node.loaded.held_on(model.device);
                let bytes: u64 = held.iter().map(|(expert, at)| sizes.expert_bytes(*expert, *at)).sum();
                sizes.expert_room(&limits, model.trunk).saturating_sub(bytes - bytes / 4)
            }
            None => 0,
        };
        self.beside_adapters(model, Limits { memory_bytes: limits.memory_bytes - withheld, ..limits })
    }

    /// The room for resident experts and the cache, if the `assigned` experts exceed the model's share and can be paged within it.
    fn room_in_share(&self, model: &Hosted, assigned: &HeldExperts) -> Option<u64> {
        self.allotment.share?;
        let (sizes, held) = (&model.sizes, self.node.loaded.held());
        // Both forms of an expert are in memory during an exchange.
        let exchanged = assigned.iter().filter_map(|(expert, to)| {
            let from = held.get(expert).filter(|from| *from != to)?;
            Some(sizes.expert_bytes(*expert, *from.min(to)))
        });
        let room = sizes.expert_room(&self.net_limits(model), model.trunk);
        let room_beside = room.saturating_sub(exchanged.max().unwrap_or(0));
        let is_over = self.peak_expert_bytes(model, assigned) > room_beside;
        (is_over && room >= self.paging_bytes_min(model)).then_some(room_beside)
    }

    /// Frees memory down to the limit and the share, if there are any, and says where the `assigned` experts belong.
    pub(super) async fn fit_limit(
        &self,
        state: &State,
        model: &Hosted,
        assigned: &HeldExperts,
    ) -> Result<Residency, HostingError> {
        let in_share = self.room_in_share(model, assigned);
        if self.limit.is_set() {
            self.flush_prefix_cache(model).await;
        } else if in_share.is_none() {
            return Ok(Residency::default());
        }
        let room = model.sizes.expert_room(&self.allowed_limits(model), model.trunk).min(in_share.unwrap_or(u64::MAX));
        let mut residency = Residency::default();
        if self.peak_expert_bytes(model, assigned) > room {
            if self.limit.in_grace && in_share.is_none() && self.node.loaded.held_on(model.device).1.is_empty() {
                residency.is_waiting = true;
            } else {
                residency.on_disk = to_page(self.describe(state, model, assigned), room, self.least_cache(model));
            }
        }
        if !residency.on_disk.is_empty() {
            self.page_out(model, &residency.on_disk, room).await?;
        }
        run_blocking(trim_heap).await;
        Ok(residency)
    }

    fn describe(&self, state: &State, model: &Hosted, assigned: &HeldExperts) -> Vec<Assigned> {
        let (held, paged) = self.node.loaded.held_on(model.device);
        let (own, down) = (self.node.view.node(), self.node.view.down());
        let counts = state.models.get(&model.meta.id).map(|model| model.popularity.clone());
        let popularity = Popularity::new(counts.unwrap_or_default());
        let each = assigned.iter().map(|(&expert, &precision)| {
            let larger = held.get(&expert).map_or(precision, |now| precision.max(*now));
            let mut holders = state.placement.iter().filter_map(|placed| placed.replicas.get(&expert)).flatten();
            Assigned {
                expert,
                bytes: model.sizes.expert_bytes(expert, larger),
                is_resident: held.contains_key(&expert) && !paged.contains(&expert),
                is_sole: holders.all(|(node, _)| *node == own || down.contains(node)),
                popularity: popularity.of(expert),
            }
        });
        each.collect()
    }

    /// Moves the resident ones of `victims` to disk at their present precision. Each is served throughout.
    async fn page_out(&self, model: &Hosted, victims: &BTreeSet<ExpertId>, room: u64) -> Result<(), HostingError> {
        let (held, paged) = self.node.loaded.held_on(model.device);
        let resident = victims.difference(&paged).filter_map(|expert| Some((*expert, *held.get(expert)?)));
        let resident: Vec<_> = resident.collect();
        // The cache allocates on use, and holds only experts whose memory was freed before.
        self.begin_cache(model).await?;
        let (mut experts, mut bytes) = (0, 0);
        for batch in resident.chunks(ENGINE_JOBS) {
            let moves = batch.iter().map(|&(expert, precision)| self.page_resident(model, expert, precision));
            for freed in try_join_all(moves).await?.into_iter().flatten() {
                (experts, bytes) = (experts + 1, bytes + freed);
            }
            if self.allotment.share.is_some() {
                self.begin_cache(model).await?;
            }
        }
        if experts > 0 && !self.limit.is_set() {
            info!(experts, size = %Size(bytes), "moved experts to disk until the placement fits the new share");
        } else if experts > 0 {
            self.node.loaded.note_paged_out(experts, bytes);
            let (critical, adapters) = (self.limit.critical, Size(self.limit.adapter_bytes));
            info!(experts, size = %Size(bytes), left_for_experts = %Size(room), %adapters, critical, "memory pressure: moved experts to disk");
        }
        self.grow_cache(model).await
    }

    /// Returns the bytes that were freed, or `None` if the expert has no intact files and must stay in memory for now.
    async fn page_resident(
        &self,
        model: &Hosted,
        expert: ExpertId,
        precision: Precision,
    ) -> Result<Option<u64>, HostingError> {
        let wanted = WantedPart::expert(&model.meta, expert, precision)?;
        let blobs = wanted.blobs()?;
        let checks = blobs.iter().map(|(_, entry)| self.node.fetcher.held(&wanted.what, entry, Blobs::verify));
        let is_intact = join_all(checks).await.iter().all(|checked| matches!(checked, Ok(Some(()))));
        let Some(Ok(tensors)) = is_intact.then(|| self.map_verified(&wanted)) else { return Ok(None) };
        self.engine_page(model, expert, precision, tensors).await?;
        Ok(Some(model.sizes.expert_bytes(expert, precision)))
    }

    /// Keeps the prefix cache within the limit between passes.
    pub(super) async fn watch_prefix_cache(&self) -> Infallible {
        while self.limit.is_set() {
            tokio::time::sleep(PREFIX_CHECK_PERIOD).await;
            for model in self.node.loaded.hosted() {
                self.flush_prefix_cache(&model).await;
            }
        }
        std::future::pending().await
    }

    /// Replaces the KV pool with an empty one of the same size, which takes no memory until it is written. A GPU would allocate
    /// all of it again.
    async fn flush_prefix_cache(&self, model: &Hosted) {
        if model.role == Role::NoLayers {
            return;
        }
        let (engine, pool) = (&model.engine, model.engine.activity());
        let expert_bytes = engine.held_bytes();
        let allowed_tokens = model.sizes.grown_kv_tokens(&self.allowed_limits(model), model.trunk, expert_bytes);
        if is_gpu(engine.device()) || !flushes_prefix_cache(&pool, allowed_tokens / PAGE_TOKENS, self.limit.critical) {
            return;
        }
        let bytes = engine.memory().kv_bytes_reserved / pool.pages as u64 * pool.pages_cached as u64;
        match engine.resize_kv(engine.kv_tokens()).await {
            Ok(()) => {
                self.node.loaded.note_prefix_cache_flushed(bytes);
                info!(size = %Size(bytes), critical = self.limit.critical, "memory pressure: flushed the prefix cache");
            }
            Err(error) => warn!(%error, "cannot flush the prefix cache"),
        }
    }
}
