//! Reports how much memory the model can leave to the node's encoders, and leaves them their part.
//!
//! The model gives up the growth of its KV pool and its MTP layer, and then pages experts. Its precisions and its
//! reserved context never change for an encoder.

use coel_placement::budget::Limits;
use coel_placement::encoders::memory::{Occupancy, unpaged_bytes};
use coel_store::Precision;

use super::{Action, DeviceView, EngineState, ExpertLoad, Machine, Version};

impl Machine {
    /// The model's use of the memory that it shares with encoders, including what the running action will allocate.
    pub(crate) fn occupancy(&self, engines: &[EngineState]) -> Occupancy {
        let Some(model) = self.around.facts.model.as_ref().filter(|_| self.survey.is_some() && !engines.is_empty())
        else {
            let used = engines.iter().map(|engine| engine.ledger.total()).sum();
            let unsettled = Occupancy { used, budget: self.allotment.bytes, ..Occupancy::default() };
            return if self.has_dedicated_gpu() { Occupancy::default() } else { unsettled };
        };
        let inputs = (Version::of(&self.around.facts.state.whole), self.roles.clone());
        let assigned = self.assigned.get(inputs, |_| self.assigned_by_device(model));
        let in_use = engines.iter().filter(|engine| engine.is_in_use());
        let devices = in_use.filter_map(|engine| DeviceView::new(self, model, engines, engine.index, &assigned));
        let mut total = Occupancy::default();
        for own in devices.map(|device| device.occupancy()) {
            total.used = total.used.saturating_add(own.used);
            total.unplanned = total.unplanned.saturating_add(own.unplanned);
            total.budget = total.budget.saturating_add(own.budget);
            total.grown = total.grown.saturating_add(own.grown);
            total.planned = total.planned.saturating_add(own.planned);
            total.least = total.least.saturating_add(own.least);
        }
        total
    }

    /// Whether the GPUs' memory is not part of `--memory`, and so of no use to an encoder.
    fn has_dedicated_gpu(&self) -> bool {
        let request = &self.setup.request;
        let (_, device) = &self.setup.devices[0];
        request.limits.vram_bytes.is_some()
            || device.offload_bytes == Some(request.limits.memory_bytes / request.devices)
    }
}

impl DeviceView<'_> {
    /// The device's part of the model's [`Occupancy`].
    fn occupancy(&self) -> Occupancy {
        let machine = self.machine;
        let EngineState { sizes, trunk, role, kv_tokens: pool, .. } = self.engine;
        let granted = machine.budget(self.index).granted;
        let budget = sizes.memory_bytes(&self.limits, *trunk);
        let adapters = self.part_of(machine.around.adapter_bytes);
        let fixed = |tokens| sizes.fixed_bytes_with(tokens, self.limits.kv, *trunk) + adapters;
        let reserved = machine.planned_kv_tokens(self.model, self.index, role);
        let kept = if machine.grows_kv() { reserved.min(*pool) } else { *pool };
        let experts = self.peak_expert_bytes().min(budget.saturating_sub(fixed(kept)));
        // A pool grows only while it leaves room to exchange an expert.
        let exchange = if *pool > kept { sizes.largest_expert_bytes(Precision::Exact) } else { 0 };
        let unpaged = unpaged_bytes(experts, self.paging_bytes_min());
        let on_gpu = granted.vram_bytes.filter(|_| machine.has_dedicated_gpu()).unwrap_or(0);
        // Adds the granted memory that the ledger cannot use, and leaves out that of a dedicated GPU.
        let shared = |bytes: u64| (bytes + (granted.memory_bytes - budget)).saturating_sub(on_gpu);
        Occupancy {
            used: shared(self.ledger_after_action() + adapters),
            unplanned: shared(adapters),
            budget: shared(budget),
            grown: shared(budget.min(fixed(*pool) + experts + exchange)),
            planned: shared(budget.min(fixed(kept) + experts)),
            least: shared(budget.min(fixed(kept) + unpaged)),
        }
    }

    /// The larger of the ledger's totals before and after the running action. A guard cannot replace this forecast:
    /// encoders must free the memory before the action begins to allocate it.
    fn ledger_after_action(&self) -> u64 {
        let EngineState { index, sizes, ledger, held, paged, kv_tokens, cache_bytes, .. } = self.engine;
        let total = ledger.total();
        let kv = self.limits.kv;
        let uncached = total - ledger.disk_cache_bytes_reserved;
        total.max(match &self.machine.running {
            Some(Action::LoadTrunk(on, trunk)) if on == index => {
                sizes.fixed_bytes_with(*kv_tokens, kv, *trunk) + ledger.expert_bytes + cache_bytes
            }
            Some(Action::SetKvPool(on, Some(tokens))) if on == index => {
                total - ledger.kv_bytes_reserved + sizes.kv_bytes(*tokens, kv)
            }
            Some(Action::LoadMtp { index: on, bytes, .. }) if on == index => total + bytes,
            Some(Action::SetCache(on, bytes)) if on == index => uncached + bytes,
            Some(Action::BeginPaging(on, _, budget)) if on == index => uncached + budget.cache_bytes(ledger, 0),
            Some(Action::Load(on, loads, budget)) if on == index => {
                let growth = |&ExpertLoad { expert, precision, .. }: &ExpertLoad| {
                    let resident = held.get(&expert).filter(|_| !paged.contains(&expert));
                    let freed = resident.map_or(0, |now| sizes.expert_bytes(expert, *now));
                    sizes.expert_bytes(expert, precision).saturating_sub(freed)
                };
                let more: u64 = loads.iter().filter(|load| !load.is_paged).map(growth).sum();
                let pages = *cache_bytes > 0 || loads.iter().any(|load| load.is_paged);
                uncached + more + if pages { budget.cache_bytes(ledger, more) } else { 0 }
            }
            _ => 0,
        })
    }

    /// The [allowed](Self::allowed) limits without the encoders' memory. They count the whole KV pool, because its
    /// prefix cache is not flushed for an encoder.
    pub fn beside_encoders(&self) -> Limits {
        match self.machine.limit().encoder_bytes {
            0 => self.allowed(),
            bytes => Limits { kv_tokens: self.engine.kv_tokens, ..self.without(self.allowed(), bytes) },
        }
    }
}
