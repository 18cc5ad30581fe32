//! What a person lets a node take.

use coel_kernels::kv::KvPrecision;
use coel_store::Bounds;

/// What a node may take for models, and at which precisions it accepts weights.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Memory for models in bytes: of the machine, of a GPU, or of both together.
    pub memory_bytes: u64,
    /// Of these bytes, those on a GPU, where `--vram` was given.
    pub vram_bytes: Option<u64>,
    /// Of these bytes, those of the machine that hold what does not fit the GPU, where `--vram` and `--memory` were both given.
    pub offload_bytes: Option<u64>,
    /// Bytes of weights in the data folder; `None` for no bound.
    pub disk_bytes: Option<u64>,
    /// KV cache in tokens.
    pub kv_tokens: usize,
    /// How exactly it is stored.
    pub kv: KvPrecision,
    /// At which precisions experts are accepted.
    pub experts: Bounds,
    /// At which precisions the trunk is accepted.
    pub trunk: Bounds,
}

impl Limits {
    /// Memory of the machine itself in bytes, without a GPU's.
    pub fn host_bytes(&self) -> u64 {
        self.offload_bytes.unwrap_or_else(|| self.memory_bytes.saturating_sub(self.vram_bytes.unwrap_or(0)))
    }

    /// Where trunk, KV cache and buffers must fit: the flag, and its bytes.
    pub fn fixed_budget(&self) -> (&'static str, u64) {
        match self.vram_bytes {
            Some(vram) if self.offload_bytes.is_some() || vram == self.memory_bytes => ("--vram", vram),
            _ => ("--memory", self.memory_bytes),
        }
    }
}
