//! Adapts to changes in the model's share of the node while it serves, and returns memory beyond the new share.
//!
//! The engines are kept if possible. On the CPU, the KV pool shrinks, the trunk is swapped and the excess experts are
//! paged from disk until the leader has planned with the new offer. GPU and burn engines cannot free memory, so they
//! are kept only if their allocations still fit. Otherwise the engines restart, and requests continue on the new ones.

use coel_model::budget::gpu::KV_TOKENS_MIN;
use coel_model::serve::setup::ExecutorKind;
use coel_placement::ModelFacts;
use coel_placement::budget::Limits;
use coel_placement::size::Size;
use coel_store::{NodeId, Precision, Shares};
use tracing::info;

use super::super::budget::Budget;
use super::super::{HostingError, is_gpu};
use super::{Action, DeviceStep, EngineState, Fault, Machine, Role, Step, Surroundings, Survey, on_each};

/// The memory that the log gives a loaded model on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Allotment {
    /// Identifies this load of the model.
    pub load: u64,
    /// The shares of all nodes. `None` if the model has their whole budgets.
    pub shares: Option<Shares>,
    /// This node's share, as in the log.
    pub share: Option<u64>,
    /// That share, capped by the node's budget, which may have shrunk at a restart.
    pub bytes: u64,
}

impl Machine {
    /// The budget of all devices together.
    pub(super) fn node_bytes(&self) -> u64 {
        self.setup.devices.iter().fold(0, |sum, (_, limits)| sum.saturating_add(limits.memory_bytes))
    }

    /// The members that have a share.
    pub(super) fn hosts(&self) -> impl Iterator<Item = NodeId> {
        let has_share = |node: &NodeId| self.allotment.shares.as_ref().is_none_or(|all| all.get(node) > Some(&0));
        self.around.facts.state.members.keys().copied().filter(has_share)
    }

    /// The allotment in the log. The previous allotment is returned instead while the model is not loaded, or while
    /// other models still hold the memory for the new one.
    pub(super) fn leasable_allotment(&self) -> Option<Allotment> {
        let Surroundings { facts, leased_bytes, unleased_bytes, .. } = &self.around;
        let resident = facts.state.record().resident.clone();
        let wanted = resident.map(|resident| {
            let share = resident.share(facts.node);
            let bytes = share.unwrap_or(u64::MAX).min(self.node_bytes());
            Allotment { load: resident.load, shares: resident.shares, share, bytes }
        });
        let last = || Some(self.allotment.clone()).filter(|last| *last != Allotment::default());
        wanted.filter(|wanted| wanted.bytes <= leased_bytes + unleased_bytes).or_else(last)
    }

    /// The ledgers and the scratch memory of the engines.
    fn engine_bytes(&self, engines: &[EngineState]) -> u64 {
        engines.iter().map(|engine| engine.ledger.total() + self.budget(engine.index).scratch_bytes).sum()
    }

    pub(super) fn used_bytes(&self, engines: &[EngineState]) -> u64 {
        self.engine_bytes(engines) + self.around.adapter_bytes_loaded
    }

    /// Whether memory that has to be returned is still in use.
    fn exceeds_allotment(&self, engines: &[EngineState]) -> bool {
        self.around.leased_bytes.min(self.used_bytes(engines)) > self.allotment.bytes
    }

    /// Keeps the survey if it is current. Otherwise probes for a new one while the engines serve, or retires them.
    pub(super) fn follow_share(&mut self, engines: &[EngineState]) {
        let all_serve = engines.iter().filter(|engine| engine.is_serving).count() == self.setup.devices.len();
        // If the disk space changes while only some engines serve, just update the offer. A new survey would stop those
        // engines.
        let some_serve = !all_serve && engines.iter().any(|engine| engine.is_serving);
        if some_serve
            && let Some(survey) = &mut self.survey
            && let Some(model) = self.around.facts.model.clone()
            && survey.space_bytes != self.around.space_bytes
        {
            survey.space_bytes = self.around.space_bytes;
            survey.is_offered = false;
            self.offer(&model);
        }
        let is_current = |survey: &Survey| {
            survey.allotment == self.allotment
                && survey.space_bytes == self.around.space_bytes
                && self.is_context_current(survey)
        };
        match &self.survey {
            Some(survey) if is_current(survey) => self.do_first([Step::Shrink]),
            Some(_) if all_serve && self.allotment.share != Some(0) => self.actions.push_back(self.probe()),
            _ => self.retire(engines),
        }
    }

    /// Gives the running engines the budgets of a new survey and offers those. Returns `None` if the engines cannot
    /// stay.
    pub(super) fn rebudget(&mut self, mut survey: Survey, model: &ModelFacts, engines: &[EngineState]) -> Option<()> {
        let old = self.survey.as_ref().filter(|old| old.devices == survey.devices)?;
        for engine in engines {
            let (budget, trunk) = self.keep_engine(engine, &survey)?;
            survey.budgets[usize::from(engine.index)] = budget;
            if engine.role == Role::Whole {
                // If disk space is limited, the offered trunk precision may be lower than the loaded one, because its
                // files did not fit. Keep that offer: raising it would change the offered space, which would trigger
                // another survey.
                let offered = self.offered.as_ref().and_then(|it| it.trunk).filter(|_| survey.space_bytes.is_some());
                survey.whole = Ok(offered.map_or(trunk, |offered| offered.min(trunk)));
            }
        }
        if !self.grows_kv() {
            survey.kv_tokens = survey.budgets[0].granted.kv_tokens;
        }
        if survey.allotment.bytes != old.allotment.bytes {
            info!(model = self.name(), share = %Size(survey.allotment.bytes), "its share of this node has changed");
        }
        self.actions.push_back(Action::SetBudgets(survey.budgets.clone()));
        self.survey = Some(Survey { speeds: old.speeds.clone(), ..survey });
        self.offer(model);
        self.do_first([Step::Shrink]);
        Some(())
    }

    /// The budget and trunk with which the engine can continue within the survey's budget, if any.
    fn keep_engine(&self, engine: &EngineState, survey: &Survey) -> Option<(Budget, Precision)> {
        let EngineState { index, sizes, .. } = engine;
        let is_whole = engine.role == Role::Whole;
        // Memory was budgeted for the offered trunk precision, which a ladder may not have loaded yet.
        let trunk = match self.offered.as_ref().and_then(|it| it.trunk) {
            Some(offered) if sizes.is_ladder() && is_whole => offered.max(engine.trunk),
            _ => engine.trunk,
        };
        let next = survey.budgets[usize::from(*index)];
        let best = if is_whole { survey.whole.clone().ok()? } else { trunk };
        if best != trunk && self.offered.as_ref()?.is_trunk_fixed {
            return None;
        }
        if is_gpu(survey.devices[usize::from(*index)]) || self.setup.request.executor != ExecutorKind::Tuned {
            return Some((self.fixed_engine_budget(engine, survey, trunk)?, trunk));
        }
        let Limits { kv_tokens, kv, memory_bytes, .. } = next.net();
        let cache_bytes_min = engine.held.values().max().map_or(0, |highest| sizes.paging_bytes_min(*highest));
        let expert_bytes_min = cache_bytes_min.min(engine.bytes_of(&engine.held));
        // Keep the current trunk if it still fits. Otherwise a lower precision is made from its files.
        let fits = |trunk: &Precision| sizes.fixed_bytes_with(kv_tokens, kv, *trunk) + expert_bytes_min <= memory_bytes;
        // A longer reserved context assumes the `best` trunk, so do not keep a larger one.
        let reserves_longer_context = survey.kv_tokens > kv_tokens;
        let kept = if reserves_longer_context && survey.allotment == self.survey.as_ref()?.allotment {
            best.min(trunk)
        } else {
            trunk
        };
        let fitting = [kept, best].into_iter().find(fits)?;
        Some((next, fitting))
    }

    /// The budget with which a GPU or burn engine can continue, or `None` if it must restart. Such an engine cannot
    /// free memory.
    fn fixed_engine_budget(&self, engine: &EngineState, survey: &Survey, trunk: Precision) -> Option<Budget> {
        let EngineState { index, sizes, kv_tokens: pool, .. } = engine;
        let current = self.budget(*index);
        let next = survey.budgets[usize::from(*index)];
        let mut device_bytes = engine.peak_bytes;
        let fixed = sizes.fixed_bytes_with(*pool, current.granted.kv, trunk);
        let old = self.survey.as_ref()?;
        let mut reserved = self.planned_kv_tokens(self.around.facts.model.as_ref()?, *index, &engine.role);
        if engine.role == Role::Whole && (self.grows_kv() || old.context_floor != survey.context_floor) {
            // This engine cannot resize its KV pool, so restart it if the reserved context outgrows the pool. Also
            // restart if the reservation equalled the pool and is now smaller, because the planner will assign the
            // difference to experts.
            let reserved_before = reserved;
            reserved = sizes.kv_tokens(survey.kv_tokens);
            if reserved != reserved_before && (reserved > *pool || reserved_before == *pool) {
                return None;
            }
        }
        if *pool > reserved {
            // The leader does not count the part of a pool beyond its reservation, so the pool must leave memory
            // for all experts that may be assigned.
            device_bytes = device_bytes.max(fixed + sizes.experts_bytes(current.granted.experts.highest()));
        }
        let mut host_bytes = None;
        let experts = sizes.experts_bytes(Precision::Exact);
        if current.granted.offload_bytes.is_some() {
            device_bytes = fixed + engine.gpu_expert_bytes;
            // If the GPU holds every expert, repartitioning its memory would gain nothing.
            host_bytes = (engine.gpu_expert_bytes >= experts).then(|| sizes.offload_fixed_bytes(trunk) + experts);
        }
        current.moved_into(next, device_bytes, host_bytes)
    }

    /// Frees memory down to the budgets, without a download.
    pub(super) fn shrink(&mut self, engines: &[EngineState]) {
        if self.exceeds_allotment(engines) {
            self.do_first(on_each(engines, DeviceStep::SHRINK).chain([Step::CheckShrunk]));
        }
    }

    /// Whether the present steps are those of [`Self::shrink`].
    pub(super) fn is_shrinking(&self) -> bool {
        self.steps.contains(&Step::CheckShrunk)
    }

    /// Evicts adapters if shrinking the engines has not freed enough memory.
    pub(super) fn check_shrunk(&mut self, engines: &[EngineState]) {
        if self.exceeds_allotment(engines) {
            let adapter_bytes_max = self.allotment.bytes.saturating_sub(self.engine_bytes(engines));
            self.actions.push_back(Action::EvictAdapters(adapter_bytes_max));
        }
    }

    /// The length up to which open-ended replies continue after a restart with the budgets of `next`. It is 0 unless
    /// the restart returns memory, because nothing waits for any other restart.
    pub(super) fn resumable_tokens(&self, next: &Survey, engines: &[EngineState]) -> usize {
        if next.allotment != self.allotment || self.around.leased_bytes <= self.allotment.bytes {
            0
        } else if engines.iter().any(|engine| engine.role == Role::Whole) {
            next.kv_tokens
        } else {
            next.budgets[0].granted.kv_tokens
        }
    }

    pub(super) fn retire(&mut self, engines: &[EngineState]) {
        let resumable_tokens = self.survey.as_ref().map_or(0, |survey| self.resumable_tokens(survey, engines));
        self.retire_resuming(resumable_tokens, engines);
    }

    /// Stops the engines once the running requests have ended. Requests that arrive meanwhile are limited to the
    /// smallest KV pool that the next engines can have, so that they can continue there.
    pub(super) fn retire_resuming(&mut self, resumable_tokens: usize, engines: &[EngineState]) {
        if engines.iter().any(|engine| engine.is_serving && engine.role != Role::NoLayers) {
            let Limits { kv_tokens, vram_bytes, .. } = self.budget(0).granted;
            let request = &self.setup.request;
            let may_shorten = vram_bytes.is_some() && request.kv_tokens_is_default;
            let least = if may_shorten { KV_TOKENS_MIN } else { request.limits.kv_tokens };
            let ceiling_tokens = least.min(kv_tokens).max(resumable_tokens);
            self.actions.push_back(Action::AwaitRequests { ceiling_tokens, resumable_tokens });
        }
        if self.survey.is_some() {
            self.actions.extend([Action::Withdraw, Action::StopEngines, Action::SetBudgets(Vec::new())]);
        }
        self.actions.push_back(Action::EvictAdapters(self.allotment.bytes));
    }

    /// Returns the part of the lease beyond the allotment. If that memory is still in use, retires the engines first.
    pub(super) fn settle_lease(&mut self, engines: &[EngineState]) {
        let total = self.used_bytes(engines);
        let budget = self.allotment.bytes;
        if !self.exceeds_allotment(engines) {
            self.actions.extend([Action::SettleLease(budget), Action::Obtain]);
        } else if self.survey.is_some() {
            self.do_first([Step::Retire, Step::SettleLease]);
        } else {
            self.fail(Fault::Passing, HostingError::Room { what: "the model".into(), total, budget }.to_string());
        }
    }
}
