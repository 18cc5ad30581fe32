//! A node's memory, summed over its devices and for each of them.

use coel_common::ledger::Ledger;
use coel_placement::budget::{Offer, StageOffer};
use serde::{Deserialize, Serialize};

use crate::deployment::hosting::Loaded;

/// A device of this node that runs layers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceStatus {
    /// Its position in the `--device` list.
    pub device: u8,
    /// Its kernel class.
    pub class: String,
    /// The layer range: start inclusive, end exclusive.
    pub layers: [usize; 2],
    /// Tokens that its KV pool holds.
    pub kv_tokens: usize,
    /// Its reserved memory.
    pub ledger: Ledger,
}

pub(super) fn devices(loaded: &Loaded) -> Vec<DeviceStatus> {
    let each = loaded.stages().into_iter().map(|(device, model)| DeviceStatus {
        device,
        class: model.engine.class().to_string(),
        layers: [model.engine.layers().start, model.engine.layers().end],
        kv_tokens: model.engine.kv_tokens(),
        ledger: model.engine.memory(),
    });
    each.collect()
}

/// Sums a member's memory budget over its devices. The first device, which `offer` describes, is always included. Each
/// other device is included if `counts` returns true for its index.
pub(crate) fn budget_bytes(offer: &Offer, devices: Option<&StageOffer>, counts: impl Fn(u8) -> bool) -> u64 {
    let others = (1..=u8::MAX).zip(devices.iter().flat_map(|offer| offer.devices.iter().skip(1)));
    let others = others.filter(|(device, _)| counts(*device));
    others.fold(offer.memory_bytes, |sum, (_, device)| sum.saturating_add(device.memory_bytes))
}

/// The sum of all engines' ledgers; `None` while there is no engine.
pub(crate) fn total_ledger(loaded: &Loaded) -> Option<Ledger> {
    sum_ledgers(loaded.engines().iter().map(|model| model.engine.memory()))
}

pub(super) fn sum_ledgers(ledgers: impl Iterator<Item = Ledger>) -> Option<Ledger> {
    ledgers.reduce(|sum, one| Ledger {
        trunk_bytes: sum.trunk_bytes + one.trunk_bytes,
        expert_bytes: sum.expert_bytes + one.expert_bytes,
        disk_cache_bytes_reserved: sum.disk_cache_bytes_reserved + one.disk_cache_bytes_reserved,
        disk_cache_bytes_promoted: sum.disk_cache_bytes_promoted + one.disk_cache_bytes_promoted,
        kv_bytes_reserved: sum.kv_bytes_reserved + one.kv_bytes_reserved,
        buffer_bytes: sum.buffer_bytes + one.buffer_bytes,
        cpu_offload_bytes: sum.cpu_offload_bytes + one.cpu_offload_bytes,
    })
}
