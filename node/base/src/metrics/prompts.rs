//! Metrics of the prefix cache, for the prompts that this node received.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use super::declare::metrics;

/// Why a long part of a prompt was not in the prefix cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MissReason {
    New,
    Changed,
    Concurrent,
    NoResumePoint,
    Layout,
    Precision,
    NotStored,
    Evicted,
    Damaged,
}

impl MissReason {
    const ALL: [Self; 9] = [
        Self::New,
        Self::Changed,
        Self::Concurrent,
        Self::NoResumePoint,
        Self::Layout,
        Self::Precision,
        Self::NotStored,
        Self::Evicted,
        Self::Damaged,
    ];

    /// Its name in JSON and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Changed => "changed",
            Self::Concurrent => "concurrent",
            Self::NoResumePoint => "no_resume_point",
            Self::Layout => "layout",
            Self::Precision => "precision",
            Self::NotStored => "not_stored",
            Self::Evicted => "evicted",
            Self::Damaged => "damaged",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ByTier {
    tier: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ByReason {
    reason: &'static str,
}

metrics! {
    /// Hits by tier and misses by reason.
    pub struct PromptMetrics {
        /// Prompts that took tokens from memory, or from disk.
        hits: Family<ByTier, Counter> = "prefix_cache_hits",
        /// Prompt tokens taken from each tier.
        hit_tokens: Family<ByTier, Counter> = "prefix_cache_hit_tokens",
        /// Prompt tokens that were computed.
        computed_tokens: Counter = "prefix_cache_miss_tokens",
        /// Long prompts that missed the prefix cache.
        misses: Family<ByReason, Counter> = "prefix_cache_misses",
        /// 1 for the cause of the latest cache miss on a long prompt.
        last_miss: Family<ByReason, Gauge> = "prefix_cache_last_miss",
    }
}

impl PromptMetrics {
    /// Every series starts at zero, so that `increase()` sees its first event.
    pub(super) fn create_series(&self) {
        self.note_prompt(0, 0, 0);
        for label in MissReason::ALL.map(|reason| ByReason { reason: reason.name() }) {
            self.misses.get_or_create(&label).inc_by(0);
            self.last_miss.get_or_create(&label).inc_by(0);
        }
    }

    /// Counts one prompt's tokens by where they came from.
    pub fn note_prompt(&self, memory: u64, disk: u64, computed: u64) {
        for (tier, tokens) in [("memory", memory), ("disk", disk)] {
            self.hits.get_or_create(&ByTier { tier }).inc_by(u64::from(tokens > 0));
            self.hit_tokens.get_or_create(&ByTier { tier }).inc_by(tokens);
        }
        self.computed_tokens.inc_by(computed);
    }

    pub fn note_miss(&self, last: MissReason) {
        for reason in MissReason::ALL {
            let label = ByReason { reason: reason.name() };
            let is_last = last == reason;
            self.misses.get_or_create(&label).inc_by(u64::from(is_last));
            self.last_miss.get_or_create(&label).set(i64::from(is_last));
        }
    }
}
