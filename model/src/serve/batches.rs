//! Continuous batching: tracks open requests and steps the batches in flight.
//!
//! One [`turn`](Batches::turn) advances one batch, usually by one layer, so the worker can serve other jobs in between.
//! A second batch may start while the first waits for experts, or is a `long` chunk. [`Admission`] allocates pages, and
//! the scheduler forms the batches.
//!
//! Invariants: a request gets exactly one reply unless it is cancelled. When a batch of several requests fails, each is
//! retried alone, so an error reaches only the requests that cause it.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll, Waker},
    time::{Duration, Instant},
};

use coel_common::CHUNK_ROWS;

use self::{
    long::LongChunks,
    reuse::{Attempts, OpenResume},
    segments::Fetch,
};
use super::{
    admission::{Admission, Request, Role, Start},
    batch::InFlightBatch,
    disk::ModelCache,
    error::EngineError,
    executor::Executor,
    images::check_images,
    jobs::JobReply,
    load::Load,
    requests::{Advance, SessionOptions, StepKind, Terms},
    saved_rows::SavedRows,
    scheduler::{Decision, Limits, RequestId, Scheduler, SessionId},
    state::{Activity, EngineState},
    tier::Tier,
    verify::Verified,
};
use crate::nn::{batch::Want, journal::Journal, mtp::CachedSequence};

mod launch;
mod long;
mod outcome;
mod reuse;
mod row_limit;
mod segments;
mod time_budget;

/// Two batches overlap compute with the wait for experts. More would only make each batch smaller.
const BATCHES_MAX: usize = 2;
/// The maximum number of prefill rows in a mixed prefill and decode batch. Decode is memory-bound, so extra rows are
/// cheap: this many cost about as much as reading the weights.
const PROMPT_ROWS_BESIDE: usize = 64;
/// Rows reserved for decode when batches overlap.
const DECODE_ROWS_KEPT: usize = 32;
/// Time without a batch after which an idle session is preempted, to break a deadlock.
///
/// Sessions that fit the full-attention pool together may not fit a window pool or the state slots. If one caller owns
/// all those sessions and waits for the blocked one, it never closes the others. In a pipeline, two sessions can each
/// hold pages that the other waits for. Decoding sessions are not affected, since they send their next request well
/// within this time.
const IDLE_GRACE: Duration = Duration::from_secs(1);
/// The longest time from the end of a decode step to the request for the next.
const TOKEN_GAP_MAX: Duration = Duration::from_millis(100);

/// The worker's next action after a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Turn {
    /// Take another turn immediately.
    Again,
    /// Wait for a job or an expert reply, until the deadline if there is one.
    Wait(Option<Instant>),
}

/// A session's request with its partial result.
struct OpenRequest {
    session: SessionId,
    options: SessionOptions,
    /// Position of its first token. Earlier positions may need recomputing.
    past: usize,
    /// Position after its last token.
    end: usize,
    /// The next position to compute, once it is admitted.
    position: usize,
    /// Whether it is admitted, but cannot be scheduled until the rows of an image arrive.
    awaits_image: bool,
    kind: StepKind,
    /// The input, `[end - past, residual_width]`, unless the engine takes tokens.
    rows: Option<Vec<f32>>,
    reply: JobReply<Option<Verified>>,
    result: Verified,
    attempts: Attempts,
}

pub(super) struct Batches {
    state: Arc<EngineState>,
    admission: Admission,
    scheduler: Scheduler,
    requests: BTreeMap<RequestId, OpenRequest>,
    /// Round-robin order: the batch that has waited longest is first.
    in_flight: VecDeque<InFlightBatch>,
    next_id: u64,
    /// While set, no new batch starts, but those in flight finish.
    paused: bool,
    /// Pending resumes. Each waits for its session's cancelled request to leave its batch, or for a restore from disk.
    resumes: Vec<OpenResume>,
    /// The disk tier of the prefix cache.
    tier: Option<Tier>,
    /// The disk store and its last seen generation. Set even if the store is turned off.
    store: Option<(ModelCache, u64)>,
    /// Set unless the engine has the model's last layer.
    saved_rows: Option<SavedRows>,
    /// The start of the current stall, in which no batch runs and an idle session blocks a request.
    blocked_since: Option<Instant>,
    /// The journals of sessions that have drafts in recurrent layers.
    journals: BTreeMap<SessionId, Journal>,
    fetches: BTreeMap<SessionId, Vec<Fetch>>,
    load: Load,
    long: LongChunks,
    /// The end of the latest batch.
    completed_at: Option<Instant>,
}

impl Batches {
    pub(super) fn new(state: Arc<EngineState>) -> Self {
        let role = match state.layers().start {
            0 if state.has_head() => Role::Whole,
            0 => Role::First,
            _ => Role::Later,
        };
        let settings = &state.settings;
        let plan = state.cache_plan();
        let admission = Admission::with_windows(settings.kv_tokens, settings.page_tokens, plan.windows())
            .with_state_limit(settings.state_sessions_max);
        let rows = settings.rows_max.clamp(1, CHUNK_ROWS);
        let limits = Limits { rows, prompt_rows_beside: PROMPT_ROWS_BESIDE.min(rows), decode_rows_kept: 0 };
        Self {
            admission: admission.with_state(plan.has_state()).with_role(role).with_keys(state.keys.clone()),
            scheduler: Scheduler::new(limits),
            requests: BTreeMap::new(),
            in_flight: VecDeque::new(),
            next_id: 0,
            paused: false,
            resumes: Vec::new(),
            tier: None,
            store: None,
            saved_rows: (!state.has_head()).then(|| SavedRows::new(state.spec.residual_width(), settings.page_tokens)),
            blocked_since: None,
            journals: BTreeMap::new(),
            fetches: BTreeMap::new(),
            load: Load::default(),
            long: LongChunks::new(&state),
            completed_at: None,
            state,
        }
    }

    /// Queues a request for admission.
    pub(super) fn ask(&mut self, advance: Advance, reply: JobReply<Option<Verified>>) {
        // The session may already have been dropped. Recreating it here would leak it.
        if reply.is_closed() {
            return;
        }
        let Advance { session, capacity, terms, options, past, tokens, rows, kind } = advance;
        let end = past + tokens.len();
        let limit = self.admission.kv_tokens();
        if end > limit {
            let _ = reply.send(Err(EngineError::TooLong { wanted: end, limit }));
            return;
        }
        if let Err(why) = check_images(&options.images, &self.state.spec, end, self.state.whole_rows_max()) {
            let _ = reply.send(Err(EngineError::Call(why.to_string())));
            return;
        }
        if past == 0 {
            self.note_prompt(&tokens, &options.images, terms.owner);
        }
        let id = self.new_id();
        // The scheduler must stop waiting for this session, which may now block on pages.
        self.scheduler.gone(session);
        let every_row = matches!(kind, StepKind::Final { want, watch } if watch || want == Want::All);
        let terms = Terms { floor: kind.floor(end), sampled: kind.sampled(tokens.len()), ..terms };
        self.admission.ask_with(Request { id, session, capacity, past, tokens, every_row }, terms);
        self.admission.set_images(session, options.images.clone());
        let position = past;
        let awaits_image = false;
        let result = Verified::default();
        let attempts = Attempts::NONE;
        let request =
            OpenRequest { session, options, past, end, position, awaits_image, kind, rows, reply, result, attempts };
        self.requests.insert(id, request);
    }

    fn new_id(&mut self) -> RequestId {
        let id = RequestId(self.next_id);
        self.next_id += 1;
        id
    }

    /// A session's page table and images, if it stores its first `positions` positions.
    pub(super) fn sequence(&self, session: SessionId, positions: usize) -> Option<CachedSequence<'_>> {
        let (pages, _) = self.admission.stored(session, positions)?;
        Some(CachedSequence { pages, images: self.admission.images(session) })
    }

    /// Closes a dropped session whose first `verified` rows are final.
    pub(super) fn gone(&mut self, session: SessionId, verified: usize) {
        self.scheduler.gone(session);
        self.admission.close_verified(session, verified);
        self.fetches.remove(&session);
        self.load.close(session);
        self.state.active_sessions.store(self.load.sessions(), Ordering::Relaxed);
    }

    /// Fills in the queue lengths and page counts.
    pub(super) fn count(&self, activity: &mut Activity) {
        let pages = self.admission.pages();
        activity.waiting_for_pages = self.admission.waiting();
        activity.waiting = activity.waiting_for_pages + self.scheduler.waiting();
        activity.pages_used = pages.used();
        activity.pages_cached = pages.unused();
        activity.preempted = self.admission.preempted();
    }

    /// Advances or starts one batch, if possible. `clock` is read after computing, because a layer can take longer than
    /// the scheduler's batching timeout.
    pub(super) fn turn(&mut self, executor: &mut Executor, clock: &dyn Fn() -> Instant) -> Turn {
        self.drop_cancelled(executor);
        self.fit_long_chunks(executor);
        self.receive_records(executor);
        self.serve_resumes();
        let _ = self.poll_replies(&mut Context::from_waker(Waker::noop()));
        self.submit_awaiting();
        // Ordinary batches go first. A long chunk, which has tiles, is stepped only if no batch overtakes it.
        let ordinary = self.in_flight.iter().position(|batch| batch.tiles.is_none() && executor.can_step(batch));
        let index = if let Some(index) = ordinary {
            index
        } else {
            let long = self.in_flight.iter().position(|batch| batch.tiles.is_some() && executor.can_step(batch));
            let Some(index) = long else { return self.start_batch(executor, clock) };
            if self.long.may_overtake(clock()) {
                let turn = self.start_batch(executor, clock);
                if turn == Turn::Again {
                    return turn;
                }
            }
            index
        };
        if let Some(batch) = self.in_flight.remove(index) {
            self.step(executor, batch, clock);
        }
        Turn::Again
    }

    fn step(&mut self, executor: &mut Executor, mut batch: InFlightBatch, clock: &dyn Fn() -> Instant) {
        let stepped = executor.step(&mut batch).and_then(|outputs| {
            if !batch.has_bad_input {
                outputs.iter().flatten().try_for_each(|values| self.state.check_outputs(values))?;
            }
            Ok(outputs)
        });
        let is_wide = batch.tiles.is_none() && executor.is_wide(batch.batch.rows());
        match stepped {
            Ok(None) => {
                self.report_progress(&batch);
                self.in_flight.push_back(batch);
            }
            Ok(Some(logits)) => {
                if batch.tiles.is_none() {
                    executor.update_mtp(&batch.batch);
                    self.long.note_overtaken(batch.since, clock());
                }
                executor.end(&mut batch);
                self.complete(executor, batch, logits, clock());
            }
            // An ordinary batch can get the expert from the disk or from a peer.
            Err(EngineError::NotHeld(_)) if batch.tiles.is_some() || is_wide => self.retry_long_chunk(executor, batch),
            Err(error) => {
                let is_streamed = batch.stream.is_some();
                executor.end(&mut batch);
                let is_retried = (is_streamed || is_wide) && self.retry_shorter(&batch.entries, &error);
                if !is_retried {
                    self.fail(batch.entries, error);
                }
            }
        }
    }

    /// Counts the rows of prompts as computed in proportion to the batch's work. With experts on a disk or on a peer
    /// that pages, even an ordinary batch can take minutes.
    fn report_progress(&self, batch: &InFlightBatch) {
        // A decode step has one row besides its drafts.
        let prefills = batch.entries.iter().filter(|entry| entry.chunk.rows > entry.drafts + 1);
        for entry in prefills {
            if let Some(request) = self.requests.get(&entry.chunk.request)
                && let Some(watch) = &request.options.watch
            {
                let rows = entry.chunk.rows as f64 * batch.share_done(self.state.layers());
                watch.advance(request.position + rows as usize);
            }
        }
    }

    fn start_batch(&mut self, executor: &mut Executor, clock: &dyn Fn() -> Instant) -> Turn {
        // A pause would otherwise stop other sessions for the rest of a streamed chunk.
        let is_paused = self.paused && self.in_flight.iter().all(|batch| batch.stream.is_none());
        if is_paused || self.in_flight.len() >= BATCHES_MAX {
            return Turn::Wait(None);
        }
        // A batch that waits for experts from a peer or the disk can overlap with another.
        let may_overlap = executor.state().source().is_some() || executor.has_disk_offload();
        if may_overlap {
            let rows = self.scheduler.limits().rows;
            self.scheduler.keep_decode_rows(DECODE_ROWS_KEPT.min(rows / 2));
        }
        self.scheduler.set_pipeline(self.state.pipeline_depth(), self.state.layers().start == 0);
        let held_until = self.tier.as_mut().and_then(|tier| tier.hold(&mut self.admission, clock()));
        self.admission.hold_entries(held_until.is_some());
        self.admit(executor);
        self.journals.retain(|session, _| self.admission.journal_start(*session).is_some());
        match self.scheduler.next(clock()) {
            Decision::Run(mut chunks) => {
                self.blocked_since = None;
                for chunk in &mut chunks {
                    let rows = self.admission.chunk_rows(self.requests[&chunk.request].session, chunk.rows);
                    self.scheduler.shorten(chunk, rows);
                }
                let long = self.lengthen(executor, &mut chunks);
                self.launch(executor, &chunks, long, clock);
                Turn::Again
            }
            Decision::WaitUntil(until) => Turn::Wait(Some(until)),
            // Pages were released during admission.
            Decision::Idle if self.admission.has_changed() => Turn::Again,
            Decision::Idle if held_until.is_some() => Turn::Wait(held_until),
            Decision::Idle => self.unblock(clock()),
        }
    }

    /// Called when no batch can start. Preempts an idle session that has blocked a request for [`IDLE_GRACE`].
    fn unblock(&mut self, now: Instant) -> Turn {
        let is_chained = !self.state.runs_all_layers();
        let blocker = if self.has_batch_in_flight() { None } else { self.admission.idle_blocker(is_chained) };
        let Some(session) = blocker else {
            self.blocked_since = None;
            return Turn::Wait(None);
        };
        let until = *self.blocked_since.get_or_insert(now) + IDLE_GRACE;
        if now < until {
            return Turn::Wait(Some(until));
        }
        self.admission.preempt_idle(session).into_iter().for_each(|id| self.stop(id));
        Turn::Again
    }

    /// Ready when any batch has a reply from remote experts, or the disk tier or an image source has one.
    pub(super) fn poll_replies(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let mut answered = self.tier.as_mut().map_or(Poll::Pending, |tier| tier.poll(context));
        for batch in &mut self.in_flight {
            if batch.poll(context).is_ready() {
                answered = Poll::Ready(());
            }
        }
        for fetch in self.fetches.values_mut().flatten() {
            if fetch.poll(context).is_ready() {
                answered = Poll::Ready(());
            }
        }
        answered
    }

    /// See [`Scheduler::poll_until`].
    pub(super) fn poll_until(&self) -> Option<Instant> {
        self.scheduler.poll_until()
    }

    /// Whether a batch waits for the disk.
    pub(super) fn wait_for_disk(&self) -> bool {
        self.in_flight.iter().any(InFlightBatch::waits_for_disk)
    }

    /// Records that the compute thread was idle for `time`, waiting for the disk.
    pub(super) fn note_stall(&mut self, time: Duration) {
        for batch in &mut self.in_flight {
            batch.stalled += time;
        }
    }

    /// Fails every request, and clears all batches and KV pages. Sessions stay open. The caller must release the
    /// batches' claims.
    pub(super) fn fail_all(&mut self, error: impl Fn() -> EngineError) {
        // Replace the scheduler, which may count requests as in flight although they are in no batch.
        self.scheduler = Scheduler::new(self.scheduler.limits());
        self.in_flight.clear();
        self.admission.reset();
        self.reset_tier();
        for request in std::mem::take(&mut self.requests).into_values() {
            request.fail(error());
        }
    }

    pub(super) fn set_paused(&mut self, paused: bool) {
        self.paused = paused;
    }

    /// Whether a request is open, or a reply may be between two tokens.
    pub(super) fn is_in_use(&self, now: Instant) -> bool {
        !self.requests.is_empty() || self.completed_at.is_some_and(|at| now < at + TOKEN_GAP_MAX)
    }

    /// Whether a batch or a restore from disk is in flight.
    pub(super) fn has_batch_in_flight(&self) -> bool {
        !self.in_flight.is_empty() || self.tier.as_ref().is_some_and(Tier::is_restoring)
    }

    /// Replaces the pool with an empty one. No batch may be in flight. Requests wait for pages again, or fail if they
    /// no longer fit.
    pub(super) fn replace_pool(&mut self, kv_tokens: usize) {
        self.admission.replace_pool(kv_tokens).into_iter().for_each(|id| self.stop(id));
        if let Some(saved) = &mut self.saved_rows {
            saved.clear();
        }
        self.fit_requests();
    }

    /// Drops the work that refers to the old pool, and fails the requests that exceed the new one.
    fn fit_requests(&mut self) {
        self.reset_tier();
        let limit = self.admission.kv_tokens();
        for (id, request) in self.requests.extract_if(.., |_, request| request.end > limit) {
            self.admission.cancel(request.session, id);
            let wanted = request.end;
            request.fail(EngineError::TooLong { wanted, limit });
        }
    }

    /// Unschedules a preempted request.
    fn stop(&mut self, id: RequestId) {
        self.scheduler.cancel(id);
        // All requested rows will be recomputed.
        if let Some(request) = self.requests.get_mut(&id) {
            request.result.ran.advanced.logits.clear();
            request.result.ran.routes.clear();
            request.result.sampled.clear();
            request.awaits_image = false;
        }
    }

    /// Runs admission and submits the admitted requests to the scheduler.
    fn admit(&mut self, executor: &Executor) {
        let changes = self.admission.admit(|| executor.state().arrangement().id);
        changes.stop.into_iter().for_each(|id| self.stop(id));
        for id in self.admission.take_evicted() {
            if let Some(request) = self.requests.remove(&id) {
                let _ = request.reply.send(Ok(None));
            }
        }
        for Start { request: id, session, rows, cached, origin } in changes.start {
            if self.restores_first(id, session) {
                continue;
            }
            if let Some(request) = self.requests.get_mut(&id) {
                let attempts = std::mem::replace(&mut request.attempts, Attempts::NONE);
                if let Some(watch) = &request.options.watch {
                    let uses_disk = self.tier.is_some() && !request.options.is_memory_only;
                    watch.start(request.end - rows, attempts.lookup(&self.admission, session, cached, uses_disk));
                }
                request.result.ran.advanced.cached_tokens += cached;
                request.result.ran.advanced.add_origin(&origin);
                executor.state().count(|activity| activity.cached_tokens += cached as u64);
                request.position = request.end - rows;
                self.submit(id);
            }
        }
    }

    /// Drops cancelled requests, and batches whose requests are all cancelled.
    fn drop_cancelled(&mut self, executor: &mut Executor) {
        let scheduler = &mut self.scheduler;
        let admission = &mut self.admission;
        self.requests.retain(|id, request| {
            let wanted = !request.reply.is_closed();
            if !wanted {
                scheduler.cancel(*id);
                admission.cancel(request.session, *id);
            }
            wanted
        });
        let requests = &self.requests;
        self.in_flight.retain_mut(|batch| {
            let wanted = batch.entries.iter().any(|entry| requests.contains_key(&entry.chunk.request));
            if !wanted {
                executor.end(batch);
                let failed = scheduler.failed(&batch.chunks());
                debug_assert!(failed.is_none(), "all requests of the batch were cancelled");
                batch.entries.iter().for_each(|entry| admission.left_batch(entry.session));
            }
            wanted
        });
    }
}

impl OpenRequest {
    /// Replies with `error`, unless the receiver was dropped.
    fn fail(self, error: EngineError) {
        let _ = self.reply.send(Err(error));
    }
}
