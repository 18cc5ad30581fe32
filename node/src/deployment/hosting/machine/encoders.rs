//! Reports how much memory the model can leave to the node's encoders, and leaves them their part.
//!
//! The model gives up the growth of its KV pool and its MTP layer, and then pages experts. Its precisions and its
//! reserved context never change for an encoder.

use coel_placement::internal::encoders::{Occupancy, unpaged_bytes};
use coel_store::Precision;

use super::{Action, DeviceView, EngineState, ExpertLoad, Machine, Version};
use crate::config::Limits;

impl Machine {
    /// The model's use of the memory that it shares with encoders, including what the running action will allocate.
    pub(crate) fn occupancy(&self, engines: &[EngineState]) -> Occupancy {
        let Some(model) = self.around.facts.model.as_ref().filter(|_| self.survey.is_some() && !engines.is_empty())
        else {
            let used = engines.iter().map(|engine| engine.ledger.total()).sum();
            let unsettled = Occupancy { used, budget: self.allotment.bytes, ..Occupancy::default() };
            return if self.has_dedicated_gpu() { Occupancy::default() } else { unsettled };
        };
        let inputs = (Version::of(&self.around.facts.state), self.roles.clone());
        let assigned = self.assigned.get(inputs, |_| self.assigned_by_device(model));
        let in_use = engines.iter().filter(|engine| engine.is_in_use());
        let devices = in_use.filter_map(|engine| DeviceView::new(self, model, engines, engine.index, &assigned));
        let sum = |all: [u64; 6], own: [u64; 6]| std::array::from_fn(|index| all[index].saturating_add(own[index]));
        let [used, unplanned, budget, grown, planned, least] =
            devices.map(|device| device.occupancy()).fold([0; 6], sum);
        Occupancy { used, unplanned, budget, grown, planned, least }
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
    /// The fields of the device's [`Occupancy`], in their order.
    fn occupancy(&self) -> [u64; 6] {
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
        let levels = [fixed(*pool) + experts + exchange, fixed(kept) + experts, fixed(kept) + unpaged];
        let [grown, planned, least] = levels.map(|bytes| bytes.min(budget));
        let on_gpu = granted.vram_bytes.filter(|_| machine.has_dedicated_gpu()).unwrap_or(0);
        [self.ledger_after_action() + adapters, adapters, budget, grown, planned, least]
            .map(|bytes| (bytes + (granted.memory_bytes - budget)).saturating_sub(on_gpu))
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
