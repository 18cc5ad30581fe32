//! One session's tokens, pages and pending request.

use std::borrow::Cow;

use coel_common::WHOLE_ROWS_MAX;
use coel_kernels::images::ImageLayout;

use crate::serve::{
    ids::RequestId,
    images::{CacheOwner, cache_tokens, key_page},
    lineage::Input,
    pools::{Pools, Shortage, Tables},
    requests::{Terms, Turns},
    results::Origin,
    retention::Forks,
};

#[derive(Debug)]
pub(super) struct Pending {
    pub(super) id: RequestId,
    /// The request's `past` and tokens, until they are applied to the session.
    pub(super) input: Option<(usize, Vec<u32>)>,
    /// The position of the request's first new token.
    pub(super) past: usize,
    pub(super) terms: Terms,
    /// Whether the request needs the output of every new token, so that none of them may come from the prefix cache.
    pub(super) every_row: bool,
    pub(super) started: bool,
    /// The number of times that the request has been started.
    pub(super) starts: usize,
    /// Whether the request's latest start admitted the session from the prefix cache.
    pub(super) has_entered: bool,
    /// Whether the request preempted itself for lack of window pages. Readmitting it with shared pages would fail again
    /// at the same row.
    pub(super) outgrew_shared: bool,
}

/// The [page key](super::Keys::page_key) of the rows after the last cached page.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum Tail {
    #[default]
    Empty,
    /// All these rows have this page key and origin.
    Of(u64, Origin),
    /// Several page keys, or an unknown one. These rows and all later ones cannot be cached.
    Mixed,
}

#[derive(Debug, Default)]
pub(super) struct Sequence {
    pub(super) capacity: usize,
    /// The session's rank by age: a lower value counts as older. Session ids break ties.
    pub(super) priority: u64,
    /// The full length of the prompt, if it arrives in several requests.
    pub(super) expected: usize,
    /// The page keys of the prompt's [match](super::Found::matched) in the prefix cache, one for each page.
    pub(super) matched: Vec<u64>,
    /// See [`Terms::turns`].
    pub(super) turns: Turns,
    /// Lineage of the latest request's input.
    pub(super) upstream: Input,
    /// The [page keys](super::Keys::usable) that the session's latest cache lookup accepted.
    pub(super) usable: Vec<u64>,
    /// Whether the session's pages must not be written to disk.
    pub(super) is_memory_only: bool,
    /// The position after which pages are neither cached nor looked up. See [`Terms::cache_end`].
    pub(super) cache_end: Option<usize>,
    /// The position that the prefix cache must not advance past. See [`Terms::floor`].
    pub(super) floor: Option<usize>,
    /// Whether the session holds only the cached pages that it was resumed with, and has not been admitted yet.
    pub(super) only_cached: bool,
    pub(super) tokens: Vec<u32>,
    pub(super) images: ImageLayout,
    pub(super) owner: Option<CacheOwner>,
    /// The number of tokens whose keys and values are in the KV cache.
    pub(super) stored: usize,
    pub(super) table: Tables,
    /// The [page key](super::Keys::page_key) of each cached page that the session holds, or held before it was
    /// preempted.
    pub(super) arrangements: Vec<u64>,
    pub(super) tail: Tail,
    pub(super) request: Option<Pending>,
    pub(super) in_batch: bool,
    /// The session was dropped, and is removed when its batch ends.
    pub(super) closed: bool,
    /// The number of sessions that overtook this one while it waited.
    pub(super) passes: usize,
    /// The value of [`releases`](super::Admission::releases) at the session's last attempt to be admitted.
    pub(super) tried: u64,
    /// The pool that was exhausted at that attempt.
    pub(super) shortage: Option<Shortage>,
}

impl Sequence {
    /// The row count of the longest bidirectional image span, which must be computed in one chunk. It is capped at
    /// [`WHOLE_ROWS_MAX`], because a request fails when it reaches a longer span.
    pub(super) fn whole_rows(&self) -> usize {
        let spans = self.images.bidirectional(0..usize::MAX).iter();
        spans.map(|span| span.positions().len()).fold(0, usize::max).min(WHOLE_ROWS_MAX)
    }

    /// Whether later prompts could resume from its recurrent state.
    pub(super) fn takes_snapshots(&self) -> bool {
        let is_scored = self.request.as_ref().is_some_and(|request| request.every_row);
        !is_scored && self.upstream != Input::UNCACHEABLE && self.tail != Tail::Mixed
    }

    pub(super) fn waits(&self) -> bool {
        self.request.as_ref().is_some_and(|request| !request.started)
    }

    /// See [`cache_tokens`].
    pub(super) fn cache_tokens(&self, page_tokens: usize) -> Cow<'_, [u32]> {
        cache_tokens(&self.tokens, &self.images, self.owner, page_tokens)
    }

    /// The cacheable length of its first `tokens` positions.
    pub(super) fn cacheable(&self, tokens: usize) -> usize {
        let cache_end = self.cache_end.unwrap_or(usize::MAX);
        let floor = self.floor.unwrap_or(usize::MAX);
        tokens.min(cache_end).min(floor)
    }

    /// The longest prefix that its request may take from the cache.
    pub(super) fn reusable(&self) -> usize {
        match &self.request {
            Some(request) if request.every_row => request.past,
            // The rows that are sampled must be computed, and so must the last row.
            Some(request) => self.tokens.len() - request.terms.sampled.max(1),
            None => self.tokens.len() - 1,
        }
    }

    /// Caches the pages that have become full and final.
    pub(super) fn cache_pages(&mut self, pages: &mut Pools) {
        let Tail::Of(key, origin) = &self.tail else { return };
        let page_tokens = pages.page_tokens();
        for index in self.arrangements.len()..self.cacheable(self.stored) / page_tokens {
            let mut tokens = self.tokens[index * page_tokens..][..page_tokens].to_vec();
            key_page(&mut tokens, index, &self.images, self.owner);
            pages.cache(&mut self.table, index, *key, &tokens, origin.clone());
            self.arrangements.push(*key);
        }
        let cached_tokens = self.arrangements.len() * page_tokens;
        if self.stored == cached_tokens {
            self.tail = Tail::Empty;
        }
    }

    pub(super) fn forks(&self, page_tokens: usize) -> Forks {
        Forks {
            cached: self.matched.len() * page_tokens,
            prompt_end: self.tokens.len().max(self.expected),
            turns: self.turns,
        }
    }

    /// The page keys of its stored rows, or `None` if some have none.
    pub(super) fn stored_keys(&self, page_tokens: usize) -> Option<impl Iterator<Item = u64>> {
        let tail = match &self.tail {
            Tail::Empty => None,
            Tail::Of(key, _) => Some(*key),
            Tail::Mixed => return None,
        };
        Some(self.arrangements.iter().copied().take(self.stored / page_tokens).chain(tail))
    }

    /// Frees all its pages.
    pub(super) fn release(&mut self, pages: &mut Pools) {
        pages.cut(&mut self.table, 0);
        self.stored = 0;
        self.tail = Tail::Empty;
        self.only_cached = false;
    }

    pub(super) fn has_pages(&self) -> bool {
        !self.table.pages().is_empty()
    }
}
