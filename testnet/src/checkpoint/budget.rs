//! Memory budgets of testnet nodes.
//!
//! Every node runs the trunk, so a budget covers the trunk, KV cache and buffers in full, plus a percentage of the
//! expert bytes. Below 100 %, no node can hold every expert. The sizes come from `coel_placement::budget`.

use std::path::Path;

use anyhow::{Context, Result};
use coel_model::serve::scratch::executor_bytes;
use coel_model::serve::setup::ExecutorKind;
use coel_placement::budget::ModelSizes;
use coel_store::Precision;
use coel_weights::folder::ModelFolder;

/// KV cache of a testnet node, in tokens: one full context of the bundled model.
const KV_TOKENS: usize = 2048;

/// A model's memory needs on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Budget {
    /// Trunk, KV cache and buffers, in bytes.
    pub fixed_bytes: u64,
    /// KV cache capacity included in `fixed_bytes`, in tokens.
    pub kv_tokens: usize,
    /// The largest expert, in bytes.
    pub expert_bytes: u64,
    /// Number of experts in the model.
    pub experts: usize,
    /// (row, expert) pairs per token, over all layers.
    pub pairs_per_token: u64,
    /// The last layer's share of these pairs. Prefill computes them only for the last token.
    pub pairs_last_layer: u64,
}

impl Budget {
    /// The needs of the model in `dir`, at the checkpoint's precision.
    ///
    /// # Errors
    /// The checkpoint cannot be opened.
    pub fn of(dir: &Path) -> Result<Self> {
        Self::for_executor(dir, ExecutorKind::default())
    }

    /// Like [`of`](Self::of), with the CPU scratch memory of `executor`.
    ///
    /// # Errors
    /// The checkpoint cannot be opened.
    pub fn for_executor(dir: &Path, executor: ExecutorKind) -> Result<Self> {
        let opened = ModelFolder::open(dir);
        let folder = opened.with_context(|| format!("the model in {} cannot be opened", dir.display()))?;
        let spec = folder.spec();
        let kv_tokens = KV_TOKENS.min(spec.max_position_embeddings());
        let ends_sparse = spec.is_sparse(spec.num_hidden_layers() - 1);
        let sizes = ModelSizes::of_folder(&folder);
        Ok(Self {
            fixed_bytes: sizes.fixed_bytes(kv_tokens, Precision::Exact)
                + executor_bytes(executor, folder.spec(), kv_tokens),
            kv_tokens,
            expert_bytes: sizes.largest_expert_bytes(Precision::Exact),
            experts: sizes.experts().len(),
            pairs_per_token: sizes.pairs_per_token(),
            pairs_last_layer: if ends_sparse { spec.num_experts_per_tok() as u64 } else { 0 },
        })
    }

    /// The budget of a node that holds `percent` of the expert bytes.
    pub fn bytes(&self, percent: u64) -> u64 {
        self.fixed_bytes + self.expert_bytes * self.experts as u64 * percent / 100
    }

    /// Upper estimate of the disk space for `nodes` nodes: the slices, an optional copy of the checkpoint, and each
    /// node's weights.
    pub(crate) fn disk_bytes(&self, nodes: usize, percent: u64, copies_checkpoint: bool) -> u64 {
        let whole = self.bytes(100);
        let held = self.bytes(percent.min(100));
        let slice_bytes = whole * 9 / 16;
        let copy_bytes = if copies_checkpoint { whole } else { 0 };
        slice_bytes + copy_bytes + (nodes as u64 - 1) * held
    }

    /// The number of whole experts that fit into `bytes`.
    pub(crate) fn experts_in(&self, bytes: u64) -> usize {
        (bytes.saturating_sub(self.fixed_bytes) / self.expert_bytes.max(1)) as usize
    }

    /// Replicas per expert that nodes with these budgets can hold, capped at 2. For a dense model, each node with
    /// enough memory is one replica.
    pub(crate) fn replicas_within(&self, memories: impl IntoIterator<Item = u64>) -> usize {
        if self.experts == 0 {
            return memories.into_iter().filter(|bytes| *bytes >= self.fixed_bytes).count().min(2);
        }
        let slots: usize = memories.into_iter().map(|bytes| self.experts_in(bytes).min(self.experts)).sum();
        (slots / self.experts.max(1)).min(2)
    }

    /// Like [`replicas_within`](Self::replicas_within), for `nodes` nodes that each hold `percent` of the expert bytes.
    pub(crate) fn replicas_wanted(&self, nodes: usize, percent: u64) -> usize {
        self.replicas_within(std::iter::repeat_n(self.bytes(percent), nodes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TINY: Budget = Budget {
        fixed_bytes: 1000,
        kv_tokens: 8,
        expert_bytes: 10,
        experts: 144,
        pairs_per_token: 24,
        pairs_last_layer: 4,
    };

    #[test]
    fn three_nodes_at_seventy_percent_hold_two_replicas() {
        assert_eq!(TINY.bytes(70), 1000 + 1008);
        assert_eq!(TINY.experts_in(TINY.bytes(70)), 100);
        assert_eq!(TINY.replicas_wanted(3, 70), 2);
    }

    #[test]
    fn every_node_with_enough_memory_is_a_replica_of_a_dense_model() {
        let dense = Budget { expert_bytes: 0, experts: 0, pairs_per_token: 0, pairs_last_layer: 0, ..TINY };
        assert_eq!((dense.bytes(70), dense.replicas_wanted(3, 70), dense.replicas_within([1000, 999])), (1000, 2, 1));
    }

    #[test]
    fn tighter_budgets_expect_fewer_replicas() {
        assert_eq!(TINY.replicas_wanted(3, 50), 1);
        assert_eq!(TINY.replicas_wanted(3, 30), 0);
        assert_eq!(TINY.replicas_wanted(1, 200), 1);
        assert_eq!(TINY.experts_in(500), 0);
    }
}
