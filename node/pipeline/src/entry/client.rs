//! One request at its entry node: its tokens, its current attempt, and recovery when an attempt fails.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_common::rounding::WireMode;
use coel_store::{NodeId, Slot};

use super::attempt::{Attempt, Break, Goal, Progress};
use super::moves::Stay;
use super::router::{Needs, Review, Router};
use super::standby::Standby;
use super::{Advance, Context, EntryEffect, Failure, Reply};
use crate::images::Images;
use crate::message::{AdapterVersion, Body, CacheOwner, Fault, Message, Open, RequestId, Tally};
use crate::route::{Candidate, Route};
use crate::settings::{CHUNK_ROWS_MAX, TOKENS_MAX};
use crate::tokens::Tokens;
use crate::wire::OPAQUE_BYTES_MAX;

/// The interval at which a decoding request compares its route with all others.
const REVIEW_PERIOD: Duration = Duration::from_secs(5);
/// Consecutive failed attempts that are retried without backoff.
const IMMEDIATE_RETRIES: u32 = 2;
/// The initial backoff, which doubles with each further failure.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const BACKOFF_DOUBLINGS_MAX: u32 = 16;
/// The silence timeout doubles with each attempt that timed out, at most this many times.
const SILENCE_DOUBLINGS_MAX: u32 = 2;
/// While no attempt is open, leases are renewed this many times per lease period.
const RENEWALS_PER_LEASE: u32 = 8;

/// An advance that has not been answered.
#[derive(Debug)]
struct Pending {
    end: usize,
    /// The `verified` that this advance was sent with. The request's may have grown since.
    verified: Option<usize>,
    query: Vec<u8>,
    rows_wanted: usize,
    cached_tokens: usize,
    tally: Tally,
}

/// The reason for a wait, which decides the timeout that it counts against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    Route,
    Experts,
    /// Has no timeout: the oldest request is never evicted, so every request gets its turn.
    Memory,
}

/// The backoff between two attempts.
#[derive(Debug)]
struct Pause {
    /// The time up to which this pause has been added to the request's waiting time.
    counted_until: Instant,
    retry_at: Instant,
    wait: Wait,
    /// The failure that ended the last attempt.
    cause: String,
}

#[derive(Debug)]
pub(super) struct Client {
    id: RequestId,
    model: u64,
    adapter: Option<AdapterVersion>,
    capacity: usize,
    tokens: Tokens,
    /// The length of the prompt's cached prefix on each stage, as reported before the request was placed.
    pub held: BTreeMap<Slot, usize>,
    pub preferred: Vec<Slot>,
    may_store: bool,
    is_open_ended: bool,
    quality: WireMode,
    /// The `verified` of the latest advance.
    verified: Option<usize>,
    /// Consecutive advances, oldest first.
    pending: VecDeque<Pending>,
    attempt: Option<Attempt>,
    attempts: u32,
    /// The stages of the latest attempt, which may hold a session.
    stages: Vec<Candidate>,
    route: Arc<Route>,
    /// Set if the caller chose a route with `place`, before the first advance. Only such requests can be moved.
    stay: Option<Stay>,
    /// The progress of a prefill that the caller runs itself.
    pub local_position: usize,
    reviewed_at: Instant,
    renewed_at: Instant,
    /// The positions that the last stage has acknowledged, in any attempt.
    computed: usize,
    /// The number of computed positions that the stages know to be final, and so may have in their prefix caches.
    cacheable: usize,
    /// Whether any chunk was sent. After that, positions held by the stages no longer count as prefix cache hits.
    has_streamed: bool,
    pause: Option<Pause>,
    failovers: u32,
    /// Whether the next attempt that opens counts as a failover.
    is_failing_over: bool,
    /// Failed attempts since `computed` last grew. `silences` counts those that timed out, and `waited` is the time
    /// spent waiting in the same period.
    failures: u32,
    silences: u32,
    waited: Duration,
    /// Time spent waiting for experts, over the whole request.
    waited_for_experts: Duration,
    /// The start of the current attempt, if it follows a wait for experts and has made no progress. If the experts are
    /// still unavailable, the attempt's duration counts as waiting time.
    retried_at: Option<Instant>,
    /// Stages that would refuse this advance again.
    refusals: BTreeMap<Slot, Failure>,
    standby: Standby,
}

/// The number of positions before `end` that no rollback or failover will recompute. It excludes the last verified
/// token, whose output may still be needed.
fn settled(end: usize, verified: Option<usize>) -> usize {
    verified.map_or(end, |verified| end.min(verified.saturating_sub(1)))
}

impl Client {
    pub fn new(id: RequestId, model: u64, adapter: Option<AdapterVersion>, capacity: usize, now: Instant) -> Self {
        Self {
            id,
            model,
            adapter,
            capacity: capacity.min(TOKENS_MAX),
            tokens: Tokens::default(),
            held: BTreeMap::new(),
            preferred: Vec::new(),
            may_store: true,
            is_open_ended: false,
            quality: WireMode::EXACT,
            verified: None,
            pending: VecDeque::new(),
            attempt: None,
            attempts: 0,
            stages: Vec::new(),
            route: Arc::default(),
            stay: None,
            local_position: 0,
            reviewed_at: now,
            renewed_at: now,
            computed: 0,
            cacheable: 0,
            has_streamed: false,
            pause: None,
            failovers: 0,
            is_failing_over: false,
            failures: 0,
            silences: 0,
            waited: Duration::ZERO,
            waited_for_experts: Duration::ZERO,
            retried_at: None,
            refusals: BTreeMap::new(),
            standby: Standby::new(id, model, adapter),
        }
    }

    pub fn keep_off_disk(&mut self) {
        self.may_store = false;
        self.standby.may_store = false;
    }

    pub fn set_quality(&mut self, quality: WireMode) {
        self.quality = quality;
        self.standby.quality = quality;
    }

    pub fn set_open_ended(&mut self) {
        self.is_open_ended = true;
    }

    pub fn set_images(&mut self, images: Arc<Images>) {
        let owner = self.tokens.owner;
        self.tokens = Tokens::new(images);
        self.tokens.owner = owner;
    }

    pub fn set_owner(&mut self, owner: Option<CacheOwner>) {
        self.tokens.owner = owner;
        self.standby.owner = owner;
    }

    pub fn position(&self) -> Option<usize> {
        self.attempt.as_ref()?.position()
    }

    pub fn is_waiting(&self) -> bool {
        !self.pending.is_empty() && self.pause.is_some()
    }

    fn has_drafts(&self) -> bool {
        self.verified.is_some_and(|verified| verified < self.tokens.len())
    }

    fn needs(&self) -> Needs<'_> {
        Needs {
            tokens: Some(&self.tokens),
            capacity: self.capacity,
            held: Some(&self.held),
            preferred: &self.preferred,
            previous: &self.stages,
            warm: self.standby.warm(),
            excluded: self.refusals.keys().copied().collect(),
        }
    }

    pub fn place(&mut self, tokens: &[u32], moves: u32, router: &mut Router, now: Instant) -> Option<Route> {
        self.stay = Some(Stay::new(moves, tokens.len(), now));
        self.tokens.splice(0, tokens);
        let chain = router.choose(&self.needs(), now)?;
        let route = Route::through(&chain);
        self.stages = chain.into_iter().cloned().collect();
        router.occupy(self.id, &self.stages, tokens.len());
        Some(route)
    }

    pub fn note_computed(&mut self, position: usize, tokens: &[u32]) {
        self.tokens.splice(position, tokens);
        self.computed = self.tokens.len();
        self.cacheable = self.tokens.len();
    }

    /// The positions that are being computed, from the first one that is not reported as done.
    fn work(&self) -> Range<usize> {
        let (reported, end) = match &self.attempt {
            Some(attempt) => (attempt.position().unwrap_or(0), attempt.held_by_all()),
            // The caller runs the request itself.
            None if self.attempts == 0 && self.pending.is_empty() => (self.local_position, self.tokens.len()),
            None => (0, 0),
        };
        let start = reported.max(self.computed);
        start..end.max(start)
    }

    /// Whether it should move to one of the stages that have just `improved`, or to any stage if a review is due.
    pub fn is_outdone(&mut self, improved: &[Slot], router: &Router, now: Instant) -> bool {
        // Link times, queues and penalties can change without any stage improving, hence the periodic review. Reviews
        // start only after prefill, so that they cannot keep restarting it.
        let final_tokens = self.verified.unwrap_or(self.tokens.len());
        let is_decoding = self.computed > 0 && self.computed + 1 >= final_tokens;
        let is_review = is_decoding && now >= self.reviewed_at + REVIEW_PERIOD;
        if is_review || !is_decoding {
            self.reviewed_at = now;
        }
        let work = self.work();
        let Some(stay) = &mut self.stay else { return false };
        stay.observe(work, now);
        if self.stages.is_empty() || (!is_review && improved.is_empty()) {
            return false;
        }
        let Some(gain_min) = stay.gain_min() else { return false };
        let row_time: Duration = self.stages.iter().map(|stage| stage.prefill).sum();
        let review = Review { done: stay.done(row_time, now), gain_min, is_decoding };
        let is_new =
            |slot: Slot| (is_review || improved.contains(&slot)) && self.stages.iter().all(|own| own.hop.slot != slot);
        let best = router.reconsider(&self.needs(), review, now).unwrap_or_default();
        best.iter().any(|stage| is_new(stage.hop.slot))
    }

    pub fn advance(&mut self, advance: Advance<'_>, cx: &mut Context<'_>) {
        let Advance { position, tokens, query, rows_wanted, verified } = advance;
        let rows_wanted = rows_wanted.max(1);
        let end = position.saturating_add(tokens.len());
        let extends_pending = verified.is_some() && position == self.tokens.len();
        if !self.pending.is_empty() && !extends_pending {
            // Replies to the superseded advances must not be mistaken for this one's.
            self.pending.clear();
            if let Some(attempt) = &mut self.attempt {
                let is_cancelled = attempt.cancel(position, cx);
                if !is_cancelled {
                    self.attempt = None;
                }
            }
        }
        if self.pending.is_empty() {
            self.pause = None;
        }
        let checked = self.check(position, tokens.len(), query.len(), rows_wanted);
        let verified = verified.map(|verified| verified.min(end));
        self.pending.push_back(Pending {
            end,
            verified,
            query,
            rows_wanted,
            cached_tokens: 0,
            tally: Tally::default(),
        });
        if let Err(failure) = checked {
            return self.fail(failure, cx);
        }
        if position < self.tokens.len() {
            self.standby.rewind(position, cx);
        }
        self.tokens.splice(position, tokens);
        self.computed = self.computed.min(position);
        self.cacheable = self.cacheable.min(position);
        self.verified = verified;
        // The request has outgrown this route. Sending the tokens would make every stage refuse them, including stages
        // that have space and are needed for the next route.
        if self.tokens.len() > self.route.kv_tokens {
            self.attempt = None;
        }
        match &mut self.attempt {
            Some(attempt) => {
                attempt.rewind(position);
                self.stream(cx);
            }
            None => self.reopen(cx),
        }
    }

    fn check(&self, position: usize, tokens: usize, query_bytes: usize, rows_wanted: usize) -> Result<(), Failure> {
        let known = self.tokens.len();
        if position > known {
            let why = format!("cannot advance from position {position}: the request has {known} tokens");
            return Err(Failure::Internal(why));
        }
        if rows_wanted > tokens.min(CHUNK_ROWS_MAX) {
            let why = format!(
                "a query needs {rows_wanted} rows of an advance by {tokens} tokens; the limit is {CHUNK_ROWS_MAX}"
            );
            return Err(Failure::Internal(why));
        }
        if query_bytes > OPAQUE_BYTES_MAX {
            let why = format!("a query has {query_bytes} bytes; the limit is {OPAQUE_BYTES_MAX}");
            return Err(Failure::Internal(why));
        }
        if position + tokens > self.capacity {
            return Err(Failure::TooLong { limit: self.capacity });
        }
        Ok(())
    }

    /// Ends all pending advances, and the attempt.
    fn fail(&mut self, failure: Failure, cx: &mut Context<'_>) {
        self.attempt = None;
        while !self.pending.is_empty() {
            self.finish(Err(failure.clone()), cx);
        }
    }

    /// Ends the oldest pending advance.
    fn finish(&mut self, result: Result<Reply, Failure>, cx: &mut Context<'_>) {
        self.pending.pop_front();
        self.pause = None;
        self.refusals.clear();
        self.note_progress();
        cx.effects.push(EntryEffect::Finished { request: self.id, result });
    }

    fn note_progress(&mut self) {
        self.failures = 0;
        self.silences = 0;
        self.waited = Duration::ZERO;
        self.retried_at = None;
    }

    fn stream(&mut self, cx: &mut Context<'_>) {
        let Some(attempt) = &mut self.attempt else { return };
        for pending in &self.pending {
            let query = Some((pending.query.as_slice(), pending.rows_wanted));
            let goal = Goal { tokens: &self.tokens, end: pending.end, query, verified: self.verified };
            cx.stats.positions_replayed += attempt.stream(goal, self.computed, cx) as u64;
            if attempt.held_by_all() < pending.end {
                break;
            }
        }
        self.has_streamed |= attempt.has_streamed();
    }

    /// Opens an attempt for the pending advances, keeps waiting, or gives up.
    fn reopen(&mut self, cx: &mut Context<'_>) {
        let Some(oldest) = self.pending.front() else { return };
        // Stages may reuse these positions from their caches. The rows that the query needs are always computed.
        let offered = settled(oldest.end - oldest.rows_wanted, self.verified);
        if cx.router.topology.model.is_some_and(|model| model != self.model) {
            return self.fail(Failure::ModelChanged, cx);
        }
        if let Some(pause) = &mut self.pause {
            let elapsed = cx.now.saturating_duration_since(pause.counted_until);
            pause.counted_until = cx.now;
            let waited = match pause.wait {
                Wait::Route => {
                    self.waited += elapsed;
                    self.waited
                }
                Wait::Experts => {
                    self.waited_for_experts += elapsed;
                    self.waited_for_experts
                }
                Wait::Memory => self.waited,
            };
            if waited >= cx.settings.wait_max {
                let has_route = cx.router.choose(&Needs::default(), cx.now).is_some();
                let why = if has_route { pause.cause.clone() } else { cx.router.topology.no_route().to_string() };
                let failure = Failure::Unavailable { waited, why };
                return self.fail(failure, cx);
            }
            if cx.now < pause.retry_at {
                return;
            }
        }
        let Some(chain) = cx.router.choose(&self.needs(), cx.now) else { return self.lack_route(cx) };
        self.route = Arc::new(Route::through(&chain));
        let stages = chain.into_iter().cloned().collect();
        self.move_to(stages, cx);
        self.attempts += 1;
        let open = Open {
            model: self.model,
            adapter: self.adapter,
            images: self.tokens.images().clone(),
            hops: self.route.hops.clone(),
            capacity: self.capacity.min(self.route.kv_tokens) as u32,
            standby: false,
            tokens: self.tokens.as_slice()[..offered].to_vec(),
            held: Vec::new(),
            lineage: 0,
            provenance: Vec::new(),
            may_store: self.may_store,
            is_open_ended: self.is_open_ended,
            owner: self.tokens.owner,
            quality: self.quality,
            tally: Tally::default(),
        };
        let follows_expert_wait = self.pause.as_ref().is_some_and(|pause| pause.wait == Wait::Experts);
        self.retried_at = follows_expert_wait.then_some(cx.now);
        self.attempt = Some(Attempt::open(self.id, self.attempts, open, cx));
        self.pause = None;
        self.stream(cx);
    }

    /// Fails the request if routes exist but none accepts it. If there is no route at all, waits for one.
    fn lack_route(&mut self, cx: &mut Context<'_>) {
        // Look for a route regardless of refusals, and failing that of length too, to learn why none was accepted.
        let fitting = Needs { tokens: Some(&self.tokens), ..Needs::default() };
        let chain = cx.router.choose(&fitting, cx.now).or_else(|| cx.router.choose(&Needs::default(), cx.now));
        let Some(chain) = chain else {
            if self.pause.as_ref().is_none_or(|pause| pause.wait == Wait::Memory) {
                let cause = cx.router.topology.no_route().to_string();
                cx.effects.push(EntryEffect::Interrupted { request: self.id, cause: cause.clone() });
                self.pause = Some(Pause { counted_until: cx.now, retry_at: cx.now, wait: Wait::Route, cause });
            }
            return;
        };
        let refusal = chain.iter().find_map(|stage| self.refusals.get(&stage.hop.slot)).cloned();
        let failure = refusal.unwrap_or(Failure::TooLong { limit: cx.router.topology.context().unwrap_or(0) });
        // The drafts alone may exceed the pool, or need the missing experts.
        let is_for_drafts =
            self.has_drafts() && matches!(failure, Failure::TooLong { .. } | Failure::ExpertsMissing(_));
        self.fail(if is_for_drafts { Failure::DraftsRefused } else { failure }, cx);
    }

    /// Closes the sessions on all stages but these.
    fn move_to(&mut self, stages: Vec<Candidate>, cx: &mut Context<'_>) {
        let mut abandoned = self.stages.iter().map(|stage| stage.hop.slot).collect::<Vec<_>>();
        abandoned.retain(|&slot| stages.iter().all(|stage| stage.hop.slot != slot));
        if !abandoned.is_empty() {
            self.is_failing_over = true;
            self.standby.stop(cx);
        }
        for slot in abandoned {
            cx.send(slot, self.id, self.attempts, Body::Close);
        }
        cx.router.occupy(self.id, &stages, self.tokens.len());
        self.stages = stages;
    }

    pub fn receive(&mut self, from: NodeId, message: Message, cx: &mut Context<'_>) {
        // Standbys are primed under a request id of their own.
        if message.request != self.id {
            return self.standby.receive(from, message, &self.tokens, cx);
        }
        let Some(attempt) = &mut self.attempt else { return };
        let progress = match attempt.receive(from, message, cx.now) {
            Ok(Some(progress)) => progress,
            Ok(None) => return,
            Err(broken) => return self.recover(broken, cx),
        };
        self.renewed_at = cx.now;
        let Some(pending) = self.pending.front_mut() else { return };
        match progress {
            Progress::Opened(tally) => {
                pending.tally.add(tally);
                if self.is_failing_over {
                    self.is_failing_over = false;
                    self.failovers += 1;
                    cx.stats.failovers += 1;
                }
                if !self.has_streamed {
                    pending.cached_tokens = attempt.held_by_all();
                }
            }
            Progress::Done { end, answer, tally } => {
                pending.tally.add(tally);
                self.cacheable = self.cacheable.max(settled(end, pending.verified));
                if end == pending.end {
                    let tally = mem::take(&mut pending.tally);
                    let cached_tokens = pending.cached_tokens;
                    let route = self.route.clone();
                    let reply = Reply { answer, tally, cached_tokens, route, failovers: self.failovers };
                    self.finish(Ok(reply), cx);
                }
                if end > self.computed {
                    self.computed = end;
                    self.note_progress();
                }
            }
        }
        self.stream(cx);
    }

    pub fn link_broken(&mut self, node: NodeId, cx: &mut Context<'_>) {
        self.standby.link_broken(node, cx);
        if let Some(Err(broken)) = self.attempt.as_ref().map(|attempt| attempt.link_broken(node)) {
            self.recover(broken, cx);
        }
    }

    pub fn tick(&mut self, cx: &mut Context<'_>) {
        let silence = cx.settings.silence * (1 << self.silences.min(SILENCE_DOUBLINGS_MAX));
        match self.attempt.as_mut().map(|attempt| attempt.tick(silence, cx)) {
            Some(Ok(())) => {}
            Some(Err(broken)) => self.recover(broken, cx),
            None => self.reopen(cx),
        }
        let is_opened = self.attempt.as_ref().is_some_and(Attempt::is_opened);
        if !is_opened && cx.now.saturating_duration_since(self.renewed_at) >= cx.settings.lease / RENEWALS_PER_LEASE {
            self.renewed_at = cx.now;
            for stage in &self.stages {
                if cx.router.topology.usable(&stage.hop).is_some() {
                    cx.send(stage.hop.slot, self.id, self.attempts, Body::Renew);
                }
            }
        }
        let stages = if is_opened { self.stages.as_slice() } else { &[] };
        self.standby.tick(stages, &self.tokens.as_slice()[..self.cacheable], self.tokens.images(), cx);
    }

    /// Penalizes the stage or link that failed an attempt, and retries. An idle request retries at its next advance.
    fn recover(&mut self, broken: Break, cx: &mut Context<'_>) {
        // Drafts never wait for unavailable experts, because the draft that needs them may be rejected anyway.
        if self.has_drafts() && matches!(broken, Break::Fault(_, Fault::RefusesDrafts | Fault::ExpertsAway(_))) {
            return self.fail(Failure::DraftsRefused, cx);
        }
        let Some(Attempt { hops, .. }) = self.attempt.take() else { return };
        let node_before = |hop: usize| hop.checked_sub(1).map_or(self.id.entry, |before| hops[before].slot.node);
        let (Break::Fault(hop, _) | Break::Link(hop) | Break::Silent(hop, _) | Break::Gone(hop)) = broken;
        let slot = hops[hop].slot;
        let stage = cx.router.topology.describe(&hops[hop]);
        let unreachable = hops.get(hop + 1).filter(|_| matches!(broken, Break::Fault(_, Fault::Unreachable)));
        let wait = match broken {
            Break::Fault(_, Fault::ExpertsAway(_)) => Wait::Experts,
            Break::Fault(_, Fault::Evicted) => Wait::Memory,
            _ => Wait::Route,
        };
        self.is_failing_over |= wait == Wait::Route;
        let why = match broken {
            Break::Gone(_) => "the node is down or no longer runs them".to_owned(),
            Break::Link(_) => {
                cx.router.stage_failed(slot, cx.now);
                cx.router.link_failed(self.id.entry, slot.node, cx.now);
                "the connection broke".to_owned()
            }
            Break::Silent(_, silence) => {
                cx.router.stage_failed(slot, cx.now);
                cx.router.link_failed(node_before(hop), slot.node, cx.now);
                self.silences += 1;
                self.waited += silence;
                format!("no reply for {} s", silence.as_secs())
            }
            Break::Fault(_, fault) => {
                self.blame(&fault, slot, hops.get(hop + 1).map(|next| next.slot), &stage, cx);
                fault.to_string()
            }
        };
        cx.stats.retries += 1;
        let cause = match unreachable {
            Some(next) => format!("{}: the stage before cannot reach it", cx.router.topology.describe(next)),
            None => format!("{stage}: {why}"),
        };
        cx.effects.push(EntryEffect::Interrupted { request: self.id, cause: cause.clone() });
        self.failures += 1;
        let backoff = match self.failures.checked_sub(IMMEDIATE_RETRIES + 1) {
            Some(doublings) => PAUSE_MIN * (1 << doublings.min(BACKOFF_DOUBLINGS_MAX)),
            None => Duration::ZERO,
        };
        let retry_at = cx.now + backoff.min(cx.settings.pause_max);
        let counted_until = match self.retried_at.take() {
            Some(retried_at) if wait == Wait::Experts => retried_at,
            _ => cx.now,
        };
        self.pause = Some(Pause { counted_until, retry_at, wait, cause });
        self.reopen(cx);
    }

    /// Penalizes the stage or link behind a fault, or excludes the stage if it would refuse this advance again.
    fn blame(&mut self, fault: &Fault, slot: Slot, next: Option<Slot>, stage: &str, cx: &mut Context<'_>) {
        let refusal = match fault {
            // These faults penalize a stage only if they keep happening.
            Fault::Evicted | Fault::Lost | Fault::RefusesDrafts if self.failures < IMMEDIATE_RETRIES => return,
            Fault::Evicted
            | Fault::Lost
            | Fault::RefusesDrafts
            | Fault::NotServing
            | Fault::Busy
            | Fault::ExpertsAway(_) => {
                return cx.router.stage_failed(slot, cx.now);
            }
            Fault::Unreachable => {
                cx.router.link_failed(slot.node, next.map_or(self.id.entry, |next| next.node), cx.now);
                return cx.router.stage_failed(next.unwrap_or(slot), cx.now);
            }
            Fault::ExpertsMissing(why) => Failure::ExpertsMissing(why.clone()),
            Fault::TooLong { limit } => Failure::TooLong { limit: *limit as usize },
            Fault::Internal(why) => Failure::Internal(format!("{stage}: {why}")),
        };
        self.refusals.insert(slot, refusal);
    }

    pub fn confirm(&self, rows: usize, cx: &mut Context<'_>) {
        // Beyond `computed`, or before the attempt has opened, a stage may still hold rejected drafts.
        if self.has_drafts() && self.attempt.as_ref().is_some_and(Attempt::is_opened) {
            let rows = rows.min(self.computed) as u32;
            for stage in &self.stages {
                cx.send(stage.hop.slot, self.id, self.attempts, Body::Confirm { rows });
            }
        }
    }

    pub fn close(mut self, cx: &mut Context<'_>) {
        self.tokens.splice(self.computed, &[]);
        cx.router.remember(&self.tokens, &self.stages);
        self.move_to(Vec::new(), cx);
    }
}
