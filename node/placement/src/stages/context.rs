//! The context that a layout promises because its devices may page experts.
//!
//! A CPU *lends* that context: its KV pool grows only while a conversation needs it, and displaces experts to disk
//! meanwhile. Any other device reserves it in full. The promise depends on budgets alone, so more memory never
//! shortens it.

use std::collections::BTreeSet;

use coel_store::{Precision, Stages};

use super::Device;
use super::capacity::{Level, Overflow, Planner};
use super::contenders::Contender;
use crate::budget::context::PagingMemory;

/// The eighths of the mesh's paging context beyond the smallest pool that are tried in turn. Layers do not divide evenly,
/// and every stage but the last also saves its output rows.
const EIGHTHS_TRIED: [usize; 6] = [8, 6, 4, 3, 2, 1];

fn paging_memory(device: &Device) -> Option<PagingMemory> {
    let Device { memory_bytes, fixed_bytes_max, kv_tokens, kv, .. } = *device;
    let trunk = device.trunk.lowest();
    let experts = device.accepts?.lowest();
    let memory = PagingMemory { memory_bytes, fixed_bytes_max, kv_tokens, kv, trunk, experts };
    (device.pages && device.grows_kv).then_some(memory)
}

/// The context that `stages` promise.
pub(super) fn reserved_tokens(stages: &Stages) -> usize {
    stages.values().map(|stage| stage.reserved_tokens as usize).max().unwrap_or(0)
}

impl Planner<'_> {
    /// Whether a device's KV pool can borrow from its experts.
    pub fn lends(&self, device: usize) -> bool {
        let device = &self.input.devices[device];
        device.pages && device.grows_kv && !device.is_gpu && !self.input.experts.is_empty()
    }

    /// The context that a device promises if it runs all layers; 0 if it may not page.
    pub fn paging_context(&self, device: usize) -> usize {
        let memory = paging_memory(&self.input.devices[device]);
        memory.map_or(0, |memory| memory.context(self.input.sizes, self.input.context_floor))
    }

    /// [`Self::paging_context`] for the memory of all devices together.
    pub fn mesh_paging_context(&self) -> usize {
        let input = self.input;
        let Some(first) = input.devices.iter().find_map(paging_memory) else { return 0 };
        // Every device has its own buffers and its own smallest cache, and `PagingMemory` counts those of one.
        let total = |bytes_of: fn(&Device) -> u64, each_bytes: u64| {
            let rests = input.devices.iter().map(|device| bytes_of(device).saturating_sub(each_bytes));
            rests.fold(each_bytes, u64::saturating_add)
        };
        let buffer_bytes = self.layers.buffer_bytes;
        let cache_bytes = input.sizes.paging_bytes_min(first.experts);
        let memory_bytes = total(|device| device.memory_bytes, buffer_bytes + cache_bytes);
        let fixed_bytes_max = total(|device| device.fixed_bytes_max, buffer_bytes);
        PagingMemory { memory_bytes, fixed_bytes_max, ..first }.context(input.sizes, input.context_floor)
    }

    /// The results of `search` for two promises: the longest that the devices can keep together, and the longest that
    /// the mesh has alone or has deployed, which may allow a faster layout.
    pub fn with_promises(&self, search: &dyn Fn(&Self) -> Vec<Contender>) -> Vec<Contender> {
        let together = self.mesh_paging_context();
        let paging = Level { overflow: Overflow::Disk, ..Level::new(Precision::Q4, 0.0) };
        let pagers = self.devices().filter(|&device| self.fit(device, self.all(), paging).is_some());
        let alone = pagers.map(|device| self.paging_context(device)).max().unwrap_or(0);
        let deployed = self.input.incumbents.iter().map(|stages| reserved_tokens(stages).min(together));
        let known: BTreeSet<usize> = deployed.chain([0, alone]).collect();
        let longest_known = known.last().copied().unwrap_or(0);
        let least = self.input.devices.iter().map(|device| device.kv_tokens).fold(together, usize::min);
        let longer = EIGHTHS_TRIED.map(|eighths| least + (together - least) * eighths / 8);
        let longer = longer.into_iter().filter(|tokens| *tokens > longest_known.max(least));
        let first_found = |promises: &mut dyn Iterator<Item = usize>| {
            let mut found = promises.map(|tokens| search(&self.promising(tokens)));
            found.find(|found| !found.is_empty()).unwrap_or_default()
        };
        let mut all = first_found(&mut known.into_iter().rev());
        all.extend(first_found(&mut { longer }));
        all
    }
}
