//! One request at one stage: validates each message against the stage's state, and turns it into a job and a message to
//! the next hop.

use std::collections::VecDeque;
use std::mem;
use std::time::Instant;

use coel_common::rounding::{WireMode, WirePrecision};
use coel_store::{NodeId, Slot};

use super::job::{Job, Outcome, Resume, Run, SessionKey};
use super::{HostEffect, Serving};
use crate::message::{AdapterVersion, Body, Done, Fault, Forward, Message, Open, RequestId, Tally};
use crate::rounding::Packing;
use crate::route::Hop;
use crate::settings::{DRAFT_ROWS_MAX, PAGED_CHUNK_ROWS_MAX, window};
use crate::tokens::Tokens;
use crate::wire::{OPAQUE_BYTES_MAX, ROW_VALUES_MAX};

/// The session's current job.
#[derive(Debug)]
enum Work {
    Idle,
    /// A job whose outcome is no longer needed. Unless it was cancelled, it runs to its end, because the next attempt
    /// can reuse its KV cache.
    Abandoned,
    Resuming(Open),
    Running(Forward),
}

#[derive(Debug)]
pub(super) struct Session {
    pub key: SessionKey,
    request: RequestId,
    adapter: Option<AdapterVersion>,
    pub attempt: u32,
    hops: Vec<Hop>,
    /// This stage's index in `hops`.
    hop: usize,
    /// The values in a row.
    width: usize,
    capacity: usize,
    /// The number of tokens in the latest `Open`.
    pub opened_tokens: usize,
    pub is_standby: bool,
    pub heard_at: Instant,
    /// The tokens that the engine holds, or is working on.
    tokens: Tokens,
    lineage: u64,
    provenance: Vec<u8>,
    /// The counts of numbered messages in this attempt.
    received: u32,
    sent: u32,
    queue: VecDeque<Body>,
    queued_bytes: usize,
    /// The rows that have arrived ahead of the next `Forward`.
    leading_rows: Vec<f32>,
    /// The engine's progress.
    pub position: usize,
    /// Whether the entry understands `Progress`, and has sent a chunk of a prompt.
    reports_progress: bool,
    work: Work,
    /// The fault that ended this attempt. It is repeated at each heartbeat, in case the first report is lost.
    fault: Option<Fault>,
}

/// Checks that an `Open` matches this stage's model and layers, and that its route and length are valid.
pub(super) fn check_open(open: &Open, serving: &Serving) -> Result<(), Fault> {
    if open.model != serving.model || open.hops[open.held.len()].layers != serving.layers {
        return Err(Fault::NotServing);
    }
    // `None` if the hops leave a gap or overlap.
    let end = open
        .hops
        .iter()
        .try_fold(0, |end, hop| (hop.layers.start == end && !hop.layers.is_empty()).then_some(hop.layers.end));
    let is_complete =
        end.is_some_and(|end| end == serving.layers_total || (open.standby && end < serving.layers_total));
    if !is_complete {
        return Err(Fault::Internal("the route does not cover the model's layers".into()));
    }
    if open.tokens.len() > open.capacity as usize {
        return Err(Fault::TooLong { limit: open.capacity });
    }
    Ok(())
}

/// The node that sends to stage `hop`.
pub(super) fn sender(request: RequestId, hops: &[Hop], hop: usize) -> NodeId {
    hop.checked_sub(1).map_or(request.entry, |before| hops[before].slot.node)
}

impl Session {
    /// A session that [`open`](Self::open) must be called on next.
    pub fn new(key: SessionKey, request: RequestId, open: &Open, width: usize, now: Instant) -> Self {
        Self {
            key,
            request,
            adapter: open.adapter,
            attempt: 0,
            hops: Vec::new(),
            hop: 0,
            width,
            capacity: 0,
            opened_tokens: 0,
            is_standby: false,
            heard_at: now,
            tokens: Tokens::new(open.images.clone()),
            lineage: 0,
            provenance: Vec::new(),
            received: 0,
            sent: 0,
            queue: VecDeque::new(),
            queued_bytes: 0,
            leading_rows: Vec::new(),
            position: 0,
            reports_progress: false,
            work: Work::Idle,
            fault: None,
        }
    }

    /// Checks that a further attempt would compute the same rows from the same tokens.
    pub fn check_reopen(&self, open: &Open) -> Result<(), Fault> {
        let changed = |what: &str| Err(Fault::Internal(format!("the request changed its {what}")));
        if self.adapter != open.adapter {
            return changed("adapter");
        }
        if *self.tokens.images() == open.images { Ok(()) } else { changed("images") }
    }

    pub fn sender(&self) -> NodeId {
        sender(self.request, &self.hops, self.hop)
    }

    pub fn next(&self) -> Option<Slot> {
        self.hops.get(self.hop + 1).map(|hop| hop.slot)
    }

    fn tell_entry(&self, body: Body, effects: &mut Vec<HostEffect>) {
        let device = self.hops[self.hop].slot.device;
        let message = Message { request: self.request, attempt: self.attempt, device, body };
        effects.push(HostEffect::Send { to: self.request.entry, message });
    }

    fn tell_next(&self, next: Slot, body: Body, effects: &mut Vec<HostEffect>) {
        let message = Message { request: self.request, attempt: self.attempt, device: next.device, body };
        effects.push(HostEffect::Send { to: next.node, message });
    }

    fn abandon(&mut self) {
        self.queue.clear();
        self.leading_rows = Vec::new();
        self.reports_progress = false;
        self.queued_bytes = 0;
        if !matches!(self.work, Work::Idle) {
            self.work = Work::Abandoned;
        }
    }

    /// Ends the attempt. The session keeps its KV cache for the next one.
    pub fn fail(&mut self, fault: Fault, effects: &mut Vec<HostEffect>) {
        if self.fault.is_none() {
            self.abandon();
            self.tell_entry(Body::Failed(fault.clone()), effects);
            self.fault = Some(fault);
        }
    }

    pub fn open(&mut self, attempt: u32, open: Open, effects: &mut Vec<HostEffect>) {
        self.abandon();
        self.attempt = attempt;
        self.hops = open.hops.clone();
        // Each earlier stage has appended one entry to `held`.
        self.hop = open.held.len();
        self.capacity = open.capacity as usize;
        self.is_standby = open.standby;
        self.opened_tokens = open.tokens.len();
        self.received = 0;
        self.sent = 0;
        self.fault = None;
        self.enqueue(Body::Open(open), effects);
    }

    /// The bytes of the messages that wait for the engine.
    pub fn waiting_bytes(&self) -> usize {
        self.queued_bytes + size_of_val(self.leading_rows.as_slice())
    }

    /// Takes the `values` from `offset` on of the rows of chunk `number`.
    pub fn join_rows(
        &mut self,
        number: u32,
        offset: usize,
        values: &[f32],
        has_space: bool,
        effects: &mut Vec<HostEffect>,
    ) {
        let expected = (self.received, self.leading_rows.len());
        if self.fault.is_some() || (number, offset) < expected {
            return;
        }
        if (number, offset) > expected {
            self.fail(Fault::Lost, effects);
        } else if has_space {
            self.leading_rows.extend_from_slice(values);
            // Real heartbeats queue behind all rows of the chunk.
            self.heartbeat(self.received, effects);
        } else {
            self.fail(Fault::Busy, effects);
        }
    }

    pub fn forward(&mut self, mut chunk: Forward, has_space: bool, effects: &mut Vec<HostEffect>) {
        if self.fault.is_some() || chunk.number < self.received {
            return;
        }
        if chunk.number > self.received {
            self.fail(Fault::Lost, effects);
        } else if !has_space || self.queue.len() > window(self.hops.len(), chunk.verified.is_some()) {
            self.fail(Fault::Busy, effects);
        } else {
            if !self.leading_rows.is_empty() {
                self.leading_rows.append(&mut chunk.rows);
                chunk.rows = mem::take(&mut self.leading_rows);
            }
            self.reports_progress |= chunk.message_rows > 0 && chunk.tokens.len() > DRAFT_ROWS_MAX;
            self.enqueue(Body::Forward(chunk), effects);
        }
    }

    /// Drops the chunks before number `next`, here and on later stages. Anything that they computed is rolled back by
    /// the next chunk, which starts at an earlier position.
    pub fn cancel(&mut self, next: u32, effects: &mut Vec<HostEffect>) {
        if self.fault.is_some() || self.sent == 0 || next < self.sent {
            return;
        }
        if next - self.sent > window(self.hops.len(), true) as u32 {
            return self.fail(Fault::Lost, effects);
        }
        self.leading_rows = Vec::new();
        self.queue.retain(|body| matches!(body, Body::Forward(chunk) if chunk.number >= next));
        self.queued_bytes = self.queue.iter().map(Body::bytes).sum();
        if matches!(&self.work, Work::Running(chunk) if chunk.number < next) {
            self.work = Work::Abandoned;
            effects.push(HostEffect::Cancel { session: self.key });
        }
        self.received = self.received.max(next);
        self.sent = next;
        if let Some(stage) = self.next() {
            self.tell_next(stage, Body::Cancel { next }, effects);
        }
    }

    pub fn heartbeat(&mut self, sent: u32, effects: &mut Vec<HostEffect>) {
        if let Some(fault) = &self.fault {
            return self.tell_entry(Body::Failed(fault.clone()), effects);
        }
        if sent > self.received {
            return self.fail(Fault::Lost, effects);
        }
        self.tell_entry(Body::Alive { sent: self.sent }, effects);
        if self.reports_progress {
            self.tell_entry(Body::Progress { position: self.position as u32 }, effects);
        }
        if self.sent > 0
            && let Some(next) = self.next()
        {
            self.tell_next(next, Body::Heartbeat { sent: self.sent }, effects);
        }
    }

    fn enqueue(&mut self, body: Body, effects: &mut Vec<HostEffect>) {
        self.received += 1;
        self.queued_bytes += body.bytes();
        self.queue.push_back(body);
        self.start_next_job(effects);
    }

    fn start_next_job(&mut self, effects: &mut Vec<HostEffect>) {
        while matches!(self.work, Work::Idle)
            && let Some(body) = self.queue.pop_front()
        {
            self.queued_bytes -= body.bytes();
            let started = match body {
                Body::Open(open) => {
                    self.start_resume(open, effects);
                    Ok(())
                }
                Body::Forward(chunk) => self.start_run(chunk, effects),
                _ => unreachable!("only numbered messages are queued"),
            };
            if let Err(fault) = started {
                self.fail(fault, effects);
            }
        }
    }

    fn start_resume(&mut self, mut open: Open, effects: &mut Vec<HostEffect>) {
        self.tokens.splice(0, &open.tokens);
        let upstream = (self.hop > 0).then_some(open.lineage);
        let priority = self.request.priority();
        let stages = (!self.is_standby).then_some(self.hops.len());
        let capacity = self.capacity;
        let adapter = self.adapter;
        let tokens = self.tokens.share();
        let provenance = mem::take(&mut open.provenance);
        let may_store = open.may_store;
        // A standby only warms a cache, so nothing depends on its capacity.
        let is_open_ended = open.is_open_ended || open.standby;
        let images = open.images.clone();
        let entry = self.request.entry;
        let job = Resume {
            capacity,
            adapter,
            priority,
            stages,
            tokens,
            upstream,
            provenance,
            may_store,
            owner: open.owner,
            is_open_ended,
            images,
            entry,
            sender: self.sender(),
            quality: if self.hop > 0 { open.quality } else { WireMode::EXACT },
        };
        effects.push(HostEffect::Start { session: self.key, job: Job::Resume(job) });
        self.work = Work::Resuming(open);
    }

    fn check(&self, chunk: &Forward) -> Result<(), Fault> {
        let position = chunk.position as usize;
        let len = chunk.tokens.len();
        let malformed = |what: &str| Err(Fault::Internal(format!("it was sent a chunk with {what}")));
        if len == 0 || chunk.skips.len() != self.hops.len() || chunk.skips.iter().any(|&skip| usize::from(skip) > len) {
            return malformed("inconsistent lengths");
        }
        let skip = usize::from(chunk.skips[self.hop]);
        let values = if self.hop == 0 { 0 } else { (len - skip) * self.width };
        let may_be_split = chunk.message_rows > 0;
        if may_be_split && chunk.rows.len() < values {
            // An earlier `Rows` message did not arrive.
            return Err(Fault::Lost);
        }
        if chunk.rows.len() != values {
            return malformed("rows of the wrong size");
        }
        let is_last_and_skips_all = self.next().is_none() && skip == len;
        if chunk.query.is_some() && (self.is_standby || is_last_and_skips_all) {
            return malformed("a query that it cannot answer");
        }
        if position + len > self.capacity {
            return Err(Fault::TooLong { limit: self.capacity as u32 });
        }
        let continues = self.tokens.digest(position) == Some(chunk.digest)
            && self.tokens.as_slice().get(position..position + skip) == Some(&chunk.tokens[..skip]);
        if continues { Ok(()) } else { Err(Fault::Lost) }
    }

    /// Returns two counts of a chunk's leading positions: those that this stage skips, and those whose output rows the
    /// next stage does not need.
    fn skips(&self, chunk: &Forward) -> (usize, usize) {
        let next = chunk.skips.get(self.hop + 1).map_or(chunk.tokens.len(), |&skip| skip.into());
        (chunk.skips[self.hop].into(), next)
    }

    fn start_run(&mut self, mut chunk: Forward, effects: &mut Vec<HostEffect>) -> Result<(), Fault> {
        self.check(&chunk)?;
        let position = chunk.position as usize;
        let (skip, next_skip) = self.skips(&chunk);
        // The positions that this stage holds already, but whose output rows the next stage still needs.
        let saved = position + next_skip.min(skip)..position + skip;
        let compute = position + skip..position + chunk.tokens.len();
        if saved.is_empty() && compute.is_empty() {
            return self.pass_chunk(chunk, Outcome::default(), effects);
        }
        if !compute.is_empty() {
            self.tokens.splice(compute.start, &chunk.tokens[skip..]);
        }
        let has_next = self.next().is_some();
        let run = Run {
            tokens: self.tokens.share(),
            saved,
            compute,
            rows: mem::take(&mut chunk.rows),
            upstream: (self.hop > 0).then_some(chunk.lineage),
            provenance: mem::take(&mut chunk.provenance),
            input: chunk.tally.input_of(self.hop),
            output: chunk.tally.input_of(self.hop + 1),
            has_next,
            query: chunk.query.take_if(|_| !has_next),
            is_standby: self.is_standby,
            verified: chunk.verified.map(|verified| verified as usize),
        };
        effects.push(HostEffect::Start { session: self.key, job: Job::Run(run) });
        self.work = Work::Running(chunk);
        Ok(())
    }

    pub fn finished(&mut self, result: Result<Outcome, Fault>, effects: &mut Vec<HostEffect>) {
        let passed = match mem::replace(&mut self.work, Work::Idle) {
            Work::Idle | Work::Abandoned => Ok(()),
            Work::Resuming(open) => result.map(|outcome| self.pass_open(open, outcome, effects)),
            Work::Running(chunk) => result.and_then(|outcome| self.pass_chunk(chunk, outcome, effects)),
        };
        if let Err(fault) = passed {
            self.fail(fault, effects);
        }
        self.start_next_job(effects);
    }

    /// Adds a job's work to `tally`, adopts its lineage, and counts the message that is about to be passed on.
    fn account(&mut self, outcome: &mut Outcome, tally: &mut Tally) {
        let is_local = self.hops[self.hop].slot.node == self.request.entry;
        let pairs_local = if is_local { outcome.pairs_here } else { 0 };
        let pairs_remote = outcome.pairs_here - pairs_local + outcome.pairs_elsewhere;
        let profile = tally.profile.then(outcome.profile);
        tally.add(Tally {
            pairs_local,
            pairs_remote,
            classes: mem::take(&mut outcome.classes),
            profile,
            reuse: outcome.reuse,
            rounded: outcome.rounded,
            helpers: mem::take(&mut outcome.helpers),
            expert_hosts: mem::take(&mut outcome.expert_hosts),
            ..Tally::default()
        });
        if let Some(lineage) = outcome.lineage {
            self.lineage = lineage;
            self.provenance = mem::take(&mut outcome.provenance);
        }
        self.sent += 1;
    }

    fn pass_open(&mut self, mut open: Open, mut outcome: Outcome, effects: &mut Vec<HostEffect>) {
        self.account(&mut outcome, &mut open.tally);
        self.tokens.splice(outcome.held, &[]);
        let joining = &mut open.tally.joining;
        joining.stages = joining.stages.saturating_add(1);
        joining.paged_rows = joining.paged_rows.max(outcome.paged_rows.min(PAGED_CHUNK_ROWS_MAX) as u16);
        if open.quality.coarsest() != WirePrecision::Exact {
            open.tally.inputs.push(outcome.input);
        }
        open.held.push(self.tokens.len() as u32);
        open.lineage = self.lineage;
        open.provenance = self.provenance.clone();
        match self.next() {
            Some(next) => self.tell_next(next, Body::Open(open), effects),
            None => self.tell_entry(Body::Opened { held: open.held, tally: open.tally }, effects),
        }
    }

    fn pass_chunk(
        &mut self,
        mut chunk: Forward,
        mut outcome: Outcome,
        effects: &mut Vec<HostEffect>,
    ) -> Result<(), Fault> {
        self.account(&mut outcome, &mut chunk.tally);
        let Some(next) = self.next() else {
            if outcome.answer.len() > OPAQUE_BYTES_MAX {
                return Err(Fault::Internal(format!("its answer exceeds {OPAQUE_BYTES_MAX} bytes")));
            }
            let done = Done { number: chunk.number, answer: outcome.answer, tally: chunk.tally };
            self.tell_entry(Body::Done(done), effects);
            return Ok(());
        };
        let (skip, next_skip) = self.skips(&chunk);
        // The engine returns rows from the first position that either stage lacks.
        let first_returned = skip.min(next_skip);
        let values = outcome.rows.len();
        let expected = (chunk.tokens.len() - first_returned) * self.width;
        let may_split = chunk.message_rows > 0;
        let is_too_large = values > ROW_VALUES_MAX && !may_split;
        if values != expected || is_too_large {
            return Err(Fault::Internal(format!("its engine returned {values} values for rows of {}", self.width)));
        }
        outcome.rows.drain(..(next_skip - first_returned) * self.width);
        chunk.rows = outcome.rows;
        chunk.packing = Packing::new(chunk.tally.input_of(self.hop + 1), self.width);
        chunk.lineage = self.lineage;
        chunk.provenance = self.provenance.clone();
        self.send_chunk(next, chunk, effects);
        Ok(())
    }

    /// Sends a chunk to the next stage, in several messages if its rows exceed one.
    fn send_chunk(&self, next: Slot, mut chunk: Forward, effects: &mut Vec<HostEffect>) {
        let message_values = (usize::from(chunk.message_rows) * self.width).min(ROW_VALUES_MAX);
        if message_values > 0 && chunk.rows.len() > message_values {
            let rows = mem::take(&mut chunk.rows);
            let mut parts = rows.chunks(message_values);
            chunk.rows = parts.next_back().unwrap_or_default().to_vec();
            for (index, part) in parts.enumerate() {
                let offset = (index * message_values) as u32;
                let body = Body::Rows { number: chunk.number, offset, values: part.to_vec(), packing: chunk.packing };
                self.tell_next(next, body, effects);
            }
        }
        self.tell_next(next, Body::Forward(chunk), effects);
    }
}
