//! Decides where a local model's weights go and how long its context is, from the options and the GPU's memory.

use super::LocalOptions;
use crate::budget::{
    fit::{DeviceTooSmall, Needs},
    gpu::{GpuMemory, KV_TOKENS_USUAL, shorter_contexts},
};

/// Limits the default KV cache to `1 / KV_SHARE_DIVISOR` of the GPU memory left after the trunk and buffers. The limit
/// does not apply with `--vram`, if all experts fit, or to contexts of up to [`KV_TOKENS_USUAL`].
const KV_SHARE_DIVISOR: u64 = 4;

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
    /// Everything on one device, within `--memory`. `context` is the model's context length.
    pub fn single(options: &LocalOptions, context: usize) -> Self {
        Self {
            kv_tokens: options.kv_tokens.unwrap_or(context),
            memories: Memories::One(options.memory),
            shared_bytes: 0,
        }
    }

    /// The plan for `gpu`. `needs` describes the model with a KV cache of the given size, without the GPU's overhead.
    pub fn on_gpu(
        options: &LocalOptions,
        context: usize,
        gpu: GpuMemory,
        needs: impl Fn(usize) -> Needs,
    ) -> Result<Self, DeviceTooSmall> {
        let single = Self::single(options, context);
        let budget = gpu.budget(options.vram);
        let with_overhead = |tokens| {
            let needs = needs(tokens);
            Needs { buffers: needs.buffers + gpu.overhead, ..needs }
        };
        // Without --vram, --memory bounds both memories together.
        let total = options.memory.filter(|_| options.vram.is_none());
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
                let is_modest = *tokens <= KV_TOKENS_USUAL || needs.kv <= (needs.kv + left) / KV_SHARE_DIVISOR;
                options.vram.is_some() || left >= needs.experts || is_modest
            })
        };
        // The longest acceptable context, or else the shortest.
        let default = || shorter_contexts(context).find(is_acceptable).or(shorter_contexts(context).last());
        let kv_tokens = options.kv_tokens.or_else(default).unwrap_or(context);
        let needs = with_overhead(kv_tokens);
        let device_experts = needs.fit_device(budget)?;
        let memories = match total.map(|total| total - usable) {
            None => Memories::Two { device_experts, host: options.memory },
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

    fn plan(free: u64, options: LocalOptions) -> Result<(usize, Memories), DeviceTooSmall> {
        // A total of 0 makes the default headroom 0.
        let gpu = GpuMemory { overhead: 1500, ..GpuMemory::discrete(free, 0) };
        MemoryPlan::on_gpu(&options, CONTEXT, gpu, needs).map(|plan| (plan.kv_tokens, plan.memories))
    }

    fn two(kv_tokens: usize, device_experts: u64, host: Option<u64>) -> Result<(usize, Memories), DeviceTooSmall> {
        Ok((kv_tokens, Memories::Two { device_experts, host }))
    }

    #[test]
    fn default_context_shrinks_to_fit_experts_then_trunk() {
        let with = |left| plan(FIXED + left, LocalOptions::default());
        assert_eq!(with(32_768 + EXPERTS), two(32_768, EXPERTS, None));
        assert_eq!(with(16_384 + EXPERTS), two(16_384, EXPERTS, None));
        assert_eq!(with(40_000), two(8192, 40_000 - 8192, None));
        assert_eq!(with(5000), two(4096, 5000 - 4096, None));
        assert_eq!(with(1024), two(1024, 0, None));
        let short = with(1023).unwrap_err();
        assert_eq!((short.least, short.kv, short.buffers), (FIXED + 1024, 1024, 2000));
    }

    #[test]
    fn unified_memory_is_not_budgeted_twice() {
        let shared = |free, is_shared| {
            let gpu = GpuMemory { overhead: 1500, is_shared, ..GpuMemory::discrete(free, 0) };
            MemoryPlan::on_gpu(&LocalOptions::default(), 1024, gpu, needs).unwrap().shared_bytes
        };
        assert_eq!([shared(50_000, false), shared(50_000, true)], [0, 50_000]);
        assert_eq!(shared(1 << 30, true), FIXED + 1024 + EXPERTS, "only the memory that the model uses counts");
    }

    #[test]
    fn an_explicit_context_is_never_shortened() {
        let with = |left| plan(FIXED + left, LocalOptions { kv_tokens: Some(9000), ..LocalOptions::default() });
        assert_eq!(with(9000), two(9000, 0, None));
        assert_eq!(with(8999).unwrap_err().least, FIXED + 9000);
    }

    #[test]
    fn vram_includes_the_overhead_and_is_lowered_to_what_is_free() {
        let options = LocalOptions { vram: Some(FIXED + 40_000), memory: Some(7), ..LocalOptions::default() };
        assert_eq!(plan(1 << 30, options.clone()), two(CONTEXT, 40_000 - 32_768, Some(7)));
        assert_eq!(plan(FIXED + 20_000, options), two(16_384, 20_000 - 16_384, Some(7)));
    }

    #[test]
    fn without_vram_the_memory_budget_covers_host_and_gpu() {
        let with = |free, memory| {
            plan(free, LocalOptions { memory: Some(memory), kv_tokens: Some(1000), ..LocalOptions::default() })
        };
        let one = |budget| Ok((1000, Memories::One(Some(budget))));
        assert_eq!(with(51_500, 50_100), one(50_100), "the GPU holds the whole budget");
        assert_eq!(with(FIXED + 1000 + EXPERTS, 1 << 30), one(1 << 30), "the GPU holds the whole model");
        assert_eq!(with(51_500, 80_000), two(1000, 51_500 - FIXED - 1000, Some(30_000)));
        assert_eq!(with(51_500, 50_200), one(50_100), "the rest is too small for offload");
    }
}
