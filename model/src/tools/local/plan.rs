//! Decides where a local model's weights go and how long its context is, from the settings and the memory.

use super::LocalSettings;
use crate::budget::{
    fit::{DeviceTooSmall, Fit, Needs},
    gpu::{GpuMemory, KV_TOKENS_MIN, KV_TOKENS_USUAL, shorter_contexts},
};

/// Limits the default KV cache to `1 / KV_SHARE_DIVISOR` of the memory left after the trunk and buffers. The limit does
/// not apply with `--vram`, if all experts fit, or to contexts of up to [`Contexts::usual`].
const KV_SHARE_DIVISOR: u64 = 4;
/// The KV cache for a reply is a multiple of this.
const REPLY_STEP_TOKENS: usize = 256;

/// The lengths that a default KV cache may have, in tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Contexts {
    pub least: usize,
    /// The cache is not shortened below this to make space for experts.
    usual: usize,
    pub most: usize,
}

impl Contexts {
    /// For any use of a model with this `context` length.
    pub fn any(context: usize) -> Self {
        Self::of_reply(context, 0, None)
    }

    /// For one reply of up to `max_tokens` to a prompt.
    pub fn of_reply(context: usize, prompt_tokens: usize, max_tokens: Option<usize>) -> Self {
        let with_reply = |tokens: usize| {
            let total = prompt_tokens.saturating_add(tokens).clamp(1, context.max(1));
            total.next_multiple_of(REPLY_STEP_TOKENS).min(context)
        };
        let most = max_tokens.map_or(context, with_reply);
        let usual = with_reply(max_tokens.unwrap_or(KV_TOKENS_USUAL));
        Self { least: with_reply(KV_TOKENS_MIN).min(most), usual, most }
    }

    /// The lengths to try, longest first.
    fn lengths(self) -> Vec<usize> {
        let mut lengths = Vec::from_iter(shorter_contexts(self.most).filter(|tokens| *tokens > self.least));
        lengths.extend([self.usual, self.least]);
        lengths.sort_unstable_by(|a, b| b.cmp(a));
        lengths.dedup();
        lengths
    }

    /// Whether a cache of `tokens` and `kv_bytes` leaves enough to the experts, which get `expert_bytes`.
    fn is_modest(self, tokens: usize, kv_bytes: u64, expert_bytes: u64) -> bool {
        tokens <= self.usual || kv_bytes <= (kv_bytes + expert_bytes) / KV_SHARE_DIVISOR
    }
}

/// The limits of a KV cache in host memory, besides `--memory`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Host {
    /// The memory that the process may use.
    pub memory_bytes: u64,
    /// Whether the experts have files to be paged from.
    pub can_page: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MemoryPlan {
    pub kv_tokens: usize,
    pub memories: Memories,
    /// Host memory used by a GPU with unified memory. It reduces the default budget for offload.
    pub shared_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Memories {
    /// The device holds everything that is not on disk, within this budget for the whole process.
    One(Option<u64>),
    /// The GPU has `device_experts` bytes for experts. The others are offloaded to `host` bytes of host memory.
    Two { device_experts: u64, host: Option<u64> },
}

impl MemoryPlan {
    /// Everything on one device, within `--memory`. `needs` describes the model with a KV cache of the given size.
    pub fn single(settings: &LocalSettings, contexts: Contexts, host: Host, needs: impl Fn(usize) -> Needs) -> Self {
        let default = || {
            let mut lengths = contexts.lengths();
            lengths.retain(|tokens| needs(*tokens).kv <= host.memory_bytes);
            let Some(budget) = settings.memory else { return lengths.first().copied() };
            let resident = lengths.iter().copied().find(|tokens| needs(*tokens).fit(budget) == Ok(Fit::All));
            let pages_modestly = |tokens: &usize| {
                let needs = needs(*tokens);
                let fit = needs.fit(budget);
                matches!(fit, Ok(Fit::DiskOffload { experts, .. }) if contexts.is_modest(*tokens, needs.kv, experts))
            };
            if !host.can_page || resident >= Some(contexts.usual) {
                return resident;
            }
            lengths.into_iter().find(pages_modestly).or(resident)
        };
        let kv_tokens = settings.kv_tokens.or_else(default).unwrap_or(contexts.least);
        Self { kv_tokens, memories: Memories::One(settings.memory), shared_bytes: 0 }
    }

    /// The plan for `gpu`. `needs` does not include the GPU's overhead.
    pub fn on_gpu(
        settings: &LocalSettings,
        contexts: Contexts,
        host: Host,
        gpu: GpuMemory,
        needs: impl Fn(usize) -> Needs,
    ) -> Result<Self, DeviceTooSmall> {
        let single = Self::single(settings, contexts, host, &needs);
        let budget = gpu.budget(settings.vram);
        let with_overhead = |tokens| {
            let needs = needs(tokens);
            Needs { buffers: needs.buffers + gpu.overhead, ..needs }
        };
        // Without --vram, --memory bounds both memories together.
        let total = settings.memory.filter(|_| settings.vram.is_none());
        let usable = budget.saturating_sub(gpu.overhead);
        if let Some(total) = total {
            let whole = with_overhead(single.kv_tokens);
            let holds_all = whole.fit_device(budget).is_ok_and(|left| left >= whole.experts);
            if holds_all || total.saturating_sub(whole.process) <= usable {
                return Ok(single);
            }
        }

        let is_acceptable = |tokens: &usize| {
            let needs = with_overhead(*tokens);
            needs.fit_device(budget).is_ok_and(|left| {
                settings.vram.is_some() || left >= needs.experts || contexts.is_modest(*tokens, needs.kv, left)
            })
        };
        // The longest acceptable context, or else the shortest.
        let default = || contexts.lengths().into_iter().find(is_acceptable);
        let kv_tokens = settings.kv_tokens.or_else(default).unwrap_or(contexts.least);
        let needs = with_overhead(kv_tokens);
        let device_experts = needs.fit_device(budget)?;
        let memories = match total.map(|total| total - usable) {
            None => Memories::Two { device_experts, host: settings.memory },
            Some(host) if needs.fit_host(host, device_experts).is_ok() => {
                Memories::Two { device_experts, host: Some(host) }
            }
            // Too little host memory is left for offload, so experts go straight from disk to the GPU.
            Some(_) => Memories::One(Some(usable + needs.process)),
        };
        let unused = device_experts.saturating_sub(needs.experts);
        Ok(Self { kv_tokens, memories, shared_bytes: if gpu.is_shared { budget - unused } else { 0 } })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONTEXT: usize = 32_768;
    const EXPERTS: u64 = 100_000;
    const HOST: Host = Host { memory_bytes: u64::MAX, can_page: true };
    /// Trunk, buffers and overhead.
    const FIXED: u64 = 10_000 + 500 + 1500;

    /// A mock model in which a token of KV cache takes one byte.
    fn needs(tokens: usize) -> Needs {
        Needs {
            process: 100,
            trunk: 11_000,
            embedding: 1000,
            table: 1000,
            device_trunk: 10_000,
            kv: tokens as u64,
            buffers: 500,
            experts: EXPERTS,
            expert: 100,
            experts_least: 4,
        }
    }

    fn plan(free: u64, settings: LocalSettings) -> Result<(usize, Memories), DeviceTooSmall> {
        // A total of 0 makes the default headroom 0.
        let gpu = GpuMemory { overhead: 1500, ..GpuMemory::discrete(free, 0) };
        MemoryPlan::on_gpu(&settings, Contexts::any(CONTEXT), HOST, gpu, needs)
            .map(|plan| (plan.kv_tokens, plan.memories))
    }

    fn two(kv_tokens: usize, device_experts: u64, host: Option<u64>) -> Result<(usize, Memories), DeviceTooSmall> {
        Ok((kv_tokens, Memories::Two { device_experts, host }))
    }

    #[test]
    fn default_context_shrinks_to_fit_experts_then_trunk() {
        let with = |left| plan(FIXED + left, LocalSettings::default());
        assert_eq!(with(32_768 + EXPERTS), two(32_768, EXPERTS, None));
        assert_eq!(with(16_384 + EXPERTS), two(16_384, EXPERTS, None));
        assert_eq!(with(40_000), two(8192, 40_000 - 8192, None));
        assert_eq!(with(5000), two(4096, 5000 - 4096, None));
        assert_eq!(with(1024), two(1024, 0, None));
        let short = with(1023).unwrap_err();
        assert_eq!((short.least, short.kv, short.buffers), (FIXED + 1024, 1024, 2000));
    }

    /// The KV cache on a CPU whose budget has `left` bytes for it and the experts.
    fn on_cpu(left: Option<u64>, contexts: Contexts, host: Host) -> usize {
        let settings = LocalSettings { memory: left.map(|left| 100 + 11_000 + 500 + left), ..LocalSettings::default() };
        MemoryPlan::single(&settings, contexts, host, needs).kv_tokens
    }

    #[test]
    fn a_reply_gets_the_cache_that_it_needs() {
        let with = |left, prompt, max_tokens| on_cpu(left, Contexts::of_reply(CONTEXT, prompt, max_tokens), HOST);
        assert_eq!([None, Some(2000)].map(|left| with(left, 5, Some(4))), [256; 2]);
        assert_eq!(with(Some(EXPERTS + 8192), 100, Some(20_000)), 20_224, "experts are paged for it");
        assert_eq!(with(Some(20_000), 9000, None), 13_312, "the prompt and a usual reply");
        assert_eq!(with(Some(10_000), 9000, Some(usize::MAX)), 10_240);
        assert_eq!(with(None, 2 * CONTEXT, Some(4)), CONTEXT);
    }

    #[test]
    fn default_context_shrinks_to_fit_host_memory() {
        let with = |left, host| on_cpu(left, Contexts::any(CONTEXT), host);
        assert_eq!([32_768, 9000, 2048].map(|left| with(Some(EXPERTS + left), HOST)), [32_768, 8192, 16_384]);
        assert_eq!([40_000, 5000, 0].map(|left| with(Some(left), HOST)), [8192, 4096, 1024]);
        assert_eq!(with(Some(EXPERTS + 2048), Host { can_page: false, ..HOST }), 2048);
        assert_eq!([with(None, HOST), with(None, Host { memory_bytes: 20_000, ..HOST })], [CONTEXT, 16_384]);
    }

    #[test]
    fn unified_memory_is_not_budgeted_twice() {
        let shared = |free, is_shared| {
            let gpu = GpuMemory { overhead: 1500, is_shared, ..GpuMemory::discrete(free, 0) };
            MemoryPlan::on_gpu(&LocalSettings::default(), Contexts::any(1024), HOST, gpu, needs).unwrap().shared_bytes
        };
        assert_eq!([shared(50_000, false), shared(50_000, true)], [0, 50_000]);
        assert_eq!(shared(1 << 30, true), FIXED + 1024 + EXPERTS, "only the memory that the model uses counts");
    }

    #[test]
    fn an_explicit_context_is_never_shortened() {
        let with = |left| plan(FIXED + left, LocalSettings { kv_tokens: Some(9000), ..LocalSettings::default() });
        assert_eq!(with(9000), two(9000, 0, None));
        assert_eq!(with(8999).unwrap_err().least, FIXED + 9000);
    }

    #[test]
    fn vram_includes_the_overhead_and_is_lowered_to_what_is_free() {
        let settings = LocalSettings { vram: Some(FIXED + 40_000), memory: Some(7), ..LocalSettings::default() };
        assert_eq!(plan(1 << 30, settings.clone()), two(CONTEXT, 40_000 - 32_768, Some(7)));
        assert_eq!(plan(FIXED + 20_000, settings), two(16_384, 20_000 - 16_384, Some(7)));
    }

    #[test]
    fn without_vram_the_memory_budget_covers_host_and_gpu() {
        let with = |free, memory| {
            plan(free, LocalSettings { memory: Some(memory), kv_tokens: Some(1000), ..LocalSettings::default() })
        };
        let one = |budget| Ok((1000, Memories::One(Some(budget))));
        assert_eq!(with(51_500, 50_100), one(50_100), "the GPU holds the whole budget");
        assert_eq!(with(FIXED + 1000 + EXPERTS, 1 << 30), one(1 << 30), "the GPU holds the whole model");
        assert_eq!(with(51_500, 80_000), two(1000, 51_500 - FIXED - 1000, Some(30_000)));
        assert_eq!(with(51_500, 50_200), one(50_100), "the rest is too small for offload");
    }
}
