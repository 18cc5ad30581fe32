//! Divides the memory that a node's encoders need among the chat models that have to leave it free.

use std::collections::BTreeMap;
use std::time::Duration;

use coel_kernels::kv::KvPrecision;
use coel_store::Precision;

use crate::budget::ModelSizes;

/// At most `1 / ASIDE_PARTS` of a budget is set aside for embedding models that have not been used yet.
const ASIDE_PARTS: u64 = 4;

/// A chat model's memory on one node, in bytes. `budget >= grown >= planned >= least`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Occupancy {
    /// The bytes in use, including those that its running action will allocate.
    pub used: u64,
    /// Its adapters and scratch memory, which the other fields include.
    pub unplanned: u64,
    /// Its budget.
    pub budget: u64,
    /// Its assigned weights with its present KV pool.
    pub grown: u64,
    /// Its assigned weights with the reserved context.
    pub planned: u64,
    /// The same after paging as many experts as an encoder may displace.
    pub least: u64,
}

/// Memory that a chat model leaves to encoders.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reserve {
    /// For the encoders that are loaded or waiting for memory. Experts are paged to free it.
    pub bytes: u64,
    /// Kept free of a grown KV pool, so that loads and unloads do not resize the pool.
    pub aside_bytes: u64,
}

/// The use of a node's host memory by chat models and encoders.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Accounts {
    pub budget_bytes: u64,
    /// The draft model, which was subtracted from `--memory` to give the budget.
    pub draft_bytes: u64,
    /// By lease.
    pub models: BTreeMap<u64, Occupancy>,
    /// The memory that encoders have been granted.
    pub held_bytes: u64,
    /// The further memory that they wait for.
    pub awaited_bytes: u64,
    /// The embedding tokenizers of an entry node.
    pub tokenizer_bytes: u64,
    /// The rows of encoded images. They outlast their requests, so no experts are paged for them.
    pub row_bytes: u64,
    /// The memory that the node's other lasting charges borrow. It never makes an encoder wait or fail.
    pub borrowed_bytes: u64,
    /// See [`Reserve::aside_bytes`].
    pub aside_bytes: u64,
    /// The further weights of pending layouts. Grown KV pools make room for them, and experts do not.
    pub pending_bytes: u64,
}

impl Accounts {
    /// The bounds of [`Self::idle_max`].
    pub const IDLE_MIN: Duration = Duration::from_secs(3);
    pub const IDLE_MAX: Duration = Duration::from_secs(300);

    fn total(&self, bytes: fn(&Occupancy) -> u64) -> u64 {
        self.models.values().map(bytes).fold(0, u64::saturating_add)
    }

    /// The memory that all encoders together can get. With `displaces`, KV pools may shrink and experts be paged,
    /// and tokenizers may exceed the budget.
    pub fn room(&self, displaces: bool) -> u64 {
        let taken = if displaces {
            self.total(|it| it.least)
        } else {
            self.total(|it| it.grown).saturating_add(self.tokenizer_bytes)
        };
        self.budget_bytes.saturating_sub(taken)
    }

    /// The part of `--memory` that other nodes cannot derive from the models' sizes.
    pub fn unplanned_bytes(&self) -> u64 {
        self.draft_bytes + self.total(|it| it.unplanned)
    }

    /// The memory of encoders, their tokenizers and their results.
    pub fn encoder_bytes(&self) -> u64 {
        self.held_bytes + self.tokenizer_bytes + self.row_bytes
    }

    /// The part of [`Self::encoder_bytes`] and of `other_bytes` that the budget holds.
    pub fn lent_bytes(&self, other_bytes: u64) -> u64 {
        (self.encoder_bytes() + other_bytes).min(self.unused_bytes()).max(self.held_bytes)
    }

    /// How long an encoder or a tokenizer stays in memory without a job. An orphan is the tower of an unloaded model.
    pub fn idle_max(&self, is_tower: bool, is_orphan: bool, is_pressed: bool) -> Duration {
        let grown = self.total(|it| it.grown);
        let displaces = grown > 0 && self.held_bytes + self.tokenizer_bytes > self.budget_bytes.saturating_sub(grown);
        // A tower loads much faster than it encodes, so experts return for the reply instead of staying paged.
        if is_pressed || (displaces && is_tower) {
            Self::IDLE_MIN
        } else if displaces || is_orphan {
            Duration::from_secs(30)
        } else {
            Self::IDLE_MAX
        }
    }

    /// The memory that chat models do not use now. Encoders never hold more for longer than it takes to unload them.
    pub fn unused_bytes(&self) -> u64 {
        self.budget_bytes.saturating_sub(self.total(|it| it.used))
    }

    /// The part of its budget that the model with this `lease` must leave free.
    pub fn reserve(&self, lease: u64) -> Reserve {
        let wanted = self.held_bytes + self.awaited_bytes + self.tokenizer_bytes + self.borrowed_bytes;
        let aside = wanted.max(self.aside_bytes).saturating_add(self.row_bytes + self.pending_bytes);
        Reserve { bytes: self.part(lease, wanted), aside_bytes: self.part(lease, aside) }
    }

    /// Takes `bytes` from unleased memory, then from every model's free memory, then from grown KV pools, and last from
    /// experts. Returns what is taken from the model with this `lease`.
    fn part(&self, lease: u64, bytes: u64) -> u64 {
        if bytes == 0 {
            return 0;
        }
        // What unleased memory does not cover.
        let mut missing = bytes.saturating_add(self.total(|it| it.budget)).saturating_sub(self.budget_bytes);
        let mut part = 0;
        for tier in 0..3 {
            for (&id, it) in &self.models {
                // A tier is the memory between two adjacent levels.
                let levels = [it.budget, it.grown, it.planned, it.least];
                let taken = missing.min(levels[tier].saturating_sub(levels[tier + 1]));
                missing -= taken;
                part += if id == lease { taken } else { 0 };
            }
        }
        part
    }
}

/// The memory to set aside for each of the embedding models that need `bytes`, before its first use. The smallest go
/// first, so that one huge model does not cost every node its grown KV pool.
pub fn set_aside<K: Ord>(budget_bytes: u64, mut bytes: Vec<(K, u64)>) -> BTreeMap<K, u64> {
    bytes.sort_by_key(|(_, bytes)| *bytes);
    let mut total = 0u64;
    let fits = |(_, bytes): &(K, u64)| {
        total = total.saturating_add(*bytes);
        total <= budget_bytes / ASIDE_PARTS
    };
    bytes.into_iter().take_while(fits).collect()
}

/// The part of a model's `expert_bytes` that it never lends. Paging more than half would amount to evicting the model.
pub fn unpaged_bytes(expert_bytes: u64, paging_bytes_min: u64) -> u64 {
    (expert_bytes / 2).max(paging_bytes_min).min(expert_bytes)
}

/// The most that a chat model keeps besides half of its experts, however large its budget. `kv_tokens` is any context
/// that a setting demands.
pub fn kept_bytes_max(sizes: &ModelSizes, kv_tokens: usize, kv: KvPrecision) -> u64 {
    let tokens = sizes.context_wanted(0).max(kv_tokens);
    sizes.fixed_bytes_with(tokens, kv, Precision::Exact) + sizes.paging_bytes_min(Precision::Exact)
}

/// A budget in which an encoder gets `needed_bytes` beside chat models whose [`kept_bytes_max`] add up to `kept_bytes`.
///
/// Adding the shortfall is not enough, because the models spend further memory on precision, context and experts.
pub fn sufficient_budget(needed_bytes: u64, kept_bytes: u64) -> u64 {
    // A chat model lends only half of its expert memory, so that memory must be twice `needed_bytes`.
    let for_experts = if kept_bytes > 0 { needed_bytes } else { 0 };
    kept_bytes.saturating_add(needed_bytes).saturating_add(for_experts)
}
