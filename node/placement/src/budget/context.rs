//! The context length that plans aim for, and advice on raising it.

use coel_common::CHUNK_ROWS;
use coel_kernels::kv::KvPrecision;
use coel_store::Precision;

use super::layers::longest_fit;
use super::{Limits, ModelSizes};
use crate::size::Size;

/// The context that coding agents need.
const AGENT_TOKENS: usize = 32_768;
/// The KV cache gets up to `1 / MEMORY_PARTS` of the memory before any is spent on higher weight precision. It gets
/// more if the minimum context (`floor`) requires that.
const MEMORY_PARTS: u64 = 4;
/// Where experts can be paged, a long conversation may take `1 / PAGING_PARTS` of their memory.
const PAGING_PARTS: u64 = 2;
/// Context lengths derived from memory are multiples of this.
const ROUNDED_TO: usize = 256;

/// The memory of one or more devices that may page experts, and their lowest precisions.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PagingMemory {
    pub memory_bytes: u64,
    /// The part of `memory_bytes` in which trunk, KV pool and buffers must fit.
    pub fixed_bytes_max: u64,
    /// The smallest KV pool.
    pub kv_tokens: usize,
    pub kv: KvPrecision,
    pub trunk: Precision,
    pub experts: Precision,
}

impl PagingMemory {
    fn of(sizes: &ModelSizes, limits: &Limits, trunk: Precision) -> Self {
        let (_, fixed_bytes_max) = limits.fixed_budget();
        Self {
            memory_bytes: sizes.memory_bytes(limits, Precision::Exact),
            fixed_bytes_max,
            kv_tokens: limits.kv_tokens,
            kv: limits.kv,
            trunk,
            experts: limits.experts.lowest(),
        }
    }

    /// The longest context up to `tokens_max` that takes at most `1 / parts` of the memory that experts can give up.
    fn kv_tokens_within(&self, sizes: &ModelSizes, parts: u64, tokens_max: usize) -> usize {
        let fixed_bytes = sizes.fixed_bytes_with(self.kv_tokens, self.kv, self.trunk);
        let spare_bytes = self.memory_bytes.saturating_sub(fixed_bytes + sizes.paging_bytes_min(self.experts));
        let growth_bytes = (spare_bytes / parts).min(self.fixed_bytes_max.saturating_sub(fixed_bytes));
        let bytes_max = sizes.kv_bytes(self.kv_tokens, self.kv) + growth_bytes;
        let fits = |tokens: usize| sizes.kv_bytes(tokens, self.kv) <= bytes_max;
        if fits(tokens_max) {
            return tokens_max.max(self.kv_tokens);
        }
        let steps = longest_fit(0, tokens_max / ROUNDED_TO, |steps| fits(steps.end * ROUNDED_TO));
        (steps * ROUNDED_TO).max(self.kv_tokens)
    }

    /// The context that the devices offer at the expense of their experts, with the minimum context `floor`.
    ///
    /// It adds no more to the smallest pool than the quality scale reserves before the first gain in precision, so it
    /// competes only with the lowest precision.
    pub fn context(&self, sizes: &ModelSizes, floor: usize) -> usize {
        if sizes.is_dense() {
            return self.kv_tokens;
        }
        let lowest_bytes = sizes.trunk_bytes(Precision::Q4) + sizes.experts_bytes(Precision::Q4);
        let by_scale = self.kv_tokens + sizes.context_beside(lowest_bytes, self.kv, 0);
        self.kv_tokens_within(sizes, PAGING_PARTS, by_scale.max(floor).min(sizes.context_wanted(floor)))
    }
}

/// The context that a device offers if it runs all layers and may page experts, with the minimum context `floor`.
pub fn paging_kv_tokens(sizes: &ModelSizes, limits: &Limits, floor: usize) -> usize {
    PagingMemory::of(sizes, limits, sizes.trunk_bounds(limits).lowest()).context(sizes, floor)
}

/// The longest context up to `tokens` that leaves a device with this `trunk` the smallest expert cache.
pub fn kv_tokens_beside_cache(sizes: &ModelSizes, limits: &Limits, trunk: Precision, tokens: usize) -> usize {
    PagingMemory::of(sizes, limits, trunk).kv_tokens_within(sizes, 1, tokens)
}

impl ModelSizes {
    /// The longest context that the model supports.
    pub(crate) fn context_limit(&self) -> usize {
        self.context_tokens
    }

    /// The context length to reserve when memory is ample.
    pub(crate) fn context_wanted(&self, floor: usize) -> usize {
        AGENT_TOKENS.max(floor).min(self.context_tokens)
    }

    /// The context length to reserve out of `memory_bytes` before any is spent on precision.
    pub(crate) fn context_in(&self, memory_bytes: u64, kv: KvPrecision, floor: usize) -> usize {
        let wanted = self.context_wanted(floor);
        let steps = longest_fit(0, wanted.div_ceil(ROUNDED_TO), |steps| {
            self.footprint.kv_bytes(kv, steps.end * ROUNDED_TO) <= memory_bytes / MEMORY_PARTS
        });
        (steps * ROUNDED_TO).max(floor).min(wanted)
    }

    /// [`Self::context_in`] for the memory size that exactly fits `weight_bytes` plus the resulting context.
    pub(crate) fn context_beside(&self, weight_bytes: u64, kv: KvPrecision, floor: usize) -> usize {
        let part = (weight_bytes + self.footprint.buffer_bytes(CHUNK_ROWS)) / (MEMORY_PARTS - 1);
        self.context_in(part.saturating_mul(MEMORY_PARTS), kv, floor)
    }

    /// Advice on raising a context of `tokens`; `None` at the model's limit. `is_set` means that a node's `--kv-tokens`
    /// caps the context.
    pub(crate) fn context_advice(&self, tokens: usize, kv: KvPrecision, floor: usize, is_set: bool) -> Option<String> {
        let goals = [floor, AGENT_TOKENS, tokens.saturating_mul(2)].map(|goal| goal.min(self.context_tokens));
        let goal = goals.into_iter().find(|goal| *goal > tokens)?;
        if is_set {
            return Some("For more, raise or remove `--kv-tokens`.".into());
        }
        let has_precisions = self.has_trunk_at(Precision::Q4);
        let mut remedies = Vec::new();
        if has_precisions && floor < goal {
            remedies.push(format!("give up some precision with `coel model context {goal}`"));
        }
        if kv != KvPrecision::Q8 {
            remedies.push("use `--kv q8`".to_owned());
        }
        remedies.push("raise `--memory`".to_owned());
        let remedies = remedies.join(", ");
        let more = Size(self.kv_bytes(goal, kv).saturating_sub(self.kv_bytes(tokens, kv)));
        Some(format!("{goal} tokens take {more} more: {remedies} or add a node."))
    }
}

/// The context length that takes priority over precision on a device with these limits.
pub fn context_target(sizes: &ModelSizes, limits: &Limits, floor: usize) -> usize {
    sizes.context_in(limits.fixed_budget().1, limits.kv, floor).max(limits.kv_tokens)
}
