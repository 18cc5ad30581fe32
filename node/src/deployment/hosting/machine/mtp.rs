//! Loads the multi-token prediction (MTP) layer into otherwise unused memory.
//!
//! The planner does not count the layer, so it is unloaded whenever anything else needs the memory.
//! An engine also drops the layer when the trunk or the KV pool is replaced.

use coel_store::Precision;

use super::{Action, DeviceView, EngineState, Mtp};

impl DeviceView<'_> {
    /// Whether `bytes` more fit beside all assigned experts, plus one spare expert for a change of precision.
    fn has_spare(&self, bytes: u64) -> bool {
        let EngineState { sizes, ledger, trunk, cache_bytes, .. } = self.engine;
        let experts = self.peak_expert_bytes() + sizes.largest_expert_bytes(Precision::Exact);
        // With CPU offload there is no spare memory, because experts take all that remains on the GPU.
        self.limits.offload_bytes.is_none()
            && *cache_bytes == 0
            && ledger.total() - ledger.expert_bytes + experts + bytes
                <= sizes.memory_bytes(&self.beside_encoders(), *trunk)
    }

    pub fn unload_mtp(&self) -> Option<Action> {
        (self.engine.mtp == Mtp::Loaded && !self.has_spare(0)).then_some(Action::UnloadMtp(self.index))
    }

    pub fn load_mtp(&self, downloads: bool) -> Option<Action> {
        let Mtp::Needs(bytes) = self.engine.mtp else { return None };
        let is_due = self.is_placed && self.machine.fault.is_none() && !self.machine.is_shedding();
        if !is_due || !self.has_spare(bytes + self.calibration_bytes()) {
            return None;
        }
        Some(Action::LoadMtp { index: self.index, bytes, downloads })
    }
}
