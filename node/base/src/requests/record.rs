//! The record of a request as plain data, which is also its JSON.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::AddAssign;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A summary names a phase that took at least one part in this many of the request's time, and a link that took as much
/// of the prefill and the decode.
const NOTABLE_PARTS: u32 = 10;
/// It names one of several machines if that took more than this share of the prefill and the decode.
const SLOW_MACHINE_SHARE: f64 = 0.6;

/// A duration that is a number of milliseconds in JSON, with a resolution of one microsecond.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "f64", into = "f64")]
pub struct Millis(pub Duration);

impl From<f64> for Millis {
    fn from(ms: f64) -> Self {
        Self(Duration::from_micros((ms * 1e3).round() as u64))
    }
}

impl From<Millis> for f64 {
    fn from(time: Millis) -> Self {
        time.0.as_micros() as f64 / 1e3
    }
}

impl AddAssign for Millis {
    fn add_assign(&mut self, other: Self) {
        self.0 = self.0.saturating_add(other.0);
    }
}

impl Millis {
    /// The mean time of `count` steps.
    pub fn per(self, count: u32) -> Self {
        Self(self.0 / count.max(1))
    }
}

impl fmt::Display for Millis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = f64::from(*self);
        f.pad(&match ms {
            ..10.0 => format!("{ms:.1} ms"),
            ..1000.0 => format!("{ms:.0} ms"),
            _ => format!("{:.2} s", ms / 1e3),
        })
    }
}

/// One stage of a route.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteStage {
    /// The node's name, or `NAME#ID` if another member has the same name.
    pub node: String,
    /// The device's position in that node's `--device` list.
    pub device: u8,
    /// The half-open range of layers, as `[start, end]` with `end` excluded.
    pub layers: [u16; 2],
}

/// `b (device 1, layers 12-23)`
impl fmt::Display for RouteStage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, device, layers: [first, end] } = self;
        write!(f, "{node} (")?;
        if *device > 0 {
            write!(f, "device {device}, ")?;
        }
        let last = end.saturating_sub(1);
        if *first == last { write!(f, "layer {first})") } else { write!(f, "layers {first}-{last})") }
    }
}

/// `a (layers 0-11) -> b (layers 12-23)`
pub fn describe_route(route: &[RouteStage]) -> String {
    Vec::from_iter(route.iter().map(ToString::to_string)).join(" -> ")
}

/// A phase of a request. Phases do not overlap.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// Reading the body, rendering and tokenizing the prompt, and compiling a grammar.
    #[default]
    Prepare,
    /// Waiting for the model to load.
    Load,
    /// Waiting for a slot, a route or this node's KV cache.
    Queue,
    Prefill,
    Decode,
    /// From the last progress before a fault until the request advances again.
    Failover,
    /// Waiting for a client that does not read.
    Paused,
}

impl Phase {
    pub fn name(self) -> &'static str {
        match self {
            Self::Prepare => "prepare",
            Self::Load => "load",
            Self::Queue => "queue",
            Self::Prefill => "prefill",
            Self::Decode => "decode",
            Self::Failover => "failover",
            Self::Paused => "paused",
        }
    }
}

/// The time in each [`Phase`]. These add up to `total_ms`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Times {
    pub total_ms: Millis,
    /// Counted from the request's arrival.
    pub first_token_ms: Option<Millis>,
    pub prepare_ms: Millis,
    pub load_ms: Millis,
    pub queue_ms: Millis,
    pub prefill_ms: Millis,
    pub decode_ms: Millis,
    pub failover_ms: Millis,
    pub paused_ms: Millis,
    /// The sum over all links. It is a part of the phases, and links that are busy at once each count.
    pub links_ms: Millis,
}

impl Times {
    pub(super) fn add(&mut self, span: &Span) {
        let of_phase = match span.phase {
            Phase::Prepare => &mut self.prepare_ms,
            Phase::Load => &mut self.load_ms,
            Phase::Queue => &mut self.queue_ms,
            Phase::Prefill => &mut self.prefill_ms,
            Phase::Decode => &mut self.decode_ms,
            Phase::Failover => &mut self.failover_ms,
            Phase::Paused => &mut self.paused_ms,
        };
        *of_phase += span.duration_ms;
        self.total_ms += span.duration_ms;
        for link in span.links() {
            self.links_ms += link.time_ms;
        }
    }

    fn by_phase(&self) -> [(Phase, Millis); 7] {
        [
            (Phase::Prepare, self.prepare_ms),
            (Phase::Load, self.load_ms),
            (Phase::Queue, self.queue_ms),
            (Phase::Prefill, self.prefill_ms),
            (Phase::Decode, self.decode_ms),
            (Phase::Failover, self.failover_ms),
            (Phase::Paused, self.paused_ms),
        ]
    }
}

/// A stretch of one phase on one route. A failover is one span, with the steps and parts of the route that ends it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    pub phase: Phase,
    /// Counted from the request's arrival.
    pub start_ms: Millis,
    pub duration_ms: Millis,
    /// The forward passes: chunks of a prompt, decode steps or windows of drafts.
    pub steps: u32,
    /// Faults, and changes of the route.
    pub notes: Vec<String>,
    /// In the order of the route.
    pub parts: Vec<Part>,
}

impl Span {
    fn links(&self) -> impl Iterator<Item = &Part> {
        self.parts.iter().filter(|part| part.from.is_some())
    }
}

/// The time that a machine or a link was busy with a [`Span`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// Such as `b (layers 0-11)`, `link a -> b` or `c (experts)`.
    pub text: String,
    /// The machine, or the receiving end of a link.
    pub node: String,
    /// The sending end of a link.
    pub from: Option<String>,
    pub time_ms: Millis,
    /// The sum of the times that the span's steps took on it. Steps that were on a link at once each count.
    pub steps_ms: Millis,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    #[default]
    Running,
    Finished,
    Failed,
    /// The client has gone.
    Cancelled,
}

impl State {
    pub fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Finished => "finished",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }
}

/// One request. If it has several completions, the times, routes and spans are those of the one that ended last.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// 32 hexadecimal digits: the `x-request-id` header, and a part of the reply's id.
    pub id: String,
    /// The node that received it. Whoever gathers the members' records fills it in.
    pub node: String,
    /// The name of its API key, if that is a named one.
    pub key: Option<String>,
    pub model: String,
    /// Its arrival, in milliseconds since the Unix epoch.
    pub started_ms: u64,
    pub state: State,
    /// The kind of its failure. The message is left out, because it may quote the prompt.
    pub error: Option<String>,
    pub prompt_tokens: usize,
    pub cached_tokens: usize,
    pub completion_tokens: usize,
    /// The (token, expert) pairs of its finished completions that this node computed.
    pub rows_local: u64,
    /// Those that peers computed.
    pub rows_remote: u64,
    pub times: Times,
    /// The phases that took most of its time, any failover, and then the links and machines that took much of those.
    pub summary: String,
    /// In the order in which it took them.
    pub routes: Vec<Vec<RouteStage>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub spans: Vec<Span>,
    /// The spans that were dropped from the middle of a long timeline. They still count in `times`.
    pub spans_omitted: u32,
}

/// The text of [`Record::summary`].
pub(super) fn summarize(times: &Times, spans: &[Span]) -> String {
    let is_notable = |time: Millis, whole: Duration| !time.0.is_zero() && time.0 >= whole / NOTABLE_PARTS;
    let mut clauses = Vec::new();
    for (phase, time) in times.by_phase() {
        if phase != Phase::Failover && is_notable(time, times.total_ms.0) {
            clauses.push(format!("{} {time}", phase.name()));
        }
    }
    if !times.failover_ms.0.is_zero() {
        // A long timeline may have dropped the span with the cause.
        let cause = spans.iter().filter(|span| span.phase == Phase::Failover).find_map(|span| span.notes.first());
        let cause = cause.map(|cause| format!(" ({cause})")).unwrap_or_default();
        clauses.push(format!("failover {}{cause}", times.failover_ms));
    }
    let phases = clauses.join(", ");

    let mut parts = BTreeMap::<&str, (Millis, bool)>::new();
    // A route of one machine has nothing to compare it with.
    for part in spans.iter().filter(|span| span.links().next().is_some()).flat_map(|span| &span.parts) {
        parts.entry(part.text.as_str()).or_insert((Millis::default(), part.from.is_some())).0 += part.time_ms;
    }
    // A long load or failover must not hide a slow link or machine.
    let computing = times.prefill_ms.0 + times.decode_ms.0;
    let stands_out = |&(time, is_link): &(Millis, bool)| {
        if is_link { is_notable(time, computing) } else { time.0 > computing.mul_f64(SLOW_MACHINE_SHARE) }
    };
    let mut parts = Vec::from_iter(parts.into_iter().filter(|(_, part)| stands_out(part)));
    parts.sort_by_key(|(_, (time, _))| Reverse(*time));
    let parts = Vec::from_iter(parts.iter().map(|(text, (time, _))| format!("{text} {time}")));
    if parts.is_empty() { phases } else { format!("{phases}; the phases include {}", parts.join(", ")) }
}
