//! A node's gossiped demand for one model.

use std::num::NonZeroU64;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// One node's use of one model. This is the gossip format, so fields are only ever added, with a default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Demand {
    /// Requests that wait for the model to be loaded.
    pub waiting: u32,
    /// How long the oldest waiting request has waited.
    pub waited_ms: u64,
    /// Requests that were admitted and have not ended.
    pub running: u32,
    /// The approximate number of requests that began in the last minute.
    pub per_minute: u32,
    /// The time since a request last ran; `None` if none has.
    pub idle_ms: Option<u64>,
    /// The load that the node serves, identified by [`Resident::load`](coel_store::Resident::load); `None` while it
    /// does not serve.
    pub ready: Option<u64>,
    /// Whether a training run is using the model. That can last hours, so the model counts as pinned.
    pub kept: bool,
    /// Memory that each of the node's devices needs for this model besides weights, KV cache and buffers: a GPU's
    /// overhead, or burn's working memory.
    pub scratch_bytes: u64,
    /// The part of the node's disk quota taken by last copies of the model's blobs, which cannot be evicted.
    pub disk_kept_bytes: u64,
    /// The additional part of the disk quota that the model takes while it is loaded.
    pub disk_used_bytes: u64,
    /// The space that the file system has for the model, including what it already uses. `None` sets no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub space_bytes: Option<u64>,
    /// Bytes that unloading the other models would add to `space_bytes`.
    pub space_taken_bytes: u64,
    /// The context length of its recent requests, if they were long.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub context_tokens: Option<u32>,
    /// The decode bandwidths of its GPU and of the host, if it has run the model with CPU offload. Unlike its stage
    /// offer, they remain after the model is unloaded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offload_bytes_s: Option<[NonZeroU64; 2]>,
}

impl Demand {
    /// The report as it would be `age` later. Receivers advance its timers, so a node need not gossip unchanged demand
    /// again.
    #[must_use]
    pub fn aged(self, age: Duration) -> Self {
        let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        let idle_ms = if self.running > 0 { Some(0) } else { self.idle_ms.map(|idle| idle.saturating_add(age_ms)) };
        Self {
            waited_ms: if self.waiting > 0 { self.waited_ms.saturating_add(age_ms) } else { 0 },
            per_minute: if idle_ms.is_some_and(|idle| idle < 60_000) { self.per_minute } else { 0 },
            idle_ms,
            ..self
        }
    }

    /// Whether it differs from `before` in a way that may unblock a load or an eviction.
    pub fn is_urgent_after(&self, before: &Self) -> bool {
        let key = |demand: &Self| (demand.waiting > 0, demand.ready, demand.kept, demand.scratch_bytes);
        key(self) != key(before)
    }
}
