//! Determines the budget of each device (the *survey*) and offers it to the mesh, before any weights are fetched.
//!
//! Budgets and offers do not depend on the device's role. Otherwise each plan would change the inputs of the next.

use std::collections::BTreeMap;

use coel_model::budget::gpu::{GpuMemory, shorter_contexts};
use coel_model::serve::device_name::{Device, DeviceError};
use coel_placement::ModelFacts;
use coel_placement::budget::{AUTO_DISK_BYTES, DeviceOffer, Limits, Offer, StageOffer};
use coel_placement::size::Size;
use coel_store::{Precision, Rounded, Split};
use tracing::{info, warn};

use super::super::budget::{Budget, Portion, Request};
use super::super::is_gpu;
use super::{Action, Allotment, EngineState, Fault, Machine, Offering, RECHECK, Role, Step, Surroundings};

/// The node's selected devices, with their budgets and speeds.
#[derive(Debug, Clone)]
pub(super) struct Survey {
    /// The allotment that the budgets were computed for.
    pub allotment: Allotment,
    pub space_bytes: Option<u64>,
    /// The resolved devices, so never [`Device::Auto`].
    pub devices: Vec<Device>,
    pub budgets: Vec<Budget>,
    /// The precision at which the first device would hold the whole trunk, or why it cannot.
    pub whole: Result<Precision, TrunkShortage>,
    /// The KV pool that the first device would reserve beside that trunk, and the minimum context that it was computed
    /// for.
    pub kv_tokens: usize,
    pub context_floor: usize,
    /// The first benchmark of each device.
    pub speeds: BTreeMap<u8, DeviceOffer>,
    pub is_offered: bool,
}

/// Why a device cannot hold the whole trunk. Each `why` is an explanation from the model's sizes.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum TrunkShortage {
    #[error("this node offers no memory")]
    NoBudget,
    #[error(transparent)]
    Device(DeviceError),
    /// `flag` sets the budget.
    #[error("{why}{}. {} is missing", scratch_note(*.scratch_bytes, .flag), Rounded::Up(*.missing_bytes))]
    Memory { why: String, flag: &'static str, scratch_bytes: u64, missing_bytes: u64 },
    /// The disk budget or the free disk space is too small.
    #[error("{why}")]
    Disk { why: String },
    #[error("the model shares this node with other models, and its share is {}: {cause}", Size(*.share_bytes))]
    Shared { share_bytes: u64, cause: Box<TrunkShortage> },
}

fn scratch_note(scratch_bytes: u64, flag: &str) -> String {
    match scratch_bytes {
        0 => String::new(),
        bytes => format!(". Another {} of {flag} is set aside for scratch memory", Rounded::Up(bytes)),
    }
}

impl Machine {
    /// `--split` of this node, or else of the mesh.
    pub(super) fn split(&self) -> Split {
        self.setup.split.unwrap_or(self.around.facts.state.settings.split)
    }

    pub(super) fn name(&self) -> &str {
        self.around.facts.state.registered().map_or("", |registered| &registered.name)
    }

    /// The model's budget on a device.
    pub(super) fn budget(&self, index: u8) -> Budget {
        let index = usize::from(index);
        let (_, device_limits) = self.setup.devices[index];
        self.survey.as_ref().map_or(device_limits.into(), |survey| survey.budgets[index])
    }

    /// This node's advertised offer, including its disk and the blobs on it.
    pub(super) fn own_offer(&self) -> Option<&Offer> {
        self.around.facts.members.get(&self.around.facts.node)?.offer.as_deref()
    }

    /// The disk budget. `None` if the disk holds the whole model already, or if the node pages without `--disk`.
    fn disk_bytes(&self, model: &ModelFacts) -> Option<u64> {
        let offer = self.own_offer()?;
        if offer.has_all_of(model.id) || self.pages_automatically() { None } else { offer.disk_bytes }
    }

    /// Whether this node offers to page the model although it has no `--disk`.
    pub(super) fn pages_automatically(&self) -> bool {
        self.own_offer().is_some_and(|offer| offer.disk_bytes == Some(AUTO_DISK_BYTES))
    }

    /// Whether this node allows the model's experts to be paged.
    pub(super) fn may_page(&self) -> bool {
        self.setup.request.limits.disk_bytes.is_some() || self.pages_automatically()
    }

    pub(super) fn probe(&self) -> Action {
        Action::Probe(self.setup.devices.iter().map(|(it, _)| if self.is_on_cpu { Device::Cpu } else { *it }).collect())
    }

    pub(super) fn begin_survey(&mut self, model: &ModelFacts) {
        let is_retry_due = self
            .given_up
            .as_ref()
            .is_some_and(|(_, allotment, since)| *allotment != self.allotment || self.now >= *since + RECHECK);
        if is_retry_due {
            self.given_up = None;
            self.gpu_bytes_max.clear();
            self.is_on_cpu = false;
        }
        if let Some((why, ..)) = &self.given_up {
            self.fail(Fault::Lasting, why.clone());
        } else if self.allotment.share == Some(0) {
            self.continue_with([Step::Finish]);
            self.offer_nothing(model);
            self.actions.push_back(Action::TakeInventory);
        } else if self.survey.is_none() {
            if let Err(unmet) = model.sizes.check_precisions(&self.setup.request.limits) {
                warn!("ignoring {unmet}");
            }
            // Take the inventory first, because the disk budget does not limit a node that already has the whole model.
            self.actions.extend([Action::TakeInventory, self.probe()]);
        }
    }

    pub(super) fn probed(&mut self, devices: &[(Device, Option<GpuMemory>)], engines: &[EngineState]) {
        let Some(model) = self.around.facts.model.clone() else {
            return self.continue_with([Step::Retire, Step::Finish]);
        };
        let surveyed = self.survey(&model, devices, engines);
        if self.survey.is_some() {
            // Keep the running engines if they fit the new survey.
            let resumable_tokens = surveyed.as_ref().map_or(0, |next| self.resumable_tokens(next, engines));
            let keeps_engines = surveyed.is_ok_and(|survey| self.rebudget(survey, &model, engines).is_some());
            if !keeps_engines {
                self.retire_resuming(resumable_tokens, engines);
            }
            return;
        }
        match surveyed {
            Ok(survey) => {
                self.actions.push_back(Action::SetBudgets(survey.budgets.clone()));
                self.survey = Some(survey);
            }
            Err((Fault::Device, why)) => self.abandon_device(why),
            Err((_, why)) => self.give_up(why, false),
        }
    }

    /// The memory of a GPU, counting this model's own allocations as free.
    fn usable(&self, index: u8, mut gpu: GpuMemory, engines: &[EngineState]) -> GpuMemory {
        let own_bytes = match engines.iter().find(|engine| engine.index == index) {
            None => 0,
            Some(engine) => match self.budget(index) {
                // With offload, the engine has allocated its whole GPU budget up front.
                Budget { granted: Limits { vram_bytes: Some(vram), offload_bytes: Some(_), .. }, .. } => vram,
                budget => engine.peak_bytes + budget.scratch_bytes,
            },
        };
        gpu.free = gpu.free.saturating_add(own_bytes);
        if let Some(&most) = self.gpu_bytes_max.get(&index)
            && most < gpu.free
        {
            // `most` already excludes the headroom. Set the total to 0, so that it is not subtracted again.
            gpu.free = most;
            gpu.total = 0;
        }
        gpu
    }

    /// Computes the budget of every device. Only the first device may hold the whole trunk, so only it is tested for
    /// that.
    fn survey(
        &self,
        model: &ModelFacts,
        devices: &[(Device, Option<GpuMemory>)],
        engines: &[EngineState],
    ) -> Result<Survey, (Fault, String)> {
        let sizes = &model.sizes;
        let allotment = self.allotment.clone();
        let mut budgets = Vec::<Budget>::new();
        let mut whole = Err(TrunkShortage::NoBudget);
        let context_floor = self.around.facts.context_floor();
        let mut whole_kv_tokens = 0;
        // The memory of running engines is only estimated, so their budgets must not grow beyond the first measurement.
        let is_bounded = allotment.share.is_some() || !engines.is_empty();
        for ((index, &(device, gpu)), &(asked, limits)) in (0..).zip(devices).zip(&self.setup.devices) {
            let mut request = self.setup.request.on(asked).resolved(device);
            let gpu = gpu.map(|gpu| self.usable(index, gpu, engines));
            if let Some(first) = budgets.first() {
                // The offer has one minimum for the KV pools of all devices.
                request.limits.kv_tokens = first.granted.kv_tokens;
            }
            let portion = Portion { device: limits, share_bytes: allotment.bytes, node_bytes: self.node_bytes() };
            let portion = is_bounded.then_some(portion);
            let mut budget = request.budget_within(sizes, gpu, portion, context_floor);
            if index == 0 {
                if request.kv_tokens_is_default && !self.grows_kv() && request.devices == 1 {
                    budget = self.with_reserved_scratch(budget, |kv_tokens| {
                        let limits = Limits { kv_tokens, ..request.limits };
                        Request { limits, kv_tokens_is_default: false, ..request }.budget_within(sizes, gpu, portion, 0)
                    });
                }
                whole_kv_tokens = self.whole_kv_tokens(sizes, device, &budget);
                let shortage = gpu.and_then(|gpu| request.shortage(sizes, &budget, gpu));
                whole = match shortage.map(|missing| DeviceError::Missing { device, missing }) {
                    Some(error) if request.gives_up_gpu(sizes, self.split()) => {
                        return Err((Fault::Device, error.to_string()));
                    }
                    Some(error) => Err(TrunkShortage::Device(error)),
                    None => self.whole_trunk(model, &budget, whole_kv_tokens, engines),
                };
            }
            if whole.is_err() {
                // The whole trunk does not fit even with a shorter context. Restore the context, since a stage needs
                // less memory.
                let unshortened = Request { kv_tokens_is_default: false, ..request };
                budget = unshortened.budget_within(sizes, gpu, portion, context_floor);
            }
            let offload = sizes.check_offload(&budget.net(), whole.clone().unwrap_or(Precision::Q4));
            offload.map_err(|short| (Fault::Lasting, short.to_string()))?;
            log_gpu_budget(device, gpu, &request.limits, &budget, !is_bounded);
            budgets.push(budget);
        }
        if let Some(share_bytes) = allotment.share {
            whole = whole.map_err(|cause| TrunkShortage::Shared { share_bytes, cause: Box::new(cause) });
        }
        let devices = devices.iter().map(|(device, _)| *device).collect();
        let kv_tokens = if whole.is_ok() { whole_kv_tokens } else { budgets[0].granted.kv_tokens };
        let speeds = BTreeMap::new();
        Ok(Survey {
            allotment,
            space_bytes: self.around.space_bytes,
            devices,
            budgets,
            whole,
            kv_tokens,
            context_floor,
            speeds,
            is_offered: false,
        })
    }

    /// Raises `budget` to the longest context that fits together with its scratch memory. This matters for burn, whose
    /// scratch memory grows with the context. `with_context` builds the budget for a context length.
    fn with_reserved_scratch(&self, budget: Budget, with_context: impl Fn(usize) -> Budget) -> Budget {
        let reserved = |beside: &Budget| {
            let limits = Limits { kv_tokens: budget.granted.kv_tokens, ..beside.net() };
            self.around.facts.reserved_kv_tokens(&limits, Split::Auto, self.gone())
        };
        // Try the contexts from the longest that the present scratch memory allows, down to the present context.
        let contexts = shorter_contexts(reserved(&budget)).take_while(|tokens| *tokens > budget.granted.kv_tokens);
        contexts.map(with_context).find(|raised| reserved(raised) >= raised.granted.kv_tokens).unwrap_or(budget)
    }

    /// The precision of the whole trunk within `budget` and beside a pool of `kv_tokens`, or why it does not fit.
    fn whole_trunk(
        &self,
        model: &ModelFacts,
        budget: &Budget,
        kv_tokens: usize,
        engines: &[EngineState],
    ) -> Result<Precision, TrunkShortage> {
        let Surroundings { facts, .. } = &self.around;
        let sizes = &model.sizes;
        let limits = budget.net();
        let explain =
            |short| if self.split() == Split::Experts { sizes.explain(&short) } else { sizes.describe(&short) };
        let (flag, fixed_bytes_max) = limits.fixed_budget();
        let disk_bytes = self.disk_bytes(model);
        sizes.check_memory(self.name(), &limits).map_err(|short| TrunkShortage::Memory {
            why: explain(short),
            flag,
            scratch_bytes: budget.scratch_bytes,
            missing_bytes: budget.missing_bytes(sizes),
        })?;
        // Prefer the previous load's trunk precision, because the retained placement was planned for it. Choose again
        // if other models may have taken the trunk's disk space since then.
        let has_disk_space = disk_bytes.is_none() || disk_bytes == limits.disk_bytes || self.offered.is_some();
        let last = self.last_trunk.as_ref().filter(|(shares, trunk)| {
            *shares == self.allotment.shares
                && kv_tokens == limits.kv_tokens
                && sizes.fixed_bytes_with(limits.kv_tokens, limits.kv, *trunk) <= fixed_bytes_max
                && has_disk_space
        });
        let limits = Limits { disk_bytes: disk_bytes.or(limits.disk_bytes), kv_tokens, ..limits };
        let preferred = last
            .map(|(_, trunk)| *trunk)
            .or_else(|| facts.own_trunk(&limits, self.split(), self.gone()))
            .unwrap_or_else(|| sizes.trunk_precision(&limits, disk_bytes, self.hosts().count()));
        let obtainable = self.obtainable_trunk(&Role::Whole, self.gone()).unwrap_or(preferred);
        let storable = self.storable_trunk(model, &limits, 0);
        let trunk = preferred.min(obtainable).min(storable);
        if let Some(bytes) = disk_bytes {
            sizes.check_disk(self.name(), bytes, trunk).map_err(|short| TrunkShortage::Disk { why: explain(short) })?;
        }
        // A serving engine already has its weights, so free disk space no longer matters.
        let is_served = engines.iter().any(|engine| engine.is_serving && engine.role == Role::Whole);
        if !is_served && let Some(bytes) = self.around.space_bytes {
            sizes.check_space(bytes, &limits, trunk, self.split()).map_err(|why| TrunkShortage::Disk { why })?;
        }
        Ok(trunk)
    }

    /// Publishes the survey as this node's offer, unless it is already published.
    pub(super) fn offer(&mut self, model: &ModelFacts) {
        let Some(survey) = self.survey.as_mut().filter(|survey| !survey.is_offered) else { return };
        // A client was told to load nothing, so it lacks nothing.
        if let Err(shortage) = &survey.whole
            && self.setup.request.limits.memory_bytes > 0
        {
            let reason = shortage.to_string();
            warn!(reason, "this node cannot run all layers; it takes requests, and runs a stage if one fits");
        }
        survey.is_offered = true;
        let survey = survey.clone();
        self.actions.push_back(self.offering(model, &survey));
    }

    /// Offers no memory. The node still takes the model's requests, and sends them to its hosts.
    pub(super) fn offer_nothing(&mut self, model: &ModelFacts) {
        let nothing = Limits { memory_bytes: 0, vram_bytes: None, offload_bytes: None, ..self.setup.request.limits };
        let (devices, budgets) = self.setup.devices.iter().map(|(device, _)| (*device, Budget::from(nothing))).unzip();
        let allotment = self.allotment.clone();
        let whole = Err(TrunkShortage::NoBudget);
        let speeds = BTreeMap::new();
        let kv_tokens = nothing.kv_tokens;
        let survey = Survey {
            allotment,
            space_bytes: None,
            devices,
            budgets,
            whole,
            kv_tokens,
            context_floor: 0,
            speeds,
            is_offered: true,
        };
        let offer = self.offering(model, &survey);
        let is_published = matches!(&offer, Action::Offer(offering) if self.offered.as_ref() == Some(offering));
        if !is_published {
            self.actions.extend([Action::SetBudgets(vec![nothing.into()]), offer]);
        }
    }

    fn offering(&self, model: &ModelFacts, survey: &Survey) -> Action {
        let devices = (0..).zip(&survey.devices).zip(&survey.budgets).map(|((index, device), budget)| {
            let mut offer = survey.speeds.get(&index).cloned().unwrap_or_default();
            offer.name = device.to_string();
            offer.memory_bytes = model.sizes.memory_bytes(&budget.net(), Precision::Exact);
            let (_, fixed_bytes_max) = budget.net().fixed_budget();
            offer.fixed_bytes_max = fixed_bytes_max.min(offer.memory_bytes);
            offer
        });
        let mut stages = StageOffer {
            devices: devices.collect(),
            trunk: model.sizes.trunk_bounds(&self.setup.request.limits),
            ..StageOffer::default()
        };
        let granted = survey.budgets[0].granted;
        stages.kv_tokens_min = self.grows_kv().then_some(granted.kv_tokens as u32);
        stages.space_bytes = survey.space_bytes;
        Action::Offer(Box::new(Offering {
            load: survey.allotment.load,
            share: survey.allotment.share,
            granted: Limits { kv_tokens: survey.kv_tokens, ..granted },
            memory_bytes: survey.memory_bytes(model),
            trunk: survey.whole.clone().ok(),
            // The trunk cannot be swapped under a disk limit, which has no space for a second trunk, or on a GPU, whose
            // memory is partitioned once.
            is_trunk_fixed: is_gpu(survey.devices[0]) || self.disk_bytes(model).is_some(),
            stages,
        }))
    }
}

impl Survey {
    /// The limit on the first device's ledger.
    pub fn memory_bytes(&self, model: &ModelFacts) -> u64 {
        model.sizes.memory_bytes(&self.budgets[0].net(), self.whole.clone().unwrap_or(Precision::Exact))
    }
}

fn log_gpu_budget(device: Device, gpu: Option<GpuMemory>, asked: &Limits, budget: &Budget, has_whole_device: bool) {
    let Limits { vram_bytes: Some(vram), offload_bytes, kv_tokens, .. } = budget.granted else { return };
    let scratch = Size(budget.scratch_bytes);
    let offload = Size(offload_bytes.unwrap_or(0));
    info!(%device, vram = %Size(vram), %scratch, %offload, "GPU budget");
    if has_whole_device
        && let Some(asked_bytes) = asked.vram_bytes
        && gpu.is_some_and(|gpu| asked_bytes > gpu.free)
    {
        warn!("--vram {} is more than the GPU has free; using {}", Size(asked_bytes), Size(vram));
    }
    if kv_tokens < asked.kv_tokens {
        warn!("the KV cache is shortened from {} to {kv_tokens} tokens to fit the memory of {device}", asked.kv_tokens);
    }
}
