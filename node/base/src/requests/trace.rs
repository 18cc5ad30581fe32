//! The record that a request's spans hold, and its owner. They read the clock, and leave the rest to the timeline.
//!
//! A token or a step costs one uncontended lock and one reading of the clock.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use coel_os::sync::lock;
use coel_store::NodeId;
use tracing::{Span, info};

use super::latencies::Latencies;
use super::record::{Phase, Record, RouteStage, State, Times, describe_route};
use super::spans::request_span;
use super::timeline::Timeline;

/// The id of a request, and the time at which its headers had arrived.
#[derive(Debug, Clone, Copy)]
pub struct Arrival {
    pub id: u128,
    pub at: Instant,
}

impl Default for Arrival {
    fn default() -> Self {
        Self { id: 0, at: Instant::now() }
    }
}

impl Arrival {
    /// The id as clients see it.
    pub fn id_text(&self) -> String {
        format!("{:032x}", self.id)
    }
}

/// Adds measurements to the span of a request or a completion. Clones share its timeline.
#[derive(Debug, Clone)]
pub struct Trace {
    request: Arc<Request>,
    timeline: Arc<Mutex<Timeline>>,
}

#[derive(Debug)]
struct Request {
    arrival: Arrival,
    latencies: Latencies,
    completion_tokens: AtomicUsize,
    /// It is locked before any timeline.
    head: Mutex<Head>,
}

#[derive(Debug)]
struct Head {
    /// Without the timeline's fields.
    record: Record,
    /// The timeline of the completion that began or finished last.
    shown: Arc<Mutex<Timeline>>,
}

impl Trace {
    pub(super) fn new(arrival: Arrival, key: Option<String>, model: String, latencies: Latencies) -> Self {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let started_ms = now.saturating_sub(arrival.at.elapsed()).as_millis() as u64;
        let record = Record { id: arrival.id_text(), key, model, started_ms, ..Record::default() };
        let timeline = Arc::<Mutex<Timeline>>::default();
        let head = Mutex::new(Head { record, shown: timeline.clone() });
        let request = Request { arrival, latencies, completion_tokens: AtomicUsize::new(0), head };
        Self { request: Arc::new(request), timeline }
    }

    pub fn id(&self) -> String {
        self.request.arrival.id_text()
    }

    /// The first eight digits of the id, by which the stages know the request.
    pub fn short_id(&self) -> u32 {
        (self.request.arrival.id >> 96) as u32
    }

    /// The trace of one completion, which continues this timeline in the queue.
    pub(super) fn fork(&self) -> Self {
        let timeline = Arc::new(Mutex::new(lock(&self.timeline).clone()));
        let fork = Self { request: self.request.clone(), timeline };
        fork.enter(Phase::Queue);
        fork.show();
        fork
    }

    fn show(&self) {
        self.change_head(|head| head.shown = self.timeline.clone());
    }

    fn change_head(&self, change: impl FnOnce(&mut Head)) {
        let mut head = lock(&self.request.head);
        if head.record.state == State::Running {
            change(&mut head);
        }
    }

    fn change<T>(&self, change: impl FnOnce(&mut Timeline) -> T) -> Option<T> {
        let mut timeline = lock(&self.timeline);
        (!timeline.has_ended()).then(|| change(&mut timeline))
    }

    fn offset(&self, at: Instant) -> Duration {
        at.saturating_duration_since(self.request.arrival.at)
    }

    fn now(&self) -> Duration {
        self.request.arrival.at.elapsed()
    }

    pub fn add_cached_tokens(&self, tokens: usize) {
        self.change_head(|head| head.record.cached_tokens += tokens);
    }

    /// Adds the (token, expert) pairs of a finished completion.
    pub fn add_rows(&self, local: u64, remote: u64) {
        self.change_head(|head| {
            head.record.rows_local += local;
            head.record.rows_remote += remote;
        });
    }

    pub(super) fn enter(&self, phase: Phase) {
        self.change(|timeline| timeline.enter(phase, self.now()));
    }

    /// The completion runs on `route` from `at` on. `entry` is this node's name.
    pub fn routed(&self, entry: &str, route: Vec<RouteStage>, at: Instant) {
        self.change(|timeline| timeline.routed(entry, route, self.offset(at)));
    }

    /// The prefill that seemed to have begun was queued in the engine until `at`.
    pub fn queued_until(&self, at: Instant) {
        self.change(|timeline| timeline.queued_until(self.offset(at)));
    }

    /// Begins a failover, which dates from the completion's last progress.
    pub fn interrupted(&self, cause: String) {
        self.change(|timeline| timeline.interrupted(cause));
    }

    /// Attaches a remark to the present span.
    pub fn note(&self, text: String) {
        self.change(|timeline| timeline.note(text));
    }

    /// Adds the time that a message kept the route busy: a link and a stage in turn, and then the link back.
    pub fn add_times(&self, busy: &[Duration]) {
        self.change(|timeline| timeline.add_times(busy));
    }

    /// Like [`Self::add_times`], for a forward pass that has just ended. `alone` is what it would have taken with no
    /// other pass in flight.
    pub fn add_step(&self, busy: &[Duration], alone: &[Duration]) {
        self.change(|timeline| timeline.add_step(busy, alone, self.now()));
    }

    /// Adds the time of expert calls: on the link to `host`, and at the host. `names` returns the names of this node and
    /// the host, and is called once for each host.
    pub fn add_calls(&self, host: NodeId, times: [Duration; 2], names: impl FnOnce() -> [String; 2]) {
        self.change(|timeline| timeline.add_calls(host, times, names));
    }

    pub fn note_token(&self) {
        let now = self.now();
        let Some(since_last) = self.change(|timeline| timeline.note_token(now)) else { return };
        let Request { latencies, completion_tokens, .. } = &*self.request;
        completion_tokens.fetch_add(1, Ordering::Relaxed);
        match since_last {
            Some(time) => latencies.between_tokens.observe(time.as_secs_f64()),
            None => latencies.first_token.observe(now.as_secs_f64()),
        }
    }

    /// Ends a completion, and returns its times and routes.
    pub fn finish(&self) -> (Times, Vec<Vec<RouteStage>>) {
        let now = self.now();
        lock(&self.timeline).end(now);
        self.show();
        let Record { times, routes, .. } = lock(&self.timeline).record(now);
        (times, routes)
    }

    pub(super) fn is_running(&self) -> bool {
        lock(&self.request.head).record.state == State::Running
    }

    pub(super) fn record(&self) -> Record {
        let head = lock(&self.request.head);
        let Record { times, summary, routes, spans, spans_omitted, .. } = lock(&head.shown).record(self.now());
        let completion_tokens = self.request.completion_tokens.load(Ordering::Relaxed);
        Record { completion_tokens, times, summary, routes, spans, spans_omitted, ..head.record.clone() }
    }
}

/// The owner of a record. Dropping it before the request has finished or failed marks that as cancelled.
#[derive(Debug)]
pub struct Recording {
    trace: Trace,
    span: Span,
}

impl Recording {
    pub(super) fn new(trace: Trace) -> Self {
        Self { span: request_span(&trace), trace }
    }

    /// The span in which to work on the request.
    pub fn span(&self) -> &Span {
        &self.span
    }

    pub fn add_prompt_tokens(&self, tokens: usize) {
        self.trace.change_head(|head| head.record.prompt_tokens += tokens);
    }

    pub fn finish(&self) {
        self.end(State::Finished, None);
    }

    pub fn fail(&self, kind: &'static str) {
        self.end(State::Failed, Some(kind));
    }

    /// Only the first call has an effect.
    fn end(&self, state: State, error: Option<&str>) {
        let trace = &self.trace;
        if !trace.is_running() {
            return;
        }
        trace.change_head(|head| {
            head.record.state = state;
            head.record.error = error.map(str::to_owned);
            lock(&head.shown).end(trace.now());
        });
        let record = trace.record();
        if state == State::Finished {
            trace.request.latencies.queue.observe(record.times.queue_ms.0.as_secs_f64());
            trace.request.latencies.total.observe(record.times.total_ms.0.as_secs_f64());
        }
        log(&record);
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        self.end(State::Cancelled, None);
    }
}

fn log(record: &Record) {
    let times = &record.times;
    let routes = Vec::from_iter(record.routes.iter().map(|route| describe_route(route))).join("; then ");
    info!(
        parent: None,
        id = %record.id,
        key = record.key.as_deref(),
        model = record.model.as_str(),
        error = record.error.as_deref(),
        prompt_tokens = record.prompt_tokens,
        cached_tokens = record.cached_tokens,
        completion_tokens = record.completion_tokens,
        rows_local = record.rows_local,
        rows_remote = record.rows_remote,
        total_ms = f64::from(times.total_ms),
        first_token_ms = times.first_token_ms.map(f64::from),
        load_ms = f64::from(times.load_ms),
        queue_ms = f64::from(times.queue_ms),
        prefill_ms = f64::from(times.prefill_ms),
        decode_ms = f64::from(times.decode_ms),
        links_ms = f64::from(times.links_ms),
        failover_ms = f64::from(times.failover_ms),
        route = routes.as_str(),
        "request {}",
        record.state.name()
    );
}
