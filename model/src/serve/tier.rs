//! The engine's side of the prefix cache's disk tier.
//!
//! Cached pages and snapshots are immutable, so they can be written after their request has ended, provided that they
//! are still in memory. A restore fills the pages of an admitted session, as a batch does. The compute thread only
//! copies bytes, after finishing one layer and before starting the next. A separate thread (`io`) encrypts, writes and
//! reads them.
//!
//! Invariants: a restored page enters the prefix cache only after all its records are authenticated. Any fault is
//! treated as a cache miss, and never fails a request.

use std::{
    collections::VecDeque,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use self::{
    backlog::Backlog,
    catalog::Catalog,
    io::{Command, Io, Reply},
    restore::Restore,
    write::Writer,
};
pub(super) use self::{catalog::Hit, restore::Outcome};
use super::{
    admission::{Admission, Query},
    disk::{ModelCache, Prefix, now_ms},
    executor::Executor,
    ids::SessionId,
    pools::Targets,
    saved_rows::SavedRows,
    state::EngineState,
};

mod backlog;
mod catalog;
mod io;
mod plan;
mod restore;
mod write;

/// How often the pages of running requests are written. This bounds the work that a crash loses.
const CHECKPOINT_PERIOD: Duration = Duration::from_secs(30);
/// The longest that a new request waits for the disk if admitting it would evict unwritten pages. Unit tests count
/// restored rows, which must not depend on how busy the disk is.
const HOLD_MAX: Duration = if cfg!(test) { FLUSH_MAX } else { Duration::from_secs(2) };
/// The longest that a slow disk delays an unload, a resize or a stop.
const FLUSH_MAX: Duration = Duration::from_secs(20);
/// The capacity of `rows_needed`. An affected request retries at once, so one entry per concurrent request is enough.
const ROWS_NEEDED_MAX: usize = 64;

/// The memory that records are copied from and to.
pub(super) struct Memory<'a> {
    pub(super) executor: &'a mut Executor,
    pub(super) saved_rows: Option<&'a mut SavedRows>,
}

pub(super) struct Tier {
    catalog: Catalog,
    io: Io,
    /// The store's generation when the pending requests began.
    generation: u64,
    backlog: Backlog,
    writer: Option<Writer>,
    restores: Vec<Restore>,
    restores_begun: u64,
    /// Prefixes whose last page was restored without its output rows, although the next stage turned out to need them.
    rows_needed: VecDeque<Prefix>,
    /// When the pages of running requests are next written. `None` if no batch has run since the last checkpoint.
    checkpoint_at: Option<Instant>,
    /// When admission stops waiting for unwritten pages. It stays set after that time, until admission would no longer
    /// evict such pages, so that the wait does not start again.
    hold_until: Option<Instant>,
    /// When the current flush gives up. `None` if no flush is in progress.
    flush_until: Option<Instant>,
}

impl Tier {
    pub(super) fn start(state: &EngineState, cache: ModelCache) -> std::io::Result<Self> {
        state.keys.load(&cache.note());
        Ok(Self {
            io: Io::start(cache.clone(), state.keys.clone())?,
            generation: cache.generation(),
            catalog: Catalog::new(state, cache),
            backlog: Backlog::new(state.settings.page_tokens),
            writer: None,
            restores: Vec::new(),
            restores_begun: 0,
            rows_needed: VecDeque::new(),
            checkpoint_at: None,
            hold_until: None,
            flush_until: None,
        })
    }

    /// Drops pending writes, because the store has been cleared.
    pub(super) fn begin_generation(&mut self, generation: u64) {
        self.generation = generation;
        self.drop_writes();
    }

    /// Drops all work, because the pools have been emptied.
    pub(super) fn reset(&mut self) {
        self.drop_writes();
        self.restores.clear();
    }

    fn drop_writes(&mut self) {
        self.backlog.clear();
        self.writer.iter_mut().for_each(Writer::abandon);
    }

    /// The longest stored prefix that is longer than what the session holds, and has at most `pages_max` pages.
    pub(super) fn find(&self, query: &Query<'_>, pages_max: usize) -> Option<Hit> {
        self.catalog.find(query, pages_max, &self.rows_needed)
    }

    /// Makes restores stop before the last page of `tokens`, unless its output rows are stored.
    pub(super) fn require_rows(&mut self, tokens: &[u32]) {
        self.rows_needed.truncate(ROWS_NEEDED_MAX - 1);
        self.rows_needed.push_front(self.catalog.prefixes(tokens).pop().unwrap_or(Prefix::EMPTY));
    }

    pub(super) fn restore(&mut self, session: SessionId, hit: Hit, targets: Targets) {
        self.restores_begun += 1;
        self.restores.push(Restore::new(self.restores_begun, session, hit, targets));
    }

    pub(super) fn is_restoring(&self) -> bool {
        !self.restores.is_empty()
    }

    /// Ready when there is something to [receive](Self::receive).
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.io.poll(context)
    }

    /// Imports the records that have been read, and returns the restores that have ended.
    pub(super) fn receive(&mut self, memory: &mut Memory<'_>) -> Vec<(SessionId, Outcome)> {
        let mut ended = Vec::new();
        while let Some(reply) = self.io.take_reply() {
            match reply {
                Reply::Done => {}
                Reply::Refused => self.writer.iter_mut().for_each(Writer::abandon),
                Reply::Outdated => {
                    if let Some(writer) = &mut self.writer {
                        writer.start_over(&mut self.backlog, Instant::now());
                    }
                }
                Reply::Ended => self.writer = None,
                Reply::Read { restore, record } => {
                    let Some(index) = self.restores.iter().position(|it| it.id == restore) else { continue };
                    if let Some(outcome) = self.restores[index].import(record, &self.catalog, memory) {
                        ended.push((self.restores.remove(index).session, outcome));
                    }
                }
            }
        }
        ended
    }

    /// Records a new prompt, which may continue a chat that has unwritten resume points.
    pub(super) fn note_prompt(&mut self, tokens: &[u32]) {
        self.backlog.note_prompt(tokens);
    }

    pub(super) fn note_batch(&mut self, now: Instant) {
        self.checkpoint_at.get_or_insert(now + CHECKPOINT_PERIOD);
    }

    /// The time until which admission should pause, because new sessions could evict pages that are not written yet.
    /// `None` if it need not pause.
    pub(super) fn hold(&mut self, admission: &mut Admission, now: Instant) -> Option<Instant> {
        self.backlog.extend(admission.take_chains(), now, now_ms());
        let unwritten = self.backlog.pages_at_risk() + self.writer.as_ref().map_or(0, Writer::pages);
        let wanted = if unwritten > 0 { admission.pages_wanted() } else { 0 };
        let may_evict_unwritten = wanted > 0 && wanted + unwritten > admission.pages().available();
        if !may_evict_unwritten {
            self.hold_until = None;
            return None;
        }
        self.backlog.hasten();
        let until = *self.hold_until.get_or_insert(now + HOLD_MAX);
        (now < until).then_some(until)
    }

    /// Fills the I/O queue with reads, and then with writes. If `flushes` is set, deferred writes are queued too, and
    /// the result says whether the flush has ended.
    pub(super) fn send(
        &mut self,
        admission: &mut Admission,
        memory: &mut Memory<'_>,
        flushes: bool,
        now: Instant,
    ) -> bool {
        self.restores.iter_mut().for_each(|restore| restore.request(&mut self.io));
        // A request waits for these reads, so start them before copying records.
        self.io.submit();
        self.backlog.extend(admission.take_chains(), now, now_ms());
        let is_checkpoint_due = self.checkpoint_at.is_some_and(|at| at <= now);
        if is_checkpoint_due {
            self.checkpoint_at = None;
        }
        let begins_flush = flushes && self.flush_until.is_none();
        if begins_flush {
            self.flush_until = Some(now + FLUSH_MAX);
        } else if !flushes {
            self.flush_until = None;
        }
        if is_checkpoint_due || begins_flush {
            self.backlog.extend(admission.running_chains(), now, now_ms());
        }
        // Write one chat at a time, so that each chat's plan can skip the entries that earlier chats have stored.
        if self.writer.is_none() {
            self.writer = self.backlog.serve(flushes, now, |chain, urgency, used_ms| {
                let plan = plan::plan(chain, urgency, &self.catalog, admission.pools(), memory.saved_rows.as_deref());
                let has_deferred = plan.has_deferred;
                (Writer::new(chain, plan, self.generation, used_ms), has_deferred)
            });
        }
        while self.io.has_space()
            && let Some(writer) = &mut self.writer
            && let Some(command) = writer.next_command(&self.catalog, admission.pools(), memory)
        {
            let bytes = if let Command::Push(bytes) = &command { bytes.len() } else { 0 };
            self.io.queue(command, bytes);
        }
        self.io.submit();
        // A flush ends when nothing is left to write, or at its deadline.
        let is_written = self.writer.is_none();
        let has_ended = self.flush_until.is_some_and(|until| is_written || until <= now);
        if has_ended {
            self.flush_until = None;
            if !is_written {
                tracing::warn!("the prompt cache was not fully written within {FLUSH_MAX:?}");
            }
        }
        has_ended
    }

    /// The next time at which there is something to [send](Self::send).
    pub(super) fn deadline(&self) -> Option<Instant> {
        let due = if self.writer.is_none() { self.backlog.deadline() } else { None };
        [self.checkpoint_at, self.flush_until, due].into_iter().flatten().min()
    }
}
