//! Resumes sessions from the prefix cache, and connects requests to its [disk tier](crate::serve::tier).

use std::{mem, ops::Range, time::Instant};

use coel_kernels::images::ImageLayout;

use super::Batches;
use crate::serve::{
    admission::{Admission, Held},
    disk::ModelCache,
    error::EngineError,
    executor::Executor,
    ids::{RequestId, SessionId},
    images::{CacheOwner, cache_tokens},
    jobs::JobReply,
    lineage::Lineage,
    prompt_watch::{Lookup, Obstacle},
    requests::Resume,
    results::Resumed,
    tier::{Hit, Memory, Outcome, Tier},
};

/// A prompt's attempts to restore a prefix.
pub(super) struct Attempts {
    /// The most pages that the next attempt may restore. Every attempt lowers this limit, which bounds the retries.
    pages_max: usize,
    is_running: bool,
    restored_tokens: usize,
    has_failed: bool,
}

impl Attempts {
    pub(super) const NONE: Self =
        Self { pages_max: usize::MAX, is_running: false, restored_tokens: 0, has_failed: false };

    fn begin(&mut self, session: SessionId, hit: Hit, admission: &mut Admission, tier: &mut Tier) {
        tracing::debug!(?session, pages = ?hit.pages, "restoring a prefix from the disk cache");
        // No further attempt is allowed, unless this one fails and reports a new limit.
        self.pages_max = 0;
        if let Some(targets) = admission.begin_restore(session, &hit.pages) {
            self.is_running = true;
            tier.restore(session, hit, targets);
        }
    }

    fn end(&mut self, outcome: &Outcome, page_tokens: usize) {
        if !self.is_running {
            // The restore was begun by a request that has been cancelled.
            return;
        }
        self.is_running = false;
        match outcome {
            Outcome::Restored(pages) => self.restored_tokens = pages.len() * page_tokens,
            Outcome::Failed { pages_max } => {
                self.pages_max = *pages_max;
                self.has_failed = true;
            }
        }
    }

    /// Describes the lookup of a session that took `cached` tokens from the cache.
    pub(super) fn lookup(&self, admission: &Admission, session: SessionId, cached: usize, uses_disk: bool) -> Lookup {
        let (earlier_tokens, unusable_tokens) = admission.imperfect_hits(session, cached);
        let obstacle = Obstacle::of(self.has_failed, unusable_tokens, uses_disk);
        Lookup { disk_tokens: self.restored_tokens.min(cached), earlier_tokens, obstacle }
    }

    /// Allows another restore after the pools have been emptied.
    fn renew(&mut self) {
        *self = Self { has_failed: self.has_failed, ..Self::NONE };
    }
}

pub(super) struct OpenResume {
    resume: Resume,
    reply: JobReply<Resumed>,
    /// The admission request that allocates pages for a restore.
    request: Option<RequestId>,
    /// The tokens that the session itself held at the first attempt, without any from the cache.
    own_tokens: Option<usize>,
    attempts: Attempts,
}

impl OpenResume {
    fn cancel_request(&mut self, admission: &mut Admission) {
        if let Some(id) = self.request.take() {
            admission.cancel(self.resume.session, id);
        }
    }
}

impl Batches {
    /// Starts the disk tier, unless it is running or `cache` is off.
    pub(in crate::serve) fn set_prompt_cache(&mut self, cache: ModelCache) -> Result<(), EngineError> {
        self.store.get_or_insert_with(|| (cache.clone(), cache.generation()));
        if self.tier.is_none() && cache.is_enabled() && !self.state.layers().is_empty() {
            let tier = Tier::start(&self.state, cache);
            self.tier = Some(tier.map_err(|error| EngineError::Start(error.to_string()))?);
            self.admission.collect_chains();
        }
        Ok(())
    }

    /// Empties the prefix cache in memory too, once the one on disk has been cleared.
    fn follow_clears(&mut self) {
        let Some((cache, known)) = &mut self.store else { return };
        let generation = cache.generation();
        if *known != generation {
            *known = generation;
            if let Some(tier) = &mut self.tier {
                tier.begin_generation(generation);
            }
            self.admission.clear_cache();
        }
    }

    pub(super) fn note_prompt(&mut self, tokens: &[u32], images: &ImageLayout, owner: Option<CacheOwner>) {
        self.follow_clears();
        let page_tokens = self.state.settings.page_tokens;
        if let Some(tier) = &mut self.tier {
            tier.note_prompt(&cache_tokens(tokens, images, owner, page_tokens));
        }
    }

    /// Queues a request to resume a session.
    pub(in crate::serve) fn resume(&mut self, resume: Resume, reply: JobReply<Resumed>) {
        self.note_prompt(&resume.tokens, &resume.images, resume.terms.owner);
        self.resumes.push(OpenResume { resume, reply, request: None, own_tokens: None, attempts: Attempts::NONE });
    }

    pub(super) fn serve_resumes(&mut self) {
        for mut open in mem::take(&mut self.resumes) {
            let session = open.resume.session;
            // The session may already have been dropped. Recreating it here would leak it.
            if open.reply.is_closed() {
                open.cancel_request(&mut self.admission);
                continue;
            }
            if open.request.is_some() || self.admission.is_in_batch(session) {
                self.resumes.push(open);
                continue;
            }
            let Held { tokens: held, cached, key, origin } =
                self.admission.resume(&open.resume, self.state.arrangement().id);
            // Count from the first attempt, so that tokens restored since then count as cached.
            let own_tokens = *open.own_tokens.get_or_insert(held - cached);
            let cached = held.saturating_sub(own_tokens);
            let on_disk = self.tier.as_ref().zip(self.admission.resume_query(&open.resume));
            let uses_disk = on_disk.is_some();
            let disk_has_more =
                on_disk.is_some_and(|(tier, query)| tier.find(&query, open.attempts.pages_max).is_some());
            if disk_has_more {
                let id = self.new_id();
                open.request = Some(id);
                self.admission.ask_for_restore(id, &open.resume);
                self.resumes.push(open);
                continue;
            }
            self.state.count(|activity| activity.cached_tokens += cached as u64);
            let lookup = open.attempts.lookup(&self.admission, session, cached, uses_disk);
            let _ = open.reply.send(Ok(Resumed { held, cached, lineage: self.state.lineage(key), origin, lookup }));
        }
    }

    /// Begins a restore for a request that has just started, if the disk has a longer prefix than memory. Returns
    /// whether the request must not be scheduled.
    pub(super) fn restores_first(&mut self, id: RequestId, session: SessionId) -> bool {
        let Self { tier: Some(tier), admission, resumes, requests, .. } = self else { return false };
        if let Some(open) = resumes.iter_mut().find(|open| open.request == Some(id)) {
            let pages_max = mem::take(&mut open.attempts.pages_max);
            match admission.resume_query(&open.resume).and_then(|query| tier.find(&query, pages_max)) {
                Some(hit) => open.attempts.begin(session, hit, admission, tier),
                None => admission.requeue(session),
            }
            // A session counts as in a batch while it is being restored.
            let is_restoring = admission.is_in_batch(session);
            if !is_restoring {
                open.cancel_request(admission);
            }
            return true;
        }
        // Stages after the first restore only during a resume. A restore releases the session's pages, which on such a
        // stage would evict the running request.
        let Some(request) = requests.get_mut(&id) else { return false };
        let is_later_stage = request.rows.is_some();
        if is_later_stage {
            return false;
        }
        let Some(hit) = admission.query(session).and_then(|query| tier.find(&query, request.attempts.pages_max)) else {
            return false;
        };
        request.attempts.begin(session, hit, admission, tier);
        true
    }

    /// Handles the disk's replies.
    pub(super) fn receive_records(&mut self, executor: &mut Executor) {
        self.follow_clears();
        let Some(tier) = &mut self.tier else { return };
        let page_tokens = self.state.settings.page_tokens;
        let ended = tier.receive(&mut Memory { executor, saved_rows: self.saved_rows.as_mut() });
        for (session, outcome) in ended {
            for request in self.requests.values_mut().filter(|request| request.session == session) {
                request.attempts.end(&outcome, page_tokens);
            }
            for open in self.resumes.iter_mut().filter(|open| open.resume.session == session) {
                open.attempts.end(&outcome, page_tokens);
                open.cancel_request(&mut self.admission);
            }
            let restored = if let Outcome::Restored(pages) = outcome { pages } else { Vec::new() };
            tracing::debug!(?session, pages = restored.len(), "a restore has ended");
            self.admission.end_restore(session, restored);
        }
    }

    /// See [`Tier::send`]. Without a disk tier, a flush ends at once.
    pub(in crate::serve) fn send_records(&mut self, executor: &mut Executor, flushes: bool, now: Instant) -> bool {
        let Some(tier) = &mut self.tier else { return flushes };
        tier.send(&mut self.admission, &mut Memory { executor, saved_rows: self.saved_rows.as_mut() }, flushes, now)
    }

    /// See [`Tier::deadline`].
    pub(in crate::serve) fn write_deadline(&self) -> Option<Instant> {
        self.tier.as_ref()?.deadline()
    }

    /// Like [`replace_pool`](Self::replace_pool), but keeps the cached pages that fit, and moves them on the device.
    pub(in crate::serve) fn resize_pool(&mut self, executor: &mut Executor, pages: usize) {
        let (stopped, carried) = self.admission.resize_pool(pages);
        stopped.into_iter().for_each(|id| self.stop(id));
        if let Some(rows) = &mut self.saved_rows {
            let (_, full_pages) = &carried[0];
            rows.keep(full_pages);
        }
        executor.carry_kv(pages, &carried);
        self.fit_requests();
    }

    /// Drops the disk tier's work after the pools have been emptied.
    pub(super) fn reset_tier(&mut self) {
        self.admission.take_chains();
        if let Some(tier) = &mut self.tier {
            tier.reset();
        }
        self.requests.values_mut().for_each(|request| request.attempts.renew());
        for open in &mut self.resumes {
            open.cancel_request(&mut self.admission);
        }
    }

    /// A session's output rows at `positions`, and the lineage of all the rows that it holds. `None` if some positions
    /// are not stored. The last stage saves no rows, and returns an empty list.
    pub(in crate::serve) fn saved(
        &mut self,
        session: SessionId,
        positions: Range<usize>,
    ) -> Option<(Vec<f32>, Lineage)> {
        let (table, key) = self.admission.stored(session, positions.end)?;
        let Some(saved_rows) = &self.saved_rows else { return Some((Vec::new(), self.state.lineage(key))) };
        let missing_page = match saved_rows.read(table, positions) {
            Ok(rows) => return Some((rows, self.state.lineage(key))),
            Err(index) => index,
        };
        // This page has no output rows, because it was stored by a stage with a different last layer. Hide it, so that
        // the next resume stops before it.
        let tokens = self.admission.hide_page(session, missing_page);
        if let Some(tier) = &mut self.tier {
            tier.require_rows(&tokens);
        }
        if !self.admission.is_in_batch(session) {
            self.admission.preempt_idle(session).into_iter().for_each(|id| self.stop(id));
        }
        None
    }
}
