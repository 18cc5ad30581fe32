//! Admission's support for writing prefixes to the disk tier and restoring them.
//!
//! A restore begins once its session is admitted, so it waits for pages in the same order as a prefill. While it runs,
//! the session counts as being in a batch. At the end, the restored pages are released to the prefix cache. The session
//! is then admitted again, and finds them as an ordinary cache hit.

use std::{borrow::Cow, mem, ops::Range};

use super::{Admission, HEADROOM_TOKENS, Origin, Pools, Request, RequestId, Sequence, SessionId, pages_for};
use crate::nn::kv_cache::Carried;
use crate::serve::{
    images::cache_tokens,
    pools::{PageChain, Targets},
    requests::Resume,
};

/// A prompt to look up on disk.
pub(in crate::serve) struct Query<'a> {
    /// See [`cache_tokens`].
    pub(in crate::serve) tokens: Cow<'a, [u32]>,
    /// The pages that the session lacks, and may take from a cache.
    pub(in crate::serve) pages: Range<usize>,
    /// The page keys that the session accepts, best first.
    pub(in crate::serve) keys: &'a [u64],
}

impl Sequence {
    fn chain(&self, pools: &Pools) -> Option<PageChain> {
        let tokens = self.cache_tokens(pools.page_tokens());
        if self.is_memory_only { None } else { pools.chain(&self.table, &tokens, &self.arrangements) }
    }
}

impl Admission {
    pub(in crate::serve) fn pools(&self) -> &Pools {
        &self.pages
    }

    /// Like [`replace_pool`](Self::replace_pool), but keeps the cached pages that fit.
    pub(in crate::serve) fn resize_pool(&mut self, pages: usize) -> (Vec<RequestId>, Carried) {
        (self.preempt_all(), self.pages.resize(pages))
    }

    /// Starts collecting [chains](Self::take_chains).
    pub(in crate::serve) fn collect_chains(&mut self) {
        self.chains = Some(Vec::new());
    }

    pub(super) fn record_chain(&mut self, sequence: &Sequence) {
        if let Some(chains) = &mut self.chains {
            chains.extend(sequence.chain(&self.pages));
        }
    }

    /// The chains of the sessions that have released their pages since the last call.
    pub(in crate::serve) fn take_chains(&mut self) -> Vec<PageChain> {
        self.chains.as_mut().map(mem::take).unwrap_or_default()
    }

    pub(in crate::serve) fn running_chains(&self) -> Vec<PageChain> {
        self.sequences.values().filter_map(|sequence| sequence.chain(&self.pages)).collect()
    }

    /// Empties the prefix cache. Open sessions keep their pages, but those are never written to disk.
    pub(in crate::serve) fn clear_cache(&mut self) {
        self.pages.hide(|_| true);
        // Discard the chains that wait to be written.
        self.take_chains();
        self.sequences.values_mut().for_each(|sequence| sequence.is_memory_only = true);
    }

    /// Removes a session's page `index` from the prefix cache, and returns the [`cache_tokens`] up to its end.
    pub(in crate::serve) fn hide_page(&mut self, session: SessionId, index: usize) -> Cow<'_, [u32]> {
        let Sequence { table, tokens, images, owner, .. } = &self.sequences[&session];
        let page_tokens = self.pages.page_tokens();
        self.pages.hide(|page| page == table.pages()[index]);
        cache_tokens(&tokens[..tokens.len().min((index + 1) * page_tokens)], images, *owner, page_tokens)
    }

    /// While `holds` is set, no session is admitted. Admitted ones continue.
    pub(in crate::serve) fn hold_entries(&mut self, holds: bool) {
        self.changed |= holds != self.holds_entries;
        self.holds_entries = holds;
    }

    /// An estimate of the pages that waiting requests will allocate, assuming no cache hits.
    pub(in crate::serve) fn pages_wanted(&self) -> usize {
        let wanted = self.sequences.values().filter(|sequence| sequence.waits()).map(|sequence| {
            let input = sequence.request.as_ref().and_then(|request| request.input.as_ref());
            let mut end = input.map_or(sequence.tokens.len(), |(past, tokens)| past + tokens.len());
            let awaits_admission = sequence.only_cached || !sequence.has_pages();
            if awaits_admission {
                end = end.max(sequence.expected) + HEADROOM_TOKENS;
            }
            pages_for(end, self.pages.page_tokens()).saturating_sub(sequence.table.pages().len())
        });
        wanted.sum()
    }

    /// The query for a request that has just started, if its session was admitted from the prefix cache.
    pub(in crate::serve) fn query(&self, session: SessionId) -> Option<Query<'_>> {
        let sequence = self.sequences.get(&session)?;
        let page_tokens = self.pages.page_tokens();
        let request = sequence.request.as_ref()?;
        let may_restore = request.started && request.has_entered && request.terms.is_stored;
        if !may_restore {
            return None;
        }
        let pages = sequence.stored / page_tokens..sequence.cacheable(sequence.reusable()) / page_tokens;
        Some(Query { tokens: sequence.cache_tokens(page_tokens), pages, keys: &sequence.usable })
    }

    /// The query for a session that has just been [resumed](Self::resume).
    pub(in crate::serve) fn resume_query<'a>(&'a self, resume: &'a Resume) -> Option<Query<'a>> {
        let sequence = self.sequences.get(&resume.session)?;
        let page_tokens = self.pages.page_tokens();
        let pages = sequence.stored / page_tokens..resume.tokens.len() / page_tokens;
        let tokens = cache_tokens(&resume.tokens, &resume.images, resume.terms.owner, page_tokens);
        let query = Query { tokens, pages, keys: &sequence.usable };
        (resume.terms.is_stored && resume.tokens.len() < self.kv_tokens()).then_some(query)
    }

    /// Queues a request whose only purpose is to allocate the pages that a resumed session will be restored into.
    pub(in crate::serve) fn ask_for_restore(&mut self, id: RequestId, resume: &Resume) {
        let &Resume { session, capacity, terms, ref tokens, .. } = resume;
        self.requeue(session);
        self.ask_with(Request { id, session, capacity, past: 0, tokens: tokens.clone(), every_row: false }, terms);
    }

    /// Prepares a newly admitted session for restoring `pages`. If the pools lack space, requeues the session and
    /// returns `None`.
    pub(in crate::serve) fn begin_restore(&mut self, session: SessionId, pages: &Range<usize>) -> Option<Targets> {
        let sequence = self.sequences.get_mut(&session)?;
        let targets = self.pages.begin_restore(&mut sequence.table, pages.start, pages.end);
        sequence.in_batch = targets.is_some();
        if targets.is_none() {
            self.requeue(session);
        }
        targets
    }

    /// Caches the `restored` pages and requeues the session. `restored` is empty if the restore failed.
    pub(in crate::serve) fn end_restore(&mut self, session: SessionId, restored: Vec<(u64, Origin)>) {
        if !restored.is_empty()
            && let Some(sequence) = self.sequences.get_mut(&session)
        {
            let start = sequence.arrangements.len();
            sequence.arrangements.extend(restored.iter().map(|(key, _)| *key));
            let tokens = cache_tokens(&sequence.tokens, &sequence.images, sequence.owner, self.pages.page_tokens());
            self.pages.end_restore(&mut sequence.table, &tokens, start, restored);
        }
        self.requeue(session);
        self.left_batch(session);
    }

    /// Releases a session's pages, and undoes the start of its request.
    pub(in crate::serve) fn requeue(&mut self, session: SessionId) {
        let Some(sequence) = self.sequences.get_mut(&session) else { return };
        sequence.release(&mut self.pages);
        if let Some(request) = sequence.request.as_mut().filter(|request| request.started) {
            request.started = false;
            request.starts -= 1;
        }
        self.note_release();
    }
}
