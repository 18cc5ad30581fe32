//! Divides the time of one completion into spans. Pure: times are arguments, counted from the request's arrival.
//!
//! Invariant: the spans follow one another without gaps, so the phases add up to the whole.

use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use coel_store::NodeId;

use super::record::{Millis, Part, Phase, Record, RouteStage, Span, Times, describe_route, summarize};

/// Beyond these numbers, spans and routes are dropped from the middle, and notes from the end.
const SPANS_MAX: usize = 48;
const ROUTES_MAX: usize = 16;
const NOTES_MAX: usize = 4;

#[derive(Debug, Clone, Default)]
pub(super) struct Timeline {
    closed: Vec<Span>,
    omitted: u32,
    open: Span,
    /// The sums over the closed spans.
    times: Times,
    routes: Vec<Vec<RouteStage>>,
    /// The parts that a new span starts with. Those of the route come first: a link and a stage in turn, and then the
    /// link back to the entry node.
    parts: Vec<Part>,
    /// For each host of experts, the index in `parts` of the link to it. The host itself follows.
    hosts: BTreeMap<NodeId, usize>,
    /// The time of the latest step or token.
    progress_at: Duration,
    last_token_at: Option<Duration>,
    ended_at: Option<Duration>,
}

impl Timeline {
    pub fn has_ended(&self) -> bool {
        self.ended_at.is_some()
    }

    pub fn end(&mut self, now: Duration) {
        self.ended_at.get_or_insert(now);
    }

    pub fn enter(&mut self, phase: Phase, at: Duration) {
        if phase != self.open.phase {
            self.begin_span(phase, at);
        }
    }

    fn begin_span(&mut self, phase: Phase, at: Duration) {
        let at = at.max(self.open.start_ms.0);
        let next = Span { phase, start_ms: Millis(at), parts: self.parts.clone(), ..Span::default() };
        let span = close(mem::replace(&mut self.open, next), at);
        self.times.add(&span);
        if span.duration_ms.0.is_zero() && span.notes.is_empty() {
            return;
        }
        if self.closed.len() == SPANS_MAX {
            self.closed.remove(SPANS_MAX / 2);
            self.omitted += 1;
        }
        self.closed.push(span);
    }

    pub fn note(&mut self, text: String) {
        let notes = &mut self.open.notes;
        if notes.len() < NOTES_MAX && !notes.contains(&text) {
            notes.push(text);
        }
    }

    /// The completion runs on `route` from `at` on. `entry` is the node that received it.
    pub fn routed(&mut self, entry: &str, route: Vec<RouteStage>, at: Duration) {
        // A reply has recovered only with its next token, whereas a prompt simply continues.
        let is_recovering = self.open.phase == Phase::Failover && self.last_token_at.is_some();
        let phase = if is_recovering { Phase::Failover } else { Phase::Prefill };
        if self.routes.last() == Some(&route) {
            if self.open.phase != Phase::Decode {
                self.enter(phase, at);
            }
            return;
        }
        self.parts = route_parts(entry, &route);
        self.hosts.clear();
        if is_recovering {
            self.open.parts.clone_from(&self.parts);
            self.open.steps = 0;
        } else {
            self.begin_span(phase, at);
        }
        if !self.routes.is_empty() {
            self.note(format!("new route: {}", describe_route(&route)));
        }
        if self.routes.len() == ROUTES_MAX {
            self.routes.remove(ROUTES_MAX / 2);
        }
        self.routes.push(route);
    }

    /// The prefill that seemed to have begun was queued in the engine until `at`.
    pub fn queued_until(&mut self, at: Duration) {
        if self.open.phase == Phase::Prefill && self.open.steps == 0 && at > self.open.start_ms.0 {
            self.open.phase = Phase::Queue;
            self.begin_span(Phase::Prefill, at);
        }
    }

    /// A fault has stopped the completion. The time that it took to notice counts as failover too.
    pub fn interrupted(&mut self, cause: String) {
        if !self.routes.is_empty() {
            self.enter(Phase::Failover, self.progress_at);
        }
        self.note(cause);
    }

    /// Adds the busy times of the route's links and stages, in the order of [`Self::parts`].
    pub fn add_times(&mut self, busy: &[Duration]) {
        for (part, time) in self.open.parts.iter_mut().zip(busy) {
            part.time_ms += Millis(*time);
        }
    }

    /// Adds a forward pass, with its busy times and those that it would have taken `alone`.
    pub fn add_step(&mut self, busy: &[Duration], alone: &[Duration], now: Duration) {
        self.add_times(busy);
        for (part, time) in self.open.parts.iter_mut().zip(alone) {
            part.steps_ms += Millis(*time);
        }
        self.open.steps = self.open.steps.saturating_add(1);
        self.progress_at = now;
    }

    /// Adds the time of expert calls: on the link to `host` in both directions, and at the host. `names` returns the
    /// names of the caller and the host.
    pub fn add_calls(&mut self, host: NodeId, times: [Duration; 2], names: impl FnOnce() -> [String; 2]) {
        let first = *self.hosts.entry(host).or_insert(self.parts.len());
        if first == self.parts.len() {
            let [home, host] = names();
            let link = Part { text: format!("link {home} <-> {host}"), ..link_part(&home, &host) };
            let parts = [link, machine_part(format!("{host} (experts)"), &host)];
            self.open.parts.extend(parts.clone());
            self.parts.extend(parts);
        }
        for (part, time) in self.open.parts.iter_mut().skip(first).zip(times) {
            part.time_ms += Millis(time);
            part.steps_ms += Millis(time);
        }
    }

    /// Returns the time since the previous token, if there is one.
    pub fn note_token(&mut self, now: Duration) -> Option<Duration> {
        self.enter(Phase::Decode, now);
        self.progress_at = now;
        self.times.first_token_ms.get_or_insert(Millis(now));
        self.last_token_at.replace(now).map(|last| now.saturating_sub(last))
    }

    /// A record that has only the timeline's fields.
    pub fn record(&self, now: Duration) -> Record {
        let last = close(self.open.clone(), self.ended_at.unwrap_or(now));
        let mut times = self.times;
        times.add(&last);
        let mut spans = self.closed.clone();
        spans.push(last);
        let summary = summarize(&times, &spans);
        Record { times, summary, routes: self.routes.clone(), spans, spans_omitted: self.omitted, ..Record::default() }
    }
}

/// Ends a span, and drops its idle parts and the links within one machine.
fn close(mut span: Span, at: Duration) -> Span {
    span.duration_ms = Millis(at.saturating_sub(span.start_ms.0));
    span.parts.retain(|part| !part.time_ms.0.is_zero() && part.from.as_ref() != Some(&part.node));
    span
}

fn route_parts(entry: &str, route: &[RouteStage]) -> Vec<Part> {
    let mut parts = Vec::new();
    let mut sender = entry;
    for stage in route {
        parts.push(link_part(sender, &stage.node));
        parts.push(machine_part(stage.to_string(), &stage.node));
        sender = &stage.node;
    }
    parts.push(link_part(sender, entry));
    parts
}

fn machine_part(text: String, node: &str) -> Part {
    Part { text, node: node.to_owned(), from: None, time_ms: Millis::default(), steps_ms: Millis::default() }
}

fn link_part(from: &str, to: &str) -> Part {
    Part { from: Some(from.to_owned()), ..machine_part(format!("link {from} -> {to}"), to) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn route(second: &str) -> Vec<RouteStage> {
        let stage = |node: &str, layers| RouteStage { node: node.into(), device: 0, layers };
        vec![stage("a", [0, 2]), stage(second, [2, 4])]
    }

    fn spans(record: &Record) -> Vec<(Phase, u128)> {
        record.spans.iter().map(|span| (span.phase, span.duration_ms.0.as_millis())).collect()
    }

    /// A step that ends at `at` with a token.
    fn step(timeline: &mut Timeline, times_ms: [u64; 5], at: u64) {
        let times = times_ms.map(ms);
        timeline.add_step(&times, &times, ms(at));
        timeline.note_token(ms(at));
    }

    #[test]
    fn a_slow_link_and_a_failover_show_in_the_summary() {
        use Phase::*;
        let mut timeline = Timeline::default();
        timeline.enter(Load, ms(5));
        timeline.enter(Queue, ms(25));
        timeline.routed("a", route("b"), ms(30));
        step(&mut timeline, [1, 10, 300, 10, 9], 360);
        step(&mut timeline, [1, 2, 200, 2, 5], 570);
        timeline.interrupted("b is down".into());
        timeline.routed("a", route("c"), ms(1000));
        step(&mut timeline, [0, 2, 1, 6, 1], 1010);
        step(&mut timeline, [0, 2, 1, 6, 1], 1020);
        timeline.end(ms(1020));

        let record = timeline.record(ms(9000));
        let expected =
            [(Prepare, 5), (Load, 20), (Queue, 5), (Prefill, 330), (Decode, 210), (Failover, 440), (Decode, 10)];
        assert_eq!(spans(&record), expected);
        let summary =
            "prefill 330 ms, decode 220 ms, failover 440 ms (b is down); the phases include link a -> b 500 ms";
        assert_eq!(record.summary, summary);
        assert_eq!(record.spans[5].notes, ["b is down", "new route: a (layers 0-1) -> c (layers 2-3)"]);
        let Times { total_ms, first_token_ms, links_ms, .. } = record.times;
        assert_eq!((total_ms.0, first_token_ms, links_ms.0), (ms(1020), Some(Millis(ms(360))), ms(518)));
        assert_eq!(record.routes, [route("b"), route("c")]);
        let parts = Vec::from_iter(record.spans[5].parts.iter().map(|part| part.text.as_str()));
        assert_eq!(parts, ["a (layers 0-1)", "link a -> c", "c (layers 2-3)", "link c -> a"]);
    }

    #[test]
    fn a_long_failover_does_not_hide_a_slow_link() {
        let mut timeline = Timeline::default();
        timeline.routed("a", route("b"), ms(0));
        step(&mut timeline, [0, 10, 80, 9, 1], 100);
        timeline.interrupted("b is down".into());
        assert_eq!(
            timeline.record(ms(10_100)).summary,
            "failover 10.00 s (b is down); the phases include link a -> b 80 ms"
        );
    }

    #[test]
    fn a_machine_that_takes_most_of_the_time_shows_in_the_summary() {
        let summary = |times_ms| {
            let mut timeline = Timeline::default();
            timeline.routed("a", route("b"), ms(0));
            step(&mut timeline, times_ms, 100);
            timeline.record(ms(100)).summary
        };
        assert_eq!(summary([0, 18, 1, 80, 1]), "prefill 100 ms; the phases include b (layers 2-3) 80 ms");
        assert_eq!(summary([0, 44, 1, 54, 1]), "prefill 100 ms");
    }

    #[test]
    fn a_step_has_neither_the_opening_message_nor_a_discount_for_overlap() {
        let mut timeline = Timeline::default();
        timeline.routed("a", route("b"), ms(0));
        let on_link = |time_ms| [0, 0, time_ms, 0, 0].map(ms);
        timeline.add_times(&on_link(40));
        timeline.add_step(&on_link(40), &on_link(40), ms(80));
        timeline.add_step(&on_link(10), &on_link(40), ms(90));
        let span = timeline.record(ms(90)).spans.remove(0);
        assert_eq!([span.parts[0].time_ms.0, span.parts[0].steps_ms.per(span.steps).0], [ms(90), ms(40)]);
    }

    #[test]
    fn waits_for_a_first_route_and_for_the_engine_count_as_queue() {
        let mut timeline = Timeline::default();
        timeline.enter(Phase::Queue, ms(0));
        timeline.interrupted("no node runs layer 0".into());
        timeline.routed("a", route("b"), ms(100));
        timeline.queued_until(ms(150));
        assert_eq!(spans(&timeline.record(ms(170))), [(Phase::Queue, 100), (Phase::Queue, 50), (Phase::Prefill, 20)]);
    }

    #[test]
    fn expert_calls_add_a_link_and_a_machine() {
        let mut timeline = Timeline::default();
        timeline.routed("a", route("a"), ms(0));
        for _ in 0..2 {
            timeline.add_calls(NodeId(3), [ms(40), ms(1)], || ["a".into(), "c".into()]);
        }
        let record = timeline.record(ms(100));
        let parts = Vec::from_iter(record.spans[0].parts.iter().map(|part| (part.text.as_str(), part.time_ms.0)));
        assert_eq!(parts, [("link a <-> c", ms(80)), ("c (experts)", ms(2))]);
    }

    #[test]
    fn a_long_timeline_keeps_its_ends_and_its_sums() {
        let mut timeline = Timeline::default();
        for round in 0..100 {
            timeline.enter(Phase::Paused, ms(10 * round + 1));
            timeline.note_token(ms(10 * round + 10));
        }
        let record = timeline.record(ms(1000));
        assert_eq!((record.spans.len(), record.spans_omitted as usize), (SPANS_MAX + 1, 200 - SPANS_MAX));
        assert_eq!([record.times.paused_ms.0, record.times.total_ms.0], [ms(900), ms(1000)]);
    }
}
