//! Memory accounting for an engine's weights, caches and buffers.
//!
//! Each byte is counted once, whether it is in GPU or host memory.

/// An engine's memory use, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Ledger {
    pub trunk_bytes: u64,
    /// Permanently resident experts, on a GPU or in host memory, each counted once.
    pub expert_bytes: u64,
    /// The cache for experts on disk; 0 if there are none.
    pub disk_cache_bytes_reserved: u64,
    /// GPU copies of experts on disk.
    pub disk_cache_bytes_promoted: u64,
    /// The KV pools of the engine's layers, in use or not. For an engine without the last layer, it includes the saved
    /// output rows.
    pub kv_bytes_reserved: u64,
    pub buffer_bytes: u64,
    /// The part of the total that is in host memory under CPU offload; 0 without CPU offload.
    pub cpu_offload_bytes: u64,
}

impl Ledger {
    /// Total across GPU and host memory.
    pub fn total(&self) -> u64 {
        self.trunk_bytes
            + self.expert_bytes
            + self.disk_cache_bytes_reserved
            + self.disk_cache_bytes_promoted
            + self.kv_bytes_reserved
            + self.buffer_bytes
    }
}
