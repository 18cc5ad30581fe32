//! Applies a new [allotment](super::allotment) to a model that is serving, and returns the memory that it no longer has.
//!
//! The engines stay if they can. On the CPU the KV pool shrinks, the trunk is swapped and the excess experts are paged from disk
//! until the leader has planned with the new offer. A GPU and burn allocate once, so they stay only if what they have taken still
//! fits. Otherwise the engines restart, and requests continue on the new ones.
//!
//! Invariant: nothing here waits for the leader or for another model, which may be waiting for this memory.

use std::sync::Arc;
use std::time::Duration;

use coel_model::budget::gpu::KV_TOKENS_MIN;
use coel_model::serve::setup::ExecutorKind;
use coel_store::{Precision, State};
use tokio::time::{Instant, sleep};
use tracing::info;

use super::budget::Budget;
use super::roles::Role;
use super::survey::Survey;
use super::{Hosted, Hosting, HostingError, is_gpu, steps};
use crate::base::system::{run_blocking, trim_heap};
use crate::budget::ModelSizes;
use crate::catalog::registry::ModelMeta;
use crate::config::{Limits, Size};
use crate::placement::model_to_serve;

/// Requests are not waited for once the engines have been idle for so long. Their client does not read, or they wait for weights
/// that this node has yet to load.
const STALLED_AFTER: Duration = Duration::from_secs(20);
const STALL_PERIOD: Duration = Duration::from_millis(100);

/// What became of the engines under a new allotment.
enum Engines {
    Stay,
    Restart,
    /// The placement or the allotment has changed again.
    Undecided,
}

impl Hosting {
    /// Brings the budgets, the offer and the lease in line with the allotment. Returns `false` if the pass has to begin anew.
    pub(super) async fn follow_allotment(&self, state: &State) -> Result<bool, HostingError> {
        self.node.loaded.remember(|known| known.had_share |= self.allotment.share.is_some());
        let surveyed = self.surveyed.borrow().clone();
        let mut engines = match surveyed {
            None => Engines::Restart,
            Some(survey) if survey.allotment == self.allotment => Engines::Stay,
            Some(survey) => self.rebudget(state, survey).await,
        };
        if matches!(engines, Engines::Stay) && self.exceeds_allotment() {
            engines = self.shrink(state).await;
        }
        match engines {
            Engines::Stay => {}
            Engines::Undecided => return Ok(false),
            Engines::Restart if !self.retire_engines().await => return Ok(false),
            Engines::Restart => self.node.loaded.adapters().evict_unused(self.allotment.bytes),
        }
        if self.exceeds_allotment() {
            let (what, total) = ("the model".into(), self.used_bytes());
            return Err(HostingError::Room { what, total, budget: self.allotment.bytes });
        }
        // The lease may have grown for the next allotment already.
        let next = self.allotments.borrow().as_ref().map_or(0, |next| next.bytes);
        self.lease.shrink(self.allotment.bytes.max(next));
        self.node.loaded.set_share_bytes(self.allotment.bytes);
        Ok(true)
    }

    /// The ledger and the scratch memory.
    pub(super) fn used_bytes(&self) -> u64 {
        let scratch = self.node.loaded.hosted().into_iter().map(|model| self.budget(model.device).scratch_bytes);
        self.node.loaded.ledger_bytes() + scratch.sum::<u64>()
    }

    /// Whether memory that has to be returned is still in use.
    fn exceeds_allotment(&self) -> bool {
        self.lease.bytes() > self.allotment.bytes && self.used_bytes() > self.allotment.bytes
    }

    /// Gives the running engines their new budgets and offers those, if the engines can stay.
    async fn rebudget(&self, state: &State, old: Survey) -> Engines {
        let (node, hosted) = (&self.node, self.node.loaded.hosted());
        let (Some((_, registered)), Some(first), Some((speeds, _))) =
            (model_to_serve(state), hosted.first(), old.offered)
        else {
            return Engines::Restart;
        };
        if self.allotment.share == Some(0) || hosted.len() != old.devices.len() {
            return Engines::Restart;
        }
        let meta: &Arc<ModelMeta> = &first.meta;
        let surveyed = self.survey(&*self.start.lock().await, state, meta, &registered.name, None).await;
        let Ok((mut survey, mut budgets)) = surveyed else { return Engines::Restart };
        if survey.devices != old.devices {
            return Engines::Restart;
        }
        for (model, budget) in hosted.iter().zip(&mut budgets) {
            let Some((kept, trunk)) = self.keep_engine(model, *budget, &survey) else { return Engines::Restart };
            *budget = kept;
            if model.role != Role::Whole {
                continue;
            }
            if trunk != model.trunk && !self.fetch_trunk(state, model, trunk).await {
                return if self.is_outdated(state) { Engines::Undecided } else { Engines::Restart };
            }
            survey.whole = Ok(trunk);
        }
        if survey.allotment.bytes != old.allotment.bytes {
            info!(model = registered.name, share = %Size(survey.allotment.bytes), "its share of this node has changed");
        }
        node.loaded.change_budgets(budgets);
        self.offer(meta, &mut survey, speeds).await;
        self.surveyed.send_replace(Some(survey));
        Engines::Stay
    }

    /// The budget and the trunk with which the engine goes on, if it can do so within `budget`.
    fn keep_engine(&self, model: &Hosted, budget: Budget, survey: &Survey) -> Option<(Budget, Precision)> {
        let best = match model.role {
            Role::Whole => survey.whole.clone().ok()?,
            _ => model.trunk,
        };
        if best != model.trunk && self.node.offer.trunk_accepts().is_none() {
            return None;
        }
        if is_gpu(model.engine.device()) || self.settings.request.executor != ExecutorKind::Tuned {
            let (sizes, pool, now) = (&model.sizes, model.engine.kv_tokens(), self.budget(model.device));
            let mut bytes = self.node.loaded.peak_bytes(model.device);
            if pool > sizes.kv_tokens(now.granted.kv_tokens) {
                // The leader does not count a grown pool, so it must leave room for whatever may be assigned.
                let experts = sizes.experts_bytes(now.granted.experts.highest());
                bytes = bytes.max(sizes.fixed_bytes_with(pool, now.granted.kv, model.trunk) + experts);
            }
            let (mut host_bytes, experts) = (None, sizes.experts_bytes(Precision::Exact));
            if now.granted.offload_bytes.is_some() {
                let cache_bytes = model.engine.offload_stats().device.budget_bytes;
                bytes = sizes.fixed_bytes_with(pool, now.granted.kv, model.trunk) + cache_bytes;
                // The GPU has room for every expert, so another division of it would gain nothing.
                host_bytes = (cache_bytes >= experts).then(|| sizes.offload_fixed_bytes(model.trunk) + experts);
            }
            return Some((now.moved_into(budget, bytes, host_bytes)?, model.trunk));
        }
        let (limits, (held, _)) = (budget.net(), self.node.loaded.held_on(model.device));
        let experts = (model.engine.held_bytes(), held.values().copied().max());
        // A trunk that still fits stays for now, because another may have to be fetched.
        let trunk = [model.trunk, best].into_iter().find(|trunk| can_serve(&model.sizes, &limits, *trunk, experts));
        Some((budget, trunk?))
    }

    /// Frees memory down to the budgets, without a download.
    async fn shrink(&self, state: &State) -> Engines {
        let shrunk = async {
            for model in self.node.loaded.hosted() {
                self.shrink_device(state, model).await?;
            }
            Ok::<_, HostingError>(())
        };
        if let Err(error) = shrunk.await {
            info!(%error, "cannot shrink in place; restarting the engines");
            return Engines::Restart;
        }
        if self.exceeds_allotment() && !self.is_outdated(state) {
            let others = self.used_bytes().saturating_sub(self.node.loaded.adapters().loaded_bytes());
            self.node.loaded.adapters().evict_unused(self.allotment.bytes.saturating_sub(others));
        }
        run_blocking(trim_heap).await;
        match self.exceeds_allotment() {
            false => Engines::Stay,
            true if self.is_outdated(state) => Engines::Undecided,
            true => Engines::Restart,
        }
    }

    async fn shrink_device(&self, state: &State, model: Hosted) -> Result<(), HostingError> {
        let (loaded, device) = (&self.node.loaded, model.device);
        let (held, _) = loaded.held_on(device);
        let assigned = steps::assigned(state, model.meta.id, self.node.view.node());
        let assigned = assigned.map_or_else(|| held.clone(), |assigned| loaded.share_of(device, &assigned));
        self.drop_experts(&model, &steps::to_drop(&assigned, &held)).await?;
        if !self.fit_kv_pool(state, &model, &assigned).await? {
            return Ok(());
        }
        let model = match self.wanted_trunk(&model) < model.trunk && model.role == Role::Whole {
            true => self.swap_trunk(state, model, &assigned).await?,
            false => model,
        };
        self.fit_limit(state, &model, &assigned).await?;
        if model.engine.offload_stats().budget_bytes > 0 {
            self.grow_cache(&model).await?;
        }
        Ok(())
    }

    /// Stops the engines once the present requests have ended. Later ones are limited to the smallest KV pool, so that they can
    /// continue on any engine. Returns `false` if the allotment changes first.
    async fn retire_engines(&self) -> bool {
        let loaded = &self.node.loaded;
        if !loaded.stages().is_empty() {
            let Limits { kv_tokens, vram_bytes, .. } = self.budget(0).granted;
            let may_shorten = vram_bytes.is_some() && self.settings.request.kv_tokens_is_default;
            let least = if may_shorten { KV_TOKENS_MIN } else { self.settings.request.limits.kv_tokens };
            loaded.kv_holds().set_ceiling(0, Some(least.min(kv_tokens)));
            tokio::select! {
                () = loaded.kv_holds().until_present_ended() => {}
                () = self.stalled() => {}
                () = self.allotment_changed() => return false,
            }
        }
        let was_offered = self.surveyed.send_replace(None).is_some();
        if was_offered {
            self.node.offer.withdraw();
        }
        self.stop_engines(&mut *self.start.lock().await).await;
        if was_offered {
            loaded.set_budgets(Vec::new());
        }
        true
    }

    /// Waits until the engines have computed nothing for [`STALLED_AFTER`].
    pub(super) async fn stalled(&self) {
        let mut busy_at = Instant::now();
        while busy_at.elapsed() < STALLED_AFTER {
            sleep(STALL_PERIOD).await;
            if self.node.loaded.engines().iter().any(|model| model.engine.is_busy()) {
                busy_at = Instant::now();
            }
        }
    }

    /// Waits until another allotment than that of this pass is leased.
    pub(super) async fn allotment_changed(&self) {
        let mut allotments = self.allotments.clone();
        let is_closed = allotments.wait_for(|now| now.as_ref() != Some(&self.allotment)).await.is_err();
        if is_closed {
            std::future::pending().await
        }
    }
}

/// Whether `limits` hold `trunk` and the held `experts`, in memory or paged. They are given by their bytes and highest precision.
fn can_serve(sizes: &ModelSizes, limits: &Limits, trunk: Precision, experts: (u64, Option<Precision>)) -> bool {
    let least = experts.1.map_or(0, |highest| experts.0.min(sizes.paging_bytes_min(highest)));
    sizes.fixed_bytes_with(limits.kv_tokens, limits.kv, trunk) + least <= limits.memory_bytes
}
