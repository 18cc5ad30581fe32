//! The resource limits that the user sets for a node.

use coel_kernels::kv::KvPrecision;
use coel_store::Bounds;

/// A node's memory and disk budgets for models, and the precisions that it accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Memory for models in bytes: of the machine, of a GPU, or of both together.
    pub memory_bytes: u64,
    /// The part of `memory_bytes` that is on a GPU, if `--vram` was given.
    pub vram_bytes: Option<u64>,
    /// The part of `memory_bytes` that is CPU offload memory, if both `--vram` and `--memory` were given.
    pub offload_bytes: Option<u64>,
    /// Bytes of weights in the data folder; `None` for no bound.
    pub disk_bytes: Option<u64>,
    /// KV cache in tokens.
    pub kv_tokens: usize,
    /// Precision of the KV cache.
    pub kv: KvPrecision,
    /// Accepted precisions of experts.
    pub experts: Bounds,
    /// Accepted precisions of the trunk.
    pub trunk: Bounds,
}

impl Limits {
    /// The budget in system memory, excluding VRAM.
    pub fn host_bytes(&self) -> u64 {
        self.offload_bytes.unwrap_or_else(|| self.memory_bytes.saturating_sub(self.vram_bytes.unwrap_or(0)))
    }

    /// The flag and size of the budget that must hold the trunk, KV cache and buffers.
    pub fn fixed_budget(&self) -> (&'static str, u64) {
        match self.vram_bytes {
            Some(vram) if self.offload_bytes.is_some() || vram == self.memory_bytes => ("--vram", vram),
            _ => ("--memory", self.memory_bytes),
        }
    }
}
