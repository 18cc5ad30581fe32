//! Loads the multi-token prediction (MTP) layer into otherwise unused memory.
//!
//! The planner does not count the layer. It is unloaded before experts, adapters or other models need its memory. An
//! engine also drops it when its trunk or KV pool is replaced.

use coel_store::Precision;

use super::{Action, DeviceView, EngineState, Mtp};

impl DeviceView<'_> {
    /// Whether `bytes` more fit beside all assigned experts, plus one spare expert for a change of precision.
    fn has_spare(&self, bytes: u64) -> bool {
        let EngineState { sizes, ledger, trunk, cache_bytes, .. } = self.engine;
        let experts = self.peak_expert_bytes() + sizes.largest_expert_bytes(Precision::Exact);
        // Under CPU offload, the experts have all of the GPU's memory.
        self.limits.offload_bytes.is_none()
            && *cache_bytes == 0
            && ledger.total() - ledger.expert_bytes + experts + bytes <= sizes.memory_bytes(&self.allowed(), *trunk)
    }

    pub fn unload_mtp(&self) -> Option<Action> {
        (self.engine.mtp == Mtp::Loaded && !self.has_spare(0)).then_some(Action::UnloadMtp(self.index))
    }

    pub fn load_mtp(&self, downloads: bool) -> Option<Action> {
        let (machine, Mtp::Needs(bytes)) = (self.machine, self.engine.mtp) else { return None };
        // Under --memory, leave the free memory to a pending calibration.
        let is_reserved = !machine.setup.request.memory_is_default
            && machine.around.facts.state.record(self.model.id).details.awaits_calibration();
        let is_due = self.is_placed && machine.fault.is_none() && !machine.is_shedding() && !is_reserved;
        (is_due && self.has_spare(bytes)).then_some(Action::LoadMtp { index: self.index, bytes, downloads })
    }
}
