//! Counts a model's prefix cache hits by tier, and explains long misses. Pure.
//!
//! An engine cannot tell a new prompt from one that it has evicted. The entry node therefore remembers hashes of its
//! recent prompts, in memory only.

use std::collections::{BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;

use coel_base::metrics::prompts::{MissReason, PromptMetrics};
use coel_common::PAGE_TOKENS;
use coel_kernels::images::ImageSpan;
use coel_model::serve::images::CacheOwner;
use coel_model::serve::prompt_watch::{LONG_MISS_TOKENS, Lookup, Obstacle};
use coel_store::{BlobId, Precision, Slot};
use serde::{Deserialize, Serialize};

/// The number of remembered prompts. At 128K tokens each, their hashes take 2 MiB.
const RECENT_MAX: usize = 64;

/// Where the tokens of a model's prompts came from, since this node started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CacheHits {
    pub prompts: u64,
    pub memory_tokens: u64,
    pub disk_tokens: u64,
    pub computed_tokens: u64,
    pub last_miss: Option<Miss>,
}

/// A long cache miss: at least [`LONG_MISS_TOKENS`] of a prompt's tokens had to be computed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Miss {
    /// A [`MissReason::name`].
    pub reason: String,
    pub message: String,
    pub prompt_tokens: usize,
    pub cached_tokens: usize,
    /// In milliseconds since the Unix epoch.
    pub at_ms: u64,
}

/// Identifies a prompt without its tokens.
#[derive(Debug)]
pub(super) struct Fingerprint {
    tokens: usize,
    /// For each full page, a hash of the adapter, the owner, and all tokens and images up to its end.
    pages: Vec<u64>,
    /// The number of prompts that had been recorded when this one arrived.
    arrival: u64,
}

impl Fingerprint {
    fn shared_tokens(&self, other: &Self) -> usize {
        PAGE_TOKENS * self.pages.iter().zip(&other.pages).take_while(|(own, other)| own == other).count()
    }
}

/// A prompt whose prefill has ended.
#[derive(Debug)]
pub(super) struct Prefilled {
    pub prompt: Fingerprint,
    pub cached_tokens: usize,
    pub lookup: Lookup,
    pub hops: Vec<(Slot, Range<u16>)>,
    pub precisions: BTreeSet<Precision>,
}

#[derive(Debug, Default)]
pub(super) struct HitLog {
    hits: CacheHits,
    /// Long prompts with their serial numbers, oldest first.
    recent: VecDeque<(u64, Prefilled)>,
}

impl HitLog {
    pub fn hits(&self) -> CacheHits {
        self.hits.clone()
    }

    /// The fingerprint of a prompt that arrives now.
    pub fn fingerprint(
        &self,
        tokens: &[u32],
        images: &[ImageSpan],
        adapter: Option<BlobId>,
        owner: Option<CacheOwner>,
    ) -> Fingerprint {
        let mut hasher = DefaultHasher::new();
        (adapter.map(|version| version.0), owner).hash(&mut hasher);
        let pages = tokens.as_chunks::<PAGE_TOKENS>().0.iter().enumerate().map(|(index, page)| {
            page.hash(&mut hasher);
            images.iter().filter(|span| span.start / PAGE_TOKENS == index).for_each(|span| span.key.hash(&mut hasher));
            hasher.finish()
        });
        Fingerprint { tokens: tokens.len(), pages: pages.collect(), arrival: self.hits.prompts }
    }

    pub fn record(&mut self, new: Prefilled, metrics: &PromptMetrics, now_ms: u64) {
        let prompt_tokens = new.prompt.tokens;
        let cached_tokens = new.cached_tokens;
        let memory = (cached_tokens - new.lookup.disk_tokens) as u64;
        let disk = new.lookup.disk_tokens as u64;
        let computed = (prompt_tokens - cached_tokens) as u64;
        metrics.note_prompt(memory, disk, computed);
        self.hits.prompts += 1;
        self.hits.memory_tokens += memory;
        self.hits.disk_tokens += disk;
        self.hits.computed_tokens += computed;
        if let Some((reason, shared)) = self.why_missed(&new) {
            metrics.note_miss(reason);
            let mut message = explain(reason, shared);
            // A restart empties `recent`, so a repeated prompt can look new. Mention that the disk was not used, since
            // that may be the real cause.
            if reason == MissReason::New && new.lookup.obstacle == Obstacle::MemoryOnly {
                message += "; the disk cache is off or the request opted out";
            }
            let reason = reason.name().to_owned();
            self.hits.last_miss = Some(Miss { reason, message, prompt_tokens, cached_tokens, at_ms: now_ms });
        }
        if prompt_tokens >= LONG_MISS_TOKENS {
            // Forget the prompts that the new one extends.
            self.recent.retain(|(_, old)| !new.prompt.pages.starts_with(&old.prompt.pages));
            if self.recent.len() == RECENT_MAX {
                self.recent.pop_front();
            }
            self.recent.push_back((self.hits.prompts, new));
        }
    }

    /// Returns why `new` missed the cache, and how many tokens it shares with the most similar recent prompt. Returns
    /// `None` if few tokens were computed, or if `new` only extends that prompt.
    fn why_missed(&self, new: &Prefilled) -> Option<(MissReason, usize)> {
        let cached = new.cached_tokens;
        let obstacle = new.lookup.obstacle;
        if new.prompt.tokens - cached < LONG_MISS_TOKENS {
            return None;
        }
        let nearest = self.recent.iter().max_by_key(|(_, old)| old.prompt.shared_tokens(&new.prompt));
        let shared = nearest.map_or(0, |(_, old)| old.prompt.shared_tokens(&new.prompt));
        if obstacle == Obstacle::Damaged {
            return Some((MissReason::Damaged, shared));
        }
        if obstacle == Obstacle::NoResumePoint {
            return Some((MissReason::NoResumePoint, shared));
        }
        // The recent prompt computed a much longer prefix than the cache has supplied.
        let is_lost = shared >= cached + LONG_MISS_TOKENS;
        let reason = match nearest.filter(|_| shared > 0) {
            // That prompt was recorded only after this one had arrived.
            Some((serial, _)) if is_lost && *serial > new.prompt.arrival => MissReason::Concurrent,
            Some((_, old)) if is_lost && old.hops != new.hops => MissReason::Layout,
            Some((_, old)) if is_lost && old.precisions != new.precisions => MissReason::Precision,
            Some((_, old)) if is_lost && [old.lookup.obstacle, obstacle].contains(&Obstacle::MemoryOnly) => {
                MissReason::NotStored
            }
            Some(_) if is_lost => MissReason::Evicted,
            // A template may render the end of a prompt differently once a reply follows it.
            Some((_, old)) if old.prompt.tokens - shared < 2 * PAGE_TOKENS => return None,
            Some(_) if shared >= cached => MissReason::Changed,
            _ => MissReason::New,
        };
        Some((reason, shared))
    }
}

fn explain(reason: MissReason, shared: usize) -> String {
    let text = match reason {
        MissReason::Changed => return format!("it differs from earlier prompts after about {shared} tokens"),
        MissReason::New => "those tokens match neither the cache nor a recent prompt to this node",
        MissReason::Concurrent => "another request was still computing the same prefix",
        MissReason::NoResumePoint => "its prefix was cached, but without a recurrent state or window to resume from",
        MissReason::Layout => "its prefix was computed on other nodes or stages",
        MissReason::Precision => "its prefix was computed at another precision",
        MissReason::NotStored => "its prefix left memory, and the disk cache is off or the request opted out",
        MissReason::Evicted => "its prefix was evicted or cleared, or the model's settings changed",
        MissReason::Damaged => "its entry on disk was damaged",
    };
    text.to_owned()
}

#[cfg(test)]
mod tests {
    use coel_store::NodeId;

    use super::*;

    fn prefilled(log: &HitLog, tokens: impl Iterator<Item = u32>, cached_tokens: usize) -> Prefilled {
        let prompt = log.fingerprint(&tokens.collect::<Vec<_>>(), &[], None, None);
        Prefilled { prompt, cached_tokens, lookup: Lookup::default(), hops: Vec::new(), precisions: BTreeSet::new() }
    }

    /// A log that has seen the prompt `0..1000`.
    fn log() -> HitLog {
        let mut log = HitLog::default();
        log.record(prefilled(&log, 0..1000, 0), &PromptMetrics::default(), 5);
        log
    }

    #[test]
    fn a_prompt_is_compared_with_the_most_similar_earlier_one() {
        let log = log();
        let why = |same: u32, cached| log.why_missed(&prefilled(&log, (0..same).chain(5000..5500), cached));
        assert_eq!(why(0, 0), Some((MissReason::New, 0)));
        assert_eq!(why(330, 320), Some((MissReason::Changed, 320)));
        assert_eq!(why(1000, 320), Some((MissReason::Evicted, 992)));
        assert_eq!([why(1000, 992), why(990, 960)], [None; 2], "a long tool result is not a miss");
        assert_eq!(log.why_missed(&prefilled(&log, 7000..7100, 0)), None);
    }

    #[test]
    fn a_lost_prefix_is_blamed_on_what_changed() {
        let log = log();
        let why = |change: fn(&mut Prefilled)| {
            let mut again = prefilled(&log, 0..1000, 0);
            change(&mut again);
            log.why_missed(&again).unwrap().0
        };
        assert_eq!(why(|it| it.prompt.arrival = 0), MissReason::Concurrent);
        assert_eq!(why(|it| it.hops.push((Slot::new(NodeId(2), 0), 0..4))), MissReason::Layout);
        assert_eq!(why(|it| it.precisions = [Precision::Q4].into()), MissReason::Precision);
        assert_eq!(why(|it| it.lookup.obstacle = Obstacle::from_code(1)), MissReason::NotStored);
        assert_eq!(why(|it| it.lookup.obstacle = Obstacle::from_code(2)), MissReason::NoResumePoint);
        assert_eq!(why(|it| it.lookup.obstacle = Obstacle::from_code(3)), MissReason::Damaged);
    }

    #[test]
    fn a_hit_is_counted_by_tier_and_keeps_the_last_miss() {
        let mut log = log();
        let mut next = prefilled(&log, 0..1100, 992);
        next.lookup.disk_tokens = 640;
        log.record(next, &PromptMetrics::default(), 9);
        let CacheHits { prompts, memory_tokens, disk_tokens, computed_tokens, last_miss } = log.hits();
        assert_eq!([prompts, memory_tokens, disk_tokens, computed_tokens], [2, 352, 640, 1108]);
        assert_eq!((last_miss.unwrap().at_ms, log.recent.len()), (5, 1));
    }
}
