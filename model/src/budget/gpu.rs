//! Computes a model's GPU memory budget.
//!
//! Pure arithmetic. [`serve::scratch`](crate::serve::scratch) measures a device.

const MIB: u64 = 1 << 20;
/// The default budget leaves headroom for the driver and the desktop. The headroom is the GPU's total memory divided by
/// this constant, up to [`HEADROOM_MAX`].
const HEADROOM_DIVISOR: u64 = 32;
const HEADROOM_MAX: u64 = 512 * MIB;

/// A default KV cache is not shortened below this many tokens to make space for experts.
pub(crate) const KV_TOKENS_USUAL: usize = 4096;
/// If the default KV cache does not fit, it is shortened to no fewer than this many tokens.
pub const KV_TOKENS_MIN: usize = 1024;

/// The memory of one GPU, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GpuMemory {
    pub free: u64,
    pub total: u64,
    /// Whether the memory is shared with the host, as on integrated GPUs and software devices.
    pub is_shared: bool,
    /// Memory that a model needs on this device but the engine's ledger does not count: scratch buffers, and the unused
    /// parts of pages and slabs.
    pub overhead: u64,
}

impl GpuMemory {
    /// A GPU that does not report its memory. It never lowers a budget.
    pub const UNKNOWN: Self = Self { free: u64::MAX, total: u64::MAX, is_shared: true, overhead: 0 };

    /// A GPU with memory of its own and no overhead.
    pub fn discrete(free: u64, total: u64) -> Self {
        Self { free, total, is_shared: false, overhead: 0 }
    }

    /// The GPU's budget, overhead included: `vram` if that much is free, and otherwise the free memory less some
    /// headroom.
    pub fn budget(&self, vram: Option<u64>) -> u64 {
        let headroom = (self.total / HEADROOM_DIVISOR).min(HEADROOM_MAX);
        vram.filter(|vram| *vram <= self.free).unwrap_or(self.free.saturating_sub(headroom))
    }
}

/// `tokens`, then the powers of two below it down to [`KV_TOKENS_MIN`].
pub fn shorter_contexts(tokens: usize) -> impl Iterator<Item = usize> {
    let below = |tokens: &usize| (*tokens > KV_TOKENS_MIN).then(|| 1 << (tokens - 1).ilog2());
    std::iter::successors(Some(tokens), below)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn a_budget_never_exceeds_what_is_free() {
        let card = GpuMemory::discrete(5 * GIB, 6 * GIB);
        let default = 5 * GIB - 192 * MIB;
        let budgets = [None, Some(GIB), Some(5 * GIB), Some(5 * GIB + 1)].map(|vram| card.budget(vram));
        assert_eq!(budgets, [default, GIB, 5 * GIB, default]);
        assert_eq!(GpuMemory::discrete(80 * GIB, 80 * GIB).budget(None), 80 * GIB - HEADROOM_MAX);
        assert_eq!(GpuMemory::discrete(MIB, 6 * GIB).budget(None), 0);
        assert_eq!(GpuMemory::UNKNOWN.budget(Some(1 << 50)), 1 << 50);
    }

    #[test]
    fn contexts_halve_down_to_the_minimum() {
        let contexts = |tokens| shorter_contexts(tokens).collect::<Vec<_>>();
        assert_eq!(contexts(5000), [5000, 4096, 2048, 1024]);
        assert_eq!(contexts(2048), [2048, 1024]);
        assert_eq!(contexts(512), [512]);
    }
}
