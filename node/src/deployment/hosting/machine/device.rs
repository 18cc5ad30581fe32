//! The per-engine steps of a hosting pass: their order, and the memory that each engine may use.

use std::cell::OnceCell;
use std::cmp::Ordering;

use coel_placement::ModelFacts;
use coel_placement::budget::Limits;

use super::super::{HeldExperts, is_gpu, steps};
use super::{Action, EngineState, Machine, Role};

/// One decision about one engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DeviceStep {
    FirstTrunk,
    DropUnassigned,
    FitKvPool,
    FlushPrefixCache,
    /// Pages the next batch of experts that exceed the budget or the limit. The value is the number of excess experts
    /// before the previous batch, or `usize::MAX` for the first batch.
    PageExcess(usize),
    GrowCache,
    /// Offers the trunk precision that suits the mesh, but only if it differs from the current offer in this direction:
    /// `Greater` for an upgrade, and `Less` for a downgrade.
    ReconsiderTrunk(Ordering),
    SwapTrunk,
    BeginPaging,
    LoadExperts,
    EndPaging,
    Announce,
    RaiseTrunk,
    RaiseExperts,
    UnloadMtp,
    /// Runs before the experts are loaded, so that the MTP layer is ready for the first prompt.
    LoadMtpFromDisk,
    FetchMtp,
}

use DeviceStep as S;

impl DeviceStep {
    /// The phases of a pass. All devices free memory before any download starts. A larger trunk, a larger KV pool and
    /// higher rungs are optional, so they come last.
    pub const PASS: [&[Self]; 7] = [
        &[S::FirstTrunk],
        &[S::UnloadMtp, S::DropUnassigned, S::FitKvPool, S::FlushPrefixCache, S::PageExcess(usize::MAX)],
        &[
            S::ReconsiderTrunk(Ordering::Less),
            S::FitKvPool,
            S::SwapTrunk,
            S::LoadMtpFromDisk,
            S::BeginPaging,
            S::FitKvPool,
            S::LoadExperts,
            S::EndPaging,
        ],
        &[S::ReconsiderTrunk(Ordering::Greater), S::FitKvPool, S::SwapTrunk, S::Announce],
        &[S::RaiseTrunk],
        &[S::RaiseExperts],
        &[S::FetchMtp],
    ];
    /// The steps that free memory for another model.
    pub const SHRINK: &[Self] =
        &[S::UnloadMtp, S::DropUnassigned, S::FitKvPool, S::SwapTrunk, S::PageExcess(usize::MAX), S::GrowCache];
}

impl EngineState {
    pub(super) fn bytes_of(&self, experts: &HeldExperts) -> u64 {
        experts.iter().map(|(expert, precision)| self.sizes.expert_bytes(*expert, *precision)).sum()
    }

    /// Whether the device holds weights. The first device always does, even if it runs no layers.
    pub(super) fn is_in_use(&self) -> bool {
        self.index == 0 || self.role != Role::NoLayers
    }
}

/// An engine together with its assignment in the log.
pub(super) struct DeviceView<'a> {
    pub machine: &'a Machine,
    pub model: &'a ModelFacts,
    pub engines: &'a [EngineState],
    pub engine: &'a EngineState,
    pub index: u8,
    pub is_gpu: bool,
    /// The limits on the engine's memory ledger, ignoring memory pressure. The KV pool includes what it has borrowed.
    pub limits: Limits,
    /// The memory for experts that the planner counts on.
    pub planned_expert_room: u64,
    pub is_placed: bool,
    pub assigned: &'a HeldExperts,
    peak_expert_bytes: OnceCell<u64>,
}

impl Machine {
    /// The assigned experts of each device. An expert belongs to the device that runs its layer, or else to the first.
    pub(super) fn assigned_by_device(&self, model: &ModelFacts) -> Vec<HeldExperts> {
        let facts = &self.around.facts;
        let mut devices = vec![Vec::new(); self.setup.devices.len()];
        let replicas = facts.state.placement_of(model.id).into_iter().flat_map(|placed| placed.of(facts.node));
        for (expert, replica) in replicas {
            let runs = |role: &Role| matches!(role, Role::Stage(layers) if layers.contains(&expert.layer.into()));
            devices[self.roles.iter().position(runs).unwrap_or(0)].push((expert, replica.precision));
        }
        devices.into_iter().map(HeldExperts::from_iter).collect()
    }
}

impl<'a> DeviceView<'a> {
    pub fn new(
        machine: &'a Machine,
        model: &'a ModelFacts,
        engines: &'a [EngineState],
        index: u8,
        assigned: &'a [HeldExperts],
    ) -> Option<Self> {
        let engine = engines.iter().find(|engine| engine.index == index)?;
        let facts = &machine.around.facts;
        let is_placed = facts.state.placement_of(model.id).is_some();
        // Experts loaded in local mode stay until the leader has placed the model.
        let assigned = if is_placed { &assigned[usize::from(index)] } else { &engine.held };
        let is_gpu = is_gpu(machine.survey.as_ref()?.devices[usize::from(index)]);
        let mut limits = machine.budget(index).net();
        if is_gpu {
            // This KV pool cannot grow back once shrunk, so experts must not use the memory reserved for it.
            limits.kv_tokens = machine.planned_kv_tokens(model, index, &engine.role);
        }
        let mut device = Self {
            machine,
            model,
            engines,
            engine,
            index,
            is_gpu,
            limits,
            is_placed,
            assigned,
            planned_expert_room: engine.sizes.expert_room(&limits, engine.trunk),
            peak_expert_bytes: OnceCell::new(),
        };
        device.limits.kv_tokens = device.borrowed_kv_tokens().unwrap_or(limits.kv_tokens);
        Some(device)
    }

    /// The actions of `step`, and a step to take right after them.
    pub fn decide(&self, step: DeviceStep) -> (Vec<Action>, Option<DeviceStep>) {
        let actions = match step {
            S::FirstTrunk => self.first_trunk(),
            // The other steps apply only to an engine that has its first trunk and holds weights.
            _ if !self.engine.is_serving || !self.engine.is_in_use() => Vec::new(),
            S::DropUnassigned => {
                let going = steps::to_drop(self.assigned, &self.engine.held);
                Vec::from_iter((!going.is_empty()).then_some(Action::Drop(self.index, going)))
            }
            S::FitKvPool => self.fit_kv_pool(),
            S::FlushPrefixCache => {
                Vec::from_iter(self.flushes_prefix_cache().then_some(Action::FlushPrefixCache(self.index)))
            }
            S::PageExcess(before) => return self.page_excess(before),
            S::GrowCache => Vec::from_iter((self.engine.cache_bytes > 0).then(|| self.grow_cache())),
            S::ReconsiderTrunk(direction) => self.reconsider_trunk(direction).unwrap_or_default(),
            S::SwapTrunk => self.swap_trunk(),
            S::BeginPaging => self.begin_paging(),
            S::LoadExperts => self.load_experts(),
            S::EndPaging => self.end_paging(),
            S::Announce => vec![Action::Announce(self.index)],
            S::RaiseTrunk => self.raise_trunk(),
            S::RaiseExperts => self.raise_experts(),
            S::UnloadMtp => Vec::from_iter(self.unload_mtp()),
            S::LoadMtpFromDisk | S::FetchMtp => Vec::from_iter(self.load_mtp(step == S::FetchMtp)),
        };
        (actions, None)
    }

    /// The device's part of `bytes`, in proportion to its budget.
    pub fn part_of(&self, bytes: u64) -> u64 {
        let in_use = self.engines.iter().filter(|engine| engine.is_in_use());
        let all: u128 = in_use.map(|engine| u128::from(self.machine.budget(engine.index).net().memory_bytes)).sum();
        (u128::from(bytes) * u128::from(self.limits.memory_bytes)).div_ceil(all.max(1)) as u64
    }

    /// `limits` minus the device's part of the memory reserved for adapters.
    pub fn beside_adapters(&self, limits: Limits) -> Limits {
        self.without(limits, self.machine.limit().adapter_bytes)
    }

    /// `limits` minus the device's part of `bytes`.
    pub fn without(&self, limits: Limits, bytes: u64) -> Limits {
        // `ModelSizes::memory_bytes` subtracts the overhead of offloading, and the result must still cover that.
        let usable_bytes = self.engine.sizes.memory_bytes(&limits, self.engine.trunk);
        Limits { memory_bytes: limits.memory_bytes - self.part_of(bytes).min(usable_bytes), ..limits }
    }

    /// The device's limits, reduced by memory pressure from other programs and by the memory reserved for adapters.
    pub fn allowed(&self) -> Limits {
        let EngineState { sizes, trunk, held, .. } = self.engine;
        let limit = self.machine.limit();
        let withheld = match limit.memory_bytes {
            Some(allowed) => sizes.memory_bytes(&self.limits, *trunk).saturating_sub(self.part_of(allowed)),
            // The size of the shortage is not known yet, so only three quarters of the held experts' bytes stay.
            None if limit.critical => self.expert_room().saturating_sub(self.engine.bytes_of(held) / 4 * 3),
            None => 0,
        };
        self.beside_adapters(Limits { memory_bytes: self.limits.memory_bytes - withheld, ..self.limits })
    }

    /// The memory for experts, without memory pressure.
    pub fn expert_room(&self) -> u64 {
        self.engine.sizes.expert_room(&self.limits, self.engine.trunk)
    }

    /// The extra memory for changing the precision of one expert, during which it is loaded at both precisions.
    pub fn exchanged_bytes(&self) -> u64 {
        let EngineState { sizes, held, .. } = self.engine;
        let exchanged = self.assigned.iter().filter_map(|(expert, to)| {
            let from = held.get(expert)?;
            (from != to).then(|| sizes.expert_bytes(*expert, *from.min(to)))
        });
        exchanged.max().unwrap_or(0)
    }

    /// The peak expert memory during the transition from the held experts to the assigned ones, after unassigned ones
    /// are dropped.
    pub fn peak_expert_bytes(&self) -> u64 {
        let EngineState { sizes, held, .. } = self.engine;
        let held_sizes =
            self.assigned.keys().filter_map(|expert| Some(sizes.expert_bytes(*expert, *held.get(expert)?)));
        *self.peak_expert_bytes.get_or_init(|| held_sizes.sum::<u64>().max(self.engine.bytes_of(self.assigned)))
    }
}
