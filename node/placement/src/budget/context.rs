//! The context length that plans aim for, and advice on raising it.

use coel_common::CHUNK_ROWS;
use coel_kernels::kv::KvPrecision;

use super::layers::longest_fit;
use super::{Limits, ModelSizes};
use crate::size::Size;

/// The context that coding agents need.
const AGENT_TOKENS: usize = 32_768;
/// The KV cache gets up to `1 / MEMORY_PARTS` of the memory before any is spent on higher weight precision. It gets
/// more if the minimum context (`floor`) requires that.
const MEMORY_PARTS: u64 = 4;
/// Context lengths derived from memory are multiples of this.
const ROUNDED_TO: usize = 256;

/// The KV pool of a device that must page, whose expert cache leaves no memory for the pool to grow into. It
/// takes up to a quarter of that cache, or up to half for the minimum context `floor`.
pub fn paging_kv_tokens(sizes: &ModelSizes, limits: &Limits, floor: usize) -> usize {
    let fixed_bytes = sizes.fixed_bytes_with(limits.kv_tokens, limits.kv, sizes.trunk_bounds(limits).lowest());
    let taken_bytes = fixed_bytes + sizes.paging_bytes_min(limits.experts.lowest());
    let (_, budget_bytes) = limits.fixed_budget();
    let spare_bytes = budget_bytes.saturating_sub(taken_bytes);
    kv_tokens_beside_cache(sizes, spare_bytes, limits.kv_tokens, limits.kv, floor)
}

/// [`paging_kv_tokens`], if a pool of `tokens_min` leaves `spare_bytes` for expert caches to grow into.
pub(crate) fn kv_tokens_beside_cache(
    sizes: &ModelSizes,
    spare_bytes: u64,
    tokens_min: usize,
    kv: KvPrecision,
    floor: usize,
) -> usize {
    let floor = if sizes.kv_bytes(floor, kv) <= spare_bytes / 2 { floor } else { 0 };
    let wanted = sizes.context_wanted(floor);
    let bytes_max = sizes.kv_bytes(tokens_min, kv) + spare_bytes / MEMORY_PARTS;
    let steps =
        longest_fit(0, wanted.div_ceil(ROUNDED_TO), |steps| sizes.kv_bytes(steps.end * ROUNDED_TO, kv) <= bytes_max);
    (steps * ROUNDED_TO).max(floor).min(wanted).max(tokens_min)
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
        let has_precisions = self.has_trunk_at(coel_store::Precision::Q4);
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
