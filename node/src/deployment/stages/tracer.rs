//! Follows requests across the stages: stamps every message that passes this node, and enters the routes, times and
//! faults of this node's own requests in their records.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Instant;

use coel_base::requests::{RouteStage, Trace};
use coel_pipeline::{Body, Hop, Message, RequestId, RouteClock, STAMPS_MAX, Stamp, Trip};
use coel_store::{NodeId, NodeLabels, Slot};

use crate::mesh::ModelView;

pub(super) struct Tracer {
    /// The zero of this node's stamps.
    epoch: Instant,
    traces: BTreeMap<RequestId, Trace>,
    /// The latest attempt of each request in `traces` that has sent one.
    attempts: BTreeMap<RequestId, Attempt>,
}

struct Attempt {
    number: u32,
    hops: Vec<Hop>,
    opened_at: Instant,
    clock: RouteClock,
}

/// A stage as records and replies show it.
pub(crate) fn route_stage(labels: &NodeLabels, slot: Slot, layers: &Range<u16>) -> RouteStage {
    RouteStage { node: labels.of(slot.node), device: slot.device, layers: [layers.start, layers.end] }
}

impl Tracer {
    pub fn new() -> Self {
        Self { epoch: Instant::now(), traces: BTreeMap::new(), attempts: BTreeMap::new() }
    }

    pub fn follow(&mut self, id: RequestId, trace: Trace) {
        self.traces.insert(id, trace);
    }

    pub fn forget(&mut self, id: RequestId) {
        self.traces.remove(&id);
        self.attempts.remove(&id);
    }

    pub fn interrupted(&self, id: RequestId, cause: String) {
        if let Some(trace) = self.traces.get(&id) {
            trace.interrupted(cause);
        }
    }

    fn stamp(&self, now: Instant) -> Stamp {
        let now_us = now.saturating_duration_since(self.epoch).as_micros() as u64;
        Stamp { received_us: now_us, sent_us: now_us, ping_us: 0 }
    }

    pub fn sending(&mut self, message: &mut Message, now: Instant) {
        let stamp = self.stamp(now);
        let Some(stamps) = message.stamps_mut() else { return };
        // A stage passes on a message that it has stamped on arrival.
        if let Some(own) = stamps.last_mut() {
            own.sent_us = stamp.sent_us;
            return;
        }
        stamps.push(stamp);
        if let Body::Open(open) = &message.body
            && self.traces.contains_key(&message.request)
        {
            let clock = RouteClock::new(open.hops.len());
            let attempt = Attempt { number: message.attempt, hops: open.hops.clone(), opened_at: now, clock };
            self.attempts.insert(message.request, attempt);
        }
    }

    pub fn receiving(&mut self, view: &ModelView, from: NodeId, message: &mut Message, now: Instant) {
        let is_opening = matches!(message.body, Body::Open(_) | Body::Opened { .. });
        let is_for_entry = message.is_for_entry();
        let id = message.request;
        let number = message.attempt;
        let Some(stamps) = message.stamps_mut() else { return };
        let mut stamp = self.stamp(now);
        if is_opening && from != view.node() {
            // Links without a ping yet get equal shares.
            stamp.ping_us = view.round_trips_us().get(&from).copied().unwrap_or(1);
        }
        stamps.truncate(STAMPS_MAX - 1);
        stamps.push(stamp);

        let attempt = self.attempts.get_mut(&id).filter(|attempt| is_for_entry && attempt.number == number);
        let (Some(attempt), Some(trace)) = (attempt, self.traces.get(&id)) else { return };
        let Trip { busy, alone } = attempt.clock.measure(stamps);
        if is_opening {
            let labels = view.mesh().labels();
            let route = attempt.hops.iter().map(|hop| route_stage(&labels, hop.slot, &hop.layers)).collect();
            trace.routed(&labels.of(view.node()), route, attempt.opened_at);
            trace.add_times(&busy);
        } else {
            trace.add_step(&busy, &alone);
        }
    }
}
