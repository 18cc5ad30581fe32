//! The records of the requests that this node has received: running ones, and the latest that have ended.
//!
//! The API [begins](Journal::begin) a record and ends it. In between, the [`Recorder`] builds it from the `tracing`
//! spans that the request runs in. The log line, the reply's times and the histograms are all read from that record.
//!
//! Invariants: a record holds no text of a prompt or a reply; its size is bounded; and it does not depend on which logs
//! are enabled.

mod latencies;
mod record;
mod spans;
mod timeline;
mod trace;

use std::collections::VecDeque;
use std::sync::Mutex;

use coel_os::sync::lock;
use latencies::Latencies;
use prometheus_client::registry::Registry;
pub use record::{Millis, Part, Phase, Record, RouteStage, Span, State, Times, describe_route};
pub use spans::{Recorder, completion_span};
pub use trace::{Arrival, Recording, Trace};

/// The number of ended requests that are kept.
const ENDED_MAX: usize = 200;
/// The most records that a search returns. More than one already means that the id was too short.
const MATCHES_MAX: usize = 4;
const ID_DIGITS: usize = 32;

/// A node's records, oldest first.
#[derive(Debug, Default)]
pub struct Journal {
    traces: Mutex<VecDeque<Trace>>,
    latencies: Latencies,
}

impl Journal {
    /// Begins the record of a request for `model` that came with the named `key`.
    pub fn begin(&self, arrival: Arrival, key: Option<String>, model: String) -> Recording {
        let trace = Trace::new(arrival, key, model, self.latencies.clone());
        let mut traces = lock(&self.traces);
        let mut ended = traces.iter().filter(|trace| !trace.is_running()).count();
        traces.retain(|trace| {
            let is_dropped = ended >= ENDED_MAX && !trace.is_running();
            ended -= usize::from(is_dropped);
            !is_dropped
        });
        traces.push_back(trace.clone());
        Recording::new(trace)
    }

    /// All records, without their spans.
    pub fn list(&self) -> Vec<Record> {
        let traces = lock(&self.traces).clone();
        traces.iter().map(|trace| Record { spans: Vec::new(), ..trace.record() }).collect()
    }

    /// The records whose id starts with `id`, which may also be a reply's id, such as `chatcmpl-…`.
    pub fn find(&self, id: &str) -> Vec<Record> {
        let start = id.rsplit(['-', '_']).next().unwrap_or_default();
        let start = start.get(..ID_DIGITS).unwrap_or(start);
        let traces = lock(&self.traces).clone();
        let matches = traces.iter().filter(|trace| !start.is_empty() && trace.id().starts_with(start));
        matches.take(MATCHES_MAX).map(Trace::record).collect()
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        self.latencies.register(registry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begin(journal: &Journal, id: u128) -> Recording {
        journal.begin(Arrival { id: id << 96, ..Arrival::default() }, Some("bot".into()), "tiny".into())
    }

    #[test]
    fn a_running_request_outlasts_any_number_of_later_ones() {
        let journal = Journal::default();
        let running = begin(&journal, 0xabc);
        for id in 0..2 * ENDED_MAX as u128 {
            begin(&journal, id).finish();
        }
        let listed = journal.list();
        assert_eq!(listed.len(), ENDED_MAX + 1);
        assert_eq!([listed[0].state, listed[1].state], [State::Running, State::Finished]);
        drop(running);
        assert_eq!(journal.list()[0].state, State::Cancelled);
    }

    #[test]
    fn a_record_is_found_by_the_start_of_its_id_or_by_its_reply() {
        let journal = Journal::default();
        begin(&journal, 0xabc).fail("busy");
        for id in ["00000abc", "chatcmpl-00000abc000000000000000000000000", "resp_00000a"] {
            let [record] = &journal.find(id)[..] else { panic!("{id}") };
            assert_eq!((record.state, record.error.as_deref()), (State::Failed, Some("busy")));
        }
        assert_eq!(["abc", "", "chatcmpl-"].map(|id| journal.find(id).len()), [0; 3]);
    }

    #[test]
    fn tokens_and_finished_requests_feed_the_histograms() {
        let journal = Journal::default();
        let recording = begin(&journal, 1);
        let completion = Trace::of(&recording.span().in_scope(|| completion_span(0)));
        for _ in 0..3 {
            completion.note_token();
        }
        completion.add_rows(40, 24);
        let (times, _) = completion.finish();
        recording.finish();
        drop(begin(&journal, 2));
        let record = journal.list().remove(0);
        assert_eq!((record.completion_tokens, record.times), (3, times));
        assert_eq!([record.rows_local, record.rows_remote], [40, 24]);

        let mut registry = Registry::default();
        journal.register(&mut registry);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        for (name, count) in [
            ("time_to_first_token", 1),
            ("inter_token_latency", 2),
            ("request_queue_time", 1),
            ("e2e_request_latency", 1),
        ] {
            assert!(text.contains(&format!("{name}_seconds_count {count}\n")), "{text}");
        }
    }
}
