//! Starts one engine for each device in its [role](super::roles), replaces them all when a role changes, and handles
//! their faults.
//!
//! The old engines stop before new ones start. Unless one has failed, the weights that stay are carried over. A GPU
//! that runs out of memory is retried with a smaller budget each time, so the retries terminate. Unless the user chose
//! the device, a GPU that fails is replaced by the next device, and one that is too small by the CPU.

use std::sync::Arc;

use coel_placement::budget::{Limits, ModelSizes};
use coel_placement::size::Size;
use coel_placement::{ModelFacts, trunk_fits};
use coel_store::{Precision, Stage};
use tracing::{info, warn};

use super::super::{HostingError, is_gpu};
use super::gpu_experts::GpuExperts;
use super::roles::Situation;
use super::{
    Action, DeviceStep, EngineStart, EngineState, Event, Fault, GpuFault, Machine, Rejection, Role, Step, Surroundings,
    Survey,
};

/// The fault that makes the node give up a GPU. Running out of memory is not one: the load is retried with less.
fn gpu_fault(event: &Event, lost_engine: Option<(GpuFault, String)>) -> Option<(GpuFault, String)> {
    match event {
        Event::Failed(Fault::DeviceFull, _) => None,
        Event::Failed(Fault::Device, why) => lost_engine.or_else(|| Some((GpuFault::Kernels, why.clone()))),
        _ => lost_engine,
    }
}

/// The actions that give up a GPU.
///
/// The prompt caches are cleared only if a kernel failure killed the engine, which may have left cached pages
/// unwritten. A lost GPU returns no values, and one that fails its check has served nothing. After non-finite values,
/// stopping the engines already clears the caches.
fn leave_gpu(rejection: Rejection, has_engine_died: bool) -> impl Iterator<Item = Action> {
    let clear = (has_engine_died && rejection.fault == GpuFault::Kernels).then_some(Action::ClearPromptCaches);
    [Some(Action::StopEngines), clear, Some(Action::Reject(rejection))].into_iter().flatten()
}

impl Machine {
    fn situation<'a>(&'a self, model: &'a ModelFacts, survey: &Survey) -> Situation<'a> {
        let Surroundings { facts, .. } = &self.around;
        let kept = self.kept_trunk(model);
        let offered_bytes = match &self.offered {
            Some(offered) if survey.is_offered => offered.memory_bytes,
            _ => survey.memory_bytes(model),
        };
        Situation {
            node: facts.node,
            model: model.id,
            spec: model.sizes.spec(),
            state: &facts.state,
            deployment: facts.state.deployment(model.id),
            split: self.split(),
            devices: survey.devices.len(),
            fits_whole: survey.whole.is_ok(),
            is_whole: self.roles.first() == Some(&Role::Whole),
            is_only_host: self.hosts().eq([facts.node]),
            has_kept_trunk: survey.whole.as_ref().is_ok_and(|trunk| kept >= Some(*trunk)),
            offered_bytes,
        }
    }

    fn wanted_roles(&self, model: &ModelFacts, survey: &Survey) -> Vec<Role> {
        self.situation(model, survey).roles(|index, stage: &Stage| {
            let role = Role::of(stage, model.sizes.spec());
            let is_running = self.roles.get(usize::from(index)) == Some(&role);
            is_running || self.fits(index, &model.sizes.of_range(role.layers(model.sizes.spec())), stage.trunk)
        })
    }

    /// Whether the trunk, KV cache and buffers of `sizes` fit the device's budget.
    fn fits(&self, index: u8, sizes: &ModelSizes, trunk: Precision) -> bool {
        let limits = self.budget(index).net();
        trunk_fits(sizes, &limits, limits.kv_tokens, trunk)
    }

    /// Whether the engines must restart: their layers differ from those in the log, one has died or cannot read its
    /// trunk, or a KV pool that cannot grow is smaller than its reserved context.
    pub(super) fn is_restart_due(&self) -> bool {
        let (Some(model), Some(survey)) = (&self.around.facts.model, &self.survey) else { return false };
        if self.roles.is_empty() {
            return false;
        }
        let is_pool_short = |(&index, &pool_tokens): (&u8, &usize)| {
            let stage = self.roles.get(usize::from(index)).filter(|role| matches!(role, Role::Stage(_)));
            stage.is_some_and(|role| pool_tokens < self.planned_kv_tokens(model, index, role))
        };
        self.around.lost_engine.is_some()
            || self.around.has_unreadable_trunk
            || self.fixed_pools.iter().any(is_pool_short)
            || self.wanted_roles(model, survey) != self.roles
    }

    /// Starts or restarts the engines. This precedes the offer, so that a device that fails to start is assigned no
    /// work, and the planner knows each device's speed.
    pub(super) fn start_engines(&mut self, model: &ModelFacts, engines: &[EngineState]) {
        self.goal.is_restart_due = false;
        let Some(survey) = self.survey.as_ref() else { return };
        // Give up only before the first offer: a node that is already serving may be needed for the Raft quorum that
        // reverts the split setting. Do not give up if only disk space is lacking, since it may be freed.
        let lacks_only_disk_space =
            || survey.space_bytes.is_some() && model.sizes.check_memory("", &self.budget(0).net()).is_ok();
        if let Err(why) = &survey.whole
            && !survey.is_offered
            && !lacks_only_disk_space()
            && self.situation(model, survey).cannot_serve(model.sizes.fits_a_layer(&self.budget(0).net()))
        {
            return self.give_up(why.to_string(), false);
        }
        if self.latest.is_restart_due {
            if let Some((_, fault)) = self.around.lost_engine.clone() {
                // A GPU's driver rarely recovers within a process.
                let is_final = is_gpu(survey.devices[0]) && engines.iter().all(|engine| engine.is_serving);
                self.fail(Fault::Passing, format!("the compute thread: {fault}"));
                let why = format!("the compute thread: {fault}; restart the node");
                if is_final {
                    self.actions.push_back(Action::GiveUp { why, is_device_fault: true });
                }
                self.actions.push_back(Action::StopEngines);
            } else {
                // Repeat this step once the old engines have stopped.
                self.do_first([Step::StartEngines]);
                self.actions.push_back(Action::CarryOver);
            }
        } else if self.roles.is_empty() {
            let roles = self.wanted_roles(model, survey);
            match roles[..] {
                [Role::Whole] => {}
                [Role::Whole, ..] => info!("the model is not split by layers, so only {} is used", survey.devices[0]),
                _ => survey.devices.iter().zip(&roles).for_each(|(device, layers)| info!(%device, %layers, "role")),
            }
            self.actions =
                (0..).zip(&roles).filter_map(|(index, role)| self.start(model, survey, index, role)).collect();
            self.roles = roles;
        }
    }

    /// The action that starts a device's engine. `None` if the budget does not even hold the engine's buffers, in which
    /// case the node can still take requests.
    fn start(&self, model: &ModelFacts, survey: &Survey, index: u8, role: &Role) -> Option<Action> {
        let layers = role.layers(model.sizes.spec());
        let limits = self.budget(index).net();
        let device = survey.devices[usize::from(index)];
        let role_sizes = model.sizes.of_range(layers.clone());
        let trunk = self.planned_trunk(model, index, role).unwrap_or(Precision::Exact);
        // The KV pool starts with all the memory that would be left if every expert of these layers were loaded. A
        // GPU's pool can be enlarged only now, and only if the GPU has a budget of its own.
        let is_bounded = !is_gpu(device) || (limits.vram_bytes.is_some() && limits.offload_bytes.is_none());
        // A stage's context may be meant to be lent. Its pool grows later if the experts leave the memory.
        let is_lent = matches!(role, Role::Stage(_)) && self.lends_kv(model, device);
        let reserved = if is_lent { limits.kv_tokens } else { self.planned_kv_tokens(model, index, role) };
        let kv_tokens = match role {
            Role::NoLayers => 0,
            _ if self.grows_kv() && is_bounded => {
                let aside_bytes = self.around.encoders.aside_bytes.div_ceil(self.setup.request.devices);
                let limits = Limits { memory_bytes: limits.memory_bytes.saturating_sub(aside_bytes), ..limits };
                let experts_bytes = role_sizes.experts_bytes(limits.experts.highest());
                role_sizes.grown_kv_tokens(&limits, trunk, experts_bytes).max(reserved)
            }
            _ => reserved,
        };
        // The first device also holds the node's experts of other layers.
        let sizes = Arc::new(if index == 0 { model.sizes.of_host(layers) } else { role_sizes });
        if *role == Role::NoLayers && !self.fits(index, &sizes, trunk) {
            return None;
        }
        let gpu_experts = GpuExperts::plan(&sizes, role, &limits, reserved, trunk, &self.setup.request);
        let gpu_expert_bytes = gpu_experts.map(|experts| experts.bytes);
        let slot_cut = gpu_experts.and_then(|experts| experts.slot_cut);
        if let Some(cut) = slot_cut {
            info!(requests = cut.sessions, freed = %Size(cut.freed_bytes), "fewer recurrent slots, for more experts on the GPU");
        }
        let role = role.clone();
        let start = EngineStart { index, device, role, sizes, trunk, limits, kv_tokens, gpu_expert_bytes, slot_cut };
        Some(Action::Start(Box::new(start)))
    }

    /// The GPU to leave, if its engine has died or `event` shows that it cannot run the model.
    pub(super) fn rejection(&self, event: &Event) -> Option<Rejection> {
        let device = self.survey.as_ref()?.devices[0];
        if !self.setup.request.falls_back_from(device) {
            return None;
        }
        let (fault, why) = gpu_fault(event, self.around.lost_engine.clone())?;
        Some(Rejection { device, model: self.around.facts.model.as_ref()?.id, fault, why })
    }

    pub(super) fn fall_back(&mut self, rejection: Rejection) {
        warn!(reason = rejection.why, "{} has failed; continuing on the next device", rejection.device);
        self.continue_with([]);
        self.actions.extend(leave_gpu(rejection, self.around.lost_engine.is_some()));
    }

    /// Decides how to continue after `action` has failed. The queued actions are discarded unless a case restores them.
    pub(super) fn failed(&mut self, action: &Action, fault: Fault, why: String, engines: &[EngineState]) {
        let remaining_actions = std::mem::take(&mut self.actions);
        let is_resurveying = matches!(action, Action::Probe(_)) && self.survey.is_some();
        if self.is_shrinking() || is_resurveying {
            info!(error = why, "cannot change the share in place; restarting the engines");
            return self.continue_with([Step::Retire]);
        }
        let engine = match action {
            Action::LoadTrunk(index, _) | Action::Load(index, ..) => engines.iter().find(|it| it.index == *index),
            _ => None,
        };
        match (action, engine, fault) {
            (Action::FetchTrunk(..) | Action::Load(..), ..) if self.is_raising && fault != Fault::DeviceFull => {
                warn!(error = why, "cannot load a higher rung yet; serving from the lower one");
                self.stall.get_or_insert(why);
                if matches!(action, Action::Load(..)) {
                    self.actions = remaining_actions;
                }
            }
            (Action::FetchTrunk(_, precision), ..) => {
                let precision = self.around.facts.state.record().details.rungs().name(*precision).to_owned();
                warn!(error = why, %precision, "the trunk cannot be fetched at this precision; keeping the present one");
            }
            (Action::Load(..) | Action::RestoreFiles(_), ..) if fault != Fault::Device => {
                match engine {
                    Some(engine) if fault == Fault::DeviceFull => self.lower_budget(engine),
                    _ => self.actions = remaining_actions,
                }
                self.fault.get_or_insert((fault, why));
            }
            (Action::LoadTrunk(index, wanted), Some(engine), _) if engine.is_serving => {
                let has_no_other_trunk = *wanted == engine.trunk;
                if has_no_other_trunk {
                    return self.fail(Fault::Lasting, why);
                }
                warn!(error = why, "reverting to the previous trunk");
                if engine.role == Role::Whole {
                    self.actions.extend(self.offer_trunk(engine.trunk));
                }
                self.actions.push_back(Action::LoadTrunk(*index, engine.trunk));
            }
            (Action::LoadTrunk(index, trunk), Some(engine), Fault::DeviceFull) => {
                let budget = self.budget(*index);
                let fixed = engine.sizes.fixed_bytes_with(engine.kv_tokens, budget.granted.kv, *trunk);
                self.retry_with_less(*index, fixed + engine.gpu_expert_bytes + budget.scratch_bytes, why);
            }
            (Action::Start(start), _, Fault::DeviceFull) => {
                let (_, fixed_bytes_max) = self.budget(start.index).granted.fixed_budget();
                self.retry_with_less(start.index, fixed_bytes_max, why);
            }
            (.., Fault::Device) => self.abandon_device(why),
            (Action::Start(_), ..) => {
                self.fail(fault, why);
                self.actions.push_back(Action::StopEngines);
            }
            (Action::LoadTrunk(..), ..) => self.fail(fault, why),
            _ => {
                // Skip the rest of this device's steps, but let the other devices go on. Still announce the stage,
                // since peers may serve its missing experts.
                self.steps.retain(|step| match step {
                    Step::Device(index, step) => *index != self.device || *step == DeviceStep::Announce,
                    step => *step == Step::Finish,
                });
                self.fault.get_or_insert((fault, why));
            }
        }
    }

    /// Handles a GPU that ran out of memory within its budget. Lowers the budget to the current usage minus one expert,
    /// so that the leader replans.
    fn lower_budget(&mut self, engine: &EngineState) {
        let Some((survey, model)) = self.survey.as_mut().zip(self.around.facts.model.clone()) else { return };
        let budget = &mut survey.budgets[usize::from(engine.index)];
        let spare = engine.sizes.largest_expert_bytes(Precision::Exact).min(engine.ledger.expert_bytes);
        // Only a device that runs all layers keeps a KV pool that has grown.
        let kv_tokens = if engine.role == Role::Whole { engine.kv_tokens } else { budget.granted.kv_tokens };
        let lowered = budget.lowered_to(engine.ledger.total() - spare, kv_tokens);
        if budget.granted.offload_bytes.is_none() && lowered != *budget {
            warn!(vram = %Size(lowered.granted.memory_bytes), "the GPU ran out of memory; lowering its budget");
            *budget = lowered;
            survey.is_offered = false;
            survey.kv_tokens = survey.kv_tokens.max(kv_tokens);
            self.gpu_bytes_max.insert(engine.index, lowered.granted.memory_bytes);
            self.actions.push_back(Action::SetBudgets(survey.budgets.clone()));
            self.offer(&model);
        }
    }

    /// Lowers the GPU's assumed capacity by a quarter for the next pass. That pass starts after a pause, in which the
    /// failed engine's thread frees its memory.
    fn retry_with_less(&mut self, index: u8, bytes: u64, why: String) {
        let Some(device) = self.survey.take().map(|survey| survey.devices[usize::from(index)]) else { return };
        warn!(error = why, "{device} ran out of memory while loading {}; trying again with less", Size(bytes));
        let most = self.gpu_bytes_max.entry(index).or_insert(bytes);
        *most = bytes.min(*most) / 4 * 3;
        self.continue_with([]);
        self.actions.extend([Action::StopEngines, Action::Pause(super::RETRY)]);
    }

    pub(super) fn abandon_device(&mut self, why: String) {
        if self.is_on_cpu || !self.setup.request.may_use_cpu() {
            return self.give_up(why, true);
        }
        warn!(reason = why, "computing on the CPU instead of the GPU");
        self.survey = None;
        self.is_on_cpu = true;
        self.continue_with([]);
        self.actions.push_back(Action::StopEngines);
    }

    /// Leaves the model to the peers, and tries again later.
    pub(super) fn give_up(&mut self, why: String, is_device_fault: bool) {
        let problem = HostingError::load("the model", &why).to_string();
        self.given_up = Some((problem.clone(), self.allotment.clone(), self.now));
        self.offered = None;
        self.fail(Fault::Lasting, problem);
        if self.allotment.share.is_none() {
            self.actions.push_back(Action::GiveUp { why, is_device_fault });
        }
        self.actions.extend([Action::StopEngines, Action::Withdraw]);
        if let Some(model) = self.around.facts.model.clone() {
            self.offer_nothing(&model);
        }
    }
}

#[cfg(test)]
mod tests {
    use coel_model::serve::device_name::Device;
    use coel_store::ModelId;

    use super::*;

    #[test]
    fn a_gpu_is_given_up_for_its_own_faults_only() {
        let outcomes = |event: Event| {
            [None, Some((GpuFault::Lost, String::new()))].map(|lost| gpu_fault(&event, lost).map(|(fault, _)| fault))
        };
        let failed = |fault| Event::Failed(fault, String::new());
        assert_eq!(outcomes(failed(Fault::Device)), [Some(GpuFault::Kernels), Some(GpuFault::Lost)]);
        assert_eq!(outcomes(failed(Fault::DeviceFull)), [None, None]);
        for event in [Event::Done, Event::Interrupted, failed(Fault::Passing), failed(Fault::Lasting)] {
            assert_eq!(outcomes(event), [None, Some(GpuFault::Lost)]);
        }
    }

    #[test]
    fn a_lost_gpu_or_a_failed_check_clears_no_prompt_cache() {
        let clears = |fault, has_engine_died| {
            let rejection = Rejection { device: Device::Cuda(0), model: ModelId([1; 32]), fault, why: String::new() };
            leave_gpu(rejection, has_engine_died).any(|action| matches!(action, Action::ClearPromptCaches))
        };
        assert!(clears(GpuFault::Kernels, true));
        assert!(!clears(GpuFault::Lost, true) && !clears(GpuFault::Kernels, false));
    }
}
