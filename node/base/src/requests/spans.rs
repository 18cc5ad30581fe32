//! The `tracing` spans of a request, and the layer that builds its record from them.
//!
//! ```text
//! request{id}             holds the record
//! ├─ phase{kind}          a phase lasts until the next one begins
//! └─ completion{index}    continues the timeline of its parent
//!    └─ phase{kind}
//! ```
//!
//! Steps and tokens get no spans, which would each cost an allocation and a formatting of fields. They are added
//! through the [`Trace`] of their completion's span, and divide its time further.

use std::fmt;
use std::sync::Once;

use serde::Deserialize;
use serde::de::value::{Error, StrDeserializer};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id};
use tracing::{Dispatch, Level, Span, Subscriber, dispatcher, info_span};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::registry::{LookupSpan, SpanRef};
use tracing_subscriber::{EnvFilter, Layer, Registry};

use super::latencies::Latencies;
use super::record::Phase;
use super::trace::{Arrival, Trace};

/// The target of these spans. No event has it, so enabling it adds no line to the log.
const TARGET: &str = "coel_record";
const COMPLETION: &str = "completion";

/// The layer that builds records. The process's subscriber needs it, and a filter that [admits](Self::admit) its spans.
#[derive(Debug)]
pub struct Recorder;

impl Recorder {
    /// Adds the spans of requests to what `filter` enables.
    pub fn admit(filter: EnvFilter) -> EnvFilter {
        filter.add_directive(format!("{TARGET}=info").parse().expect("a valid directive"))
    }

    /// Gives a process that has set up no log, such as a test, a subscriber that only records.
    fn ensure_installed() {
        static INSTALL: Once = Once::new();
        if !dispatcher::get_default(Dispatch::is::<Self>) {
            INSTALL.call_once(|| {
                let subscriber = Registry::default().with(Self).with(Targets::new().with_target(TARGET, Level::INFO));
                let _ = tracing::subscriber::set_global_default(subscriber);
            });
        }
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Recorder {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        if attributes.metadata().target() != TARGET {
            return;
        }
        let Some(span) = context.span(id) else { return };
        let Some(trace) = nearest_trace(&span) else { return };
        if span.name() == COMPLETION {
            span.extensions_mut().insert(trace.fork());
        } else {
            attributes.record(&mut EnterPhase(trace));
        }
    }
}

fn nearest_trace<'a, R: LookupSpan<'a>>(span: &SpanRef<'a, R>) -> Option<Trace> {
    span.scope().find_map(|span| span.extensions().get::<Trace>().cloned())
}

/// Enters the phase that a span's field names.
struct EnterPhase(Trace);

impl Visit for EnterPhase {
    fn record_str(&mut self, _: &Field, name: &str) {
        if let Ok(phase) = Phase::deserialize(StrDeserializer::<Error>::new(name)) {
            self.0.enter(phase);
        }
    }

    fn record_debug(&mut self, _: &Field, _: &dyn fmt::Debug) {}
}

/// Calls `visit` with the subscriber's data about `span`.
fn with_data<T>(span: &Span, visit: impl FnOnce(SpanRef<'_, Registry>) -> T) -> Option<T> {
    span.with_subscriber(|(id, dispatch)| dispatch.downcast_ref::<Registry>()?.span(id).map(visit)).flatten()
}

/// The root span of the request that `trace` records.
pub(super) fn request_span(trace: &Trace) -> Span {
    Recorder::ensure_installed();
    let span = info_span!(target: TARGET, parent: None, "request", id = %trace.id());
    with_data(&span, |data| data.extensions_mut().insert(trace.clone()));
    span
}

/// Begins a completion of the current request. It starts in the queue.
pub fn completion_span(index: usize) -> Span {
    info_span!(target: TARGET, COMPLETION, index = index)
}

impl Phase {
    /// Begins this phase of the current request or completion.
    pub fn span(self) -> Span {
        info_span!(target: TARGET, "phase", kind = self.name())
    }
}

impl Trace {
    /// The trace of the request or completion that `span` is a part of. Outside of any, it is one that nobody reads.
    pub fn of(span: &Span) -> Self {
        let trace = with_data(span, |data| nearest_trace(&data)).flatten();
        trace.unwrap_or_else(|| Self::new(Arrival::default(), None, String::new(), Latencies::default()))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::requests::Journal;

    /// The phases of a request that waits for its model, and then has one token.
    fn phases() -> Vec<Phase> {
        let wait = || std::thread::sleep(Duration::from_millis(1));
        let journal = Journal::default();
        let recording = journal.begin(Arrival::default(), None, "tiny".into());
        wait();
        let completion = recording.span().in_scope(|| {
            Phase::Load.span().in_scope(wait);
            completion_span(0)
        });
        completion.in_scope(wait);
        completion.in_scope(|| Phase::Paused.span().in_scope(wait));
        Trace::of(&completion).note_token();
        recording.finish();
        journal.find("0").remove(0).spans.iter().map(|span| span.phase).collect()
    }

    #[test]
    fn spans_build_the_record_without_a_log_and_with_one_that_is_off() {
        use Phase::{Decode, Load, Paused, Prepare, Queue};
        assert_eq!(phases(), [Prepare, Load, Queue, Paused, Decode]);
        let log = tracing_subscriber::fmt().with_env_filter(Recorder::admit(EnvFilter::new("off"))).finish();
        let with_log = tracing::subscriber::with_default(log.with(Recorder), phases);
        assert_eq!(with_log, [Prepare, Load, Queue, Paused, Decode]);
    }
}
