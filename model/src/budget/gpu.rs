//! Computes a model's GPU memory budget.
//!
//! Pure arithmetic. [`serve::scratch`](crate::serve::scratch) measures a device.

const MIB: u64 = 1 << 20;
/// The default budget leaves headroom for the driver and the desktop. The headroom is the GPU's total memory divided by
/// this constant, up to [`HEADROOM_MAX`].
const HEADROOM_DIVISOR: u64 = 32;
const HEADROOM_MAX: u64 = 512 * MIB;
/// The same two for a card that overcommits. No allocation fails there, so a budget that proves too large is never
/// lowered, and the model only becomes many times slower. The limit is llama.cpp's default margin.
const OVERCOMMIT_DIVISOR: u64 = 4;
const OVERCOMMIT_MAX: u64 = 1024 * MIB;

/// A default KV cache is not shortened below this many tokens to make space for experts.
pub(crate) const KV_TOKENS_USUAL: usize = 4096;
/// If the default KV cache does not fit, it is shortened to no fewer than this many tokens.
pub const KV_TOKENS_MIN: usize = 1024;

/// The memory of one GPU, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GpuMemory {
    pub free: u64,
    pub total: u64,
    /// Whether the memory is shared with the host, as on integrated GPUs and software devices.
    pub is_shared: bool,
    /// Memory that a model needs on this device but the engine's ledger does not count: scratch buffers, and the unused
    /// parts of pages and slabs.
    pub overhead: u64,
    /// Whether the system moves what does not fit to host memory, as Windows and WSL do.
    pub(crate) overcommits: bool,
}

impl GpuMemory {
    /// A GPU that does not report its memory. It never lowers a budget.
    pub const UNKNOWN: Self =
        Self { free: u64::MAX, total: u64::MAX, is_shared: true, overhead: 0, overcommits: false };

    /// A GPU with memory of its own and no overhead.
    pub fn discrete(free: u64, total: u64) -> Self {
        Self { free, total, is_shared: false, overhead: 0, overcommits: false }
    }

    /// The GPU's budget, overhead included: `vram` if that much is free, and otherwise the free memory less some
    /// headroom.
    pub fn budget(&self, vram: Option<u64>) -> u64 {
        vram.filter(|vram| *vram <= self.free).unwrap_or(self.free.saturating_sub(self.headroom()))
    }

    fn headroom(&self) -> u64 {
        if self.overcommits && !self.is_shared {
            (self.total / OVERCOMMIT_DIVISOR).min(OVERCOMMIT_MAX)
        } else {
            (self.total / HEADROOM_DIVISOR).min(HEADROOM_MAX)
        }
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
    fn a_card_that_overcommits_keeps_a_gibibyte_free() {
        let card = |total| GpuMemory { overcommits: true, ..GpuMemory::discrete(total, total) };
        assert_eq!([2, 8, 24].map(|gib| card(gib * GIB).budget(None)), [1536 * MIB, 7 * GIB, 23 * GIB]);
        assert_eq!(card(8 * GIB).budget(Some(8 * GIB)), 8 * GIB);
        assert_eq!(GpuMemory { is_shared: true, ..card(8 * GIB) }.budget(None), 8 * GIB - 256 * MIB);
    }

    #[test]
    fn contexts_halve_down_to_the_minimum() {
        let contexts = |tokens| shorter_contexts(tokens).collect::<Vec<_>>();
        assert_eq!(contexts(5000), [5000, 4096, 2048, 1024]);
        assert_eq!(contexts(2048), [2048, 1024]);
        assert_eq!(contexts(512), [512]);
    }
}
