//! Enters the steps of a local session in the request's record, with the expert calls that they made.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use coel_calls::hosts::CallTotals;
use coel_store::NodeId;

use super::completion::Completion;

/// The state before a forward pass.
pub(super) struct StepStart {
    pub at: Instant,
    calls: BTreeMap<NodeId, CallTotals>,
}

impl Completion {
    /// Records that the completion runs on its local session from now on.
    pub(super) fn trace_local_route(&self) {
        let own = self.node.view.mesh().labels().of(self.node.view.node());
        self.trace.routed(&own, self.route(), Instant::now());
    }

    pub(super) fn start_step(&self) -> StepStart {
        StepStart { at: Instant::now(), calls: self.call_totals() }
    }

    fn call_totals(&self) -> BTreeMap<NodeId, CallTotals> {
        self.node.caller.as_ref().map(|caller| caller.totals()).unwrap_or_default()
    }

    /// The hosts whose calls have ended since `start`. A call serves a whole batch, so it counts for every request.
    fn calls_since(&self, start: &StepStart) -> BTreeMap<NodeId, CallTotals> {
        let mut calls = self.call_totals();
        calls.retain(|host, totals| {
            *totals = totals.since(start.calls.get(host).copied().unwrap_or_default());
            *totals != CallTotals::default()
        });
        calls
    }

    /// Records a forward pass that has just ended. A session's first pass may have waited for its admission.
    pub(super) fn trace_step(&self, start: &StepStart, is_first: bool) {
        let mut began = start.at;
        if is_first && let Some(admitted) = self.prefill.local_watch().and_then(|watch| watch.admitted_at()) {
            self.trace.queued_until(admitted);
            began = began.max(admitted);
        }
        let took = began.elapsed();
        let name = |node: NodeId| self.node.view.mesh().labels().of(node);
        let mut longest_wait = Duration::ZERO;
        let calls = self.calls_since(start);
        for (host, _) in calls.iter().filter(|(_, totals)| totals.failures > 0) {
            let cause = format!("an expert call to {} failed", name(*host));
            // A prompt is a single step here, and the fault has cost only a part of it.
            if self.has_emitted { self.trace.interrupted(cause) } else { self.trace.note(cause) }
        }
        for (host, CallTotals { on_link, at_host, .. }) in calls {
            let times = [on_link.min(took), at_host.min(took)];
            self.trace.add_calls(host, times, || [self.node.view.node(), host].map(name));
            longest_wait = longest_wait.max(times[0] + times[1]);
        }
        let times = [Duration::ZERO, took.saturating_sub(longest_wait)];
        self.trace.add_step(&times, &times);
    }
}
