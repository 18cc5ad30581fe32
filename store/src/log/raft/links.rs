//! The state of the link to each member: outstanding calls, acknowledgements and round-trip time. Pure; time is an
//! argument.
//!
//! Decides when a call is abandoned and when a member needs an extra heartbeat. Invariant: an acknowledgement counts
//! only for the vote that its request carried, and as of the time that request was sent.

use super::types::Vote;
use crate::ids::NodeId;
use crate::log::timing::{Timing, transfer_time};
use crate::log::voting::voters::majority;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Timeout of a vote or an append, excluding transfer time. It covers opening a stream and several slow fsyncs.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum size of a call whose success or timeout is used to adjust the allowed transfer time.
const LARGE_BYTES: usize = 16 << 10;
/// Each abandoned large call doubles the allowed transfer time, at most this many times. The maximum corresponds to a
/// bandwidth of 1 KiB/s.
const DOUBLINGS_MAX: u32 = 4;

/// The type of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::log) enum Kind {
    Append,
    /// One of openraft's heartbeats, which it sends alongside the appends.
    Heartbeat,
    Snapshot,
    Vote,
}

/// An outstanding call.
#[derive(Clone, Copy, Debug)]
pub(in crate::log) struct Call {
    to: NodeId,
    kind: Kind,
    bytes: usize,
    sent: Instant,
    /// The link's count of appends when the call began.
    appends: u64,
}

/// The reason for abandoning a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::log) enum Abandoned {
    #[error("the log is shutting down")]
    Closed,
    #[error("replication was restarted")]
    Superseded,
    #[error("the request or its reply was lost")]
    Lost,
    #[error("no response within {} ms", .0.as_millis())]
    TimedOut(Duration),
}

/// The latest heartbeat that a member accepted.
#[derive(Clone, Copy, Debug)]
struct Ack {
    vote: Vote,
    sent: Instant,
    round_trip: Duration,
}

#[derive(Debug, Default)]
struct Link {
    /// The number of calls that have not ended.
    outstanding: usize,
    /// The number of those that are heartbeats.
    outstanding_heartbeats: usize,
    /// The number of appends begun so far.
    appends: u64,
    /// How many times the allowed transfer time has been doubled.
    doublings: u32,
    /// When the last of openraft's heartbeats began.
    called: Option<Instant>,
    /// When the last extra heartbeat was sent.
    heartbeat: Option<Instant>,
    ack: Option<Ack>,
    /// When an append or a reply last arrived from the member.
    heard: Option<Instant>,
}

/// This node's links to the other members.
#[derive(Debug)]
pub(in crate::log) struct Links {
    timing: Timing,
    links: BTreeMap<NodeId, Link>,
    is_closed: bool,
}

impl Links {
    pub fn new(timing: Timing) -> Self {
        Self { timing, links: BTreeMap::new(), is_closed: false }
    }

    /// Abandons all calls, present and future.
    pub fn close(&mut self) {
        self.is_closed = true;
    }

    /// Registers a call. It must be passed to [`Self::end`].
    pub fn begin(&mut self, to: NodeId, kind: Kind, bytes: usize, now: Instant) -> Call {
        let link = self.links.entry(to).or_default();
        link.outstanding += 1;
        link.appends += u64::from(kind == Kind::Append);
        if kind == Kind::Heartbeat {
            link.outstanding_heartbeats += 1;
            link.called = Some(now);
        }
        Call { to, kind, bytes, sent: now, appends: link.appends }
    }

    pub fn end(&mut self, call: &Call, is_answered: bool) {
        let Some(link) = self.links.get_mut(&call.to) else { return };
        link.outstanding -= 1;
        link.outstanding_heartbeats -= usize::from(call.kind == Kind::Heartbeat);
        if is_answered && call.bytes >= LARGE_BYTES {
            link.doublings = 0;
        }
    }

    /// Whether to stop waiting for a call. If a large call timed out, its retry gets more time.
    pub fn abandons(&mut self, call: &Call, now: Instant) -> Option<Abandoned> {
        if self.is_closed {
            return Some(Abandoned::Closed);
        }
        let link = self.links.get_mut(&call.to)?;
        // openraft has one append in flight per member, and ignores the reply to a replication stream that it has
        // replaced.
        if call.kind == Kind::Append && call.appends != link.appends {
            return Some(Abandoned::Superseded);
        }
        let transfer = transfer_time(call.bytes) * (1 << link.doublings);
        let timeout = match call.kind {
            Kind::Snapshot => Duration::from_millis(self.timing.snapshot_chunk_ms) + transfer,
            Kind::Append | Kind::Heartbeat | Kind::Vote => CALL_TIMEOUT + transfer,
        };
        // A member handles appends in order. If it has acknowledged a much later heartbeat, this call or its reply was
        // lost. The three round trips allow for opening a stream and for a retransmission.
        let overtakes = |ack: Ack| ack.sent >= call.sent + transfer + self.timing.heartbeat() + 3 * ack.round_trip;
        let why = if matches!(call.kind, Kind::Append | Kind::Heartbeat) && link.ack.is_some_and(overtakes) {
            Abandoned::Lost
        } else if now >= call.sent + timeout {
            Abandoned::TimedOut(timeout)
        } else {
            return None;
        };
        if call.bytes >= LARGE_BYTES {
            link.doublings = (link.doublings + 1).min(DOUBLINGS_MAX);
        }
        Some(why)
    }

    /// Records that `node` accepted a heartbeat with this vote.
    pub fn acknowledged(&mut self, node: NodeId, vote: Vote, sent: Instant, now: Instant) {
        let link = self.links.entry(node).or_default();
        link.heard = Some(now);
        if link.ack.is_none_or(|ack| ack.sent <= sent) {
            link.ack = Some(Ack { vote, sent, round_trip: now.saturating_duration_since(sent) });
        }
    }

    /// Whether to send `node` an extra heartbeat now. openraft sends none while it awaits the reply to its last one,
    /// or while it waits for the disk (`is_writing`).
    pub fn takes_heartbeat(&mut self, node: NodeId, is_writing: bool, now: Instant) -> bool {
        let period = self.timing.heartbeat();
        let link = self.links.entry(node).or_default();
        let is_older = |at: Option<Instant>, age| at.is_none_or(|at| now >= at + age);
        let is_raft_blocked = is_writing || link.outstanding_heartbeats > 0;
        let is_due = is_raft_blocked && is_older(link.called, period / 2) && is_older(link.heartbeat, period);
        if is_due {
            link.heartbeat = Some(now);
        }
        is_due
    }

    /// Whether a majority of each voter set accepted a heartbeat with this vote that was sent within an election
    /// timeout.
    pub fn has_quorum(&self, vote: &Vote, voters: &[BTreeSet<NodeId>], now: Instant) -> bool {
        let is_fresh = |ack: Ack| ack.vote == *vote && now <= ack.sent + self.timing.election_max();
        let accepts = |node: &&NodeId| {
            **node == vote.leader_id.node_id || self.links.get(node).and_then(|link| link.ack).is_some_and(is_fresh)
        };
        !voters.is_empty() && voters.iter().all(|set| set.iter().filter(accepts).count() >= majority(set.len()))
    }

    /// Records that a message from `node` has arrived.
    pub fn heard(&mut self, node: NodeId, now: Instant) {
        self.links.entry(node).or_default().heard = Some(now);
    }

    pub fn is_heard(&self, node: NodeId, within: Duration, now: Instant) -> bool {
        self.links.get(&node).and_then(|link| link.heard).is_some_and(|heard| now < heard + within)
    }

    /// Forgets idle links to former members.
    pub fn retain(&mut self, is_member: impl Fn(&NodeId) -> bool) {
        self.links.retain(|node, link| link.outstanding > 0 || is_member(node));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(2);

    fn setup() -> (Links, impl Fn(u64) -> Instant) {
        let start = Instant::now();
        (Links::new(Timing::default()), move |ms| start + Duration::from_millis(ms))
    }

    fn vote(term: u64) -> Vote {
        Vote::new_committed(term, NodeId(1))
    }

    #[test]
    fn timeouts_scale_with_size_and_grow_until_a_large_call_succeeds() {
        let (mut links, at) = setup();
        for (timeout_s, is_answered) in [(42, false), (74, false), (138, true), (42, false)] {
            let call = links.begin(PEER, Kind::Append, 512 << 10, at(0));
            assert_eq!(links.abandons(&call, at(timeout_s * 1000 - 1)), None);
            let expected = Abandoned::TimedOut(Duration::from_secs(timeout_s));
            assert_eq!(links.abandons(&call, at(timeout_s * 1000)), Some(expected));
            links.end(&call, is_answered);
        }
    }

    #[test]
    fn a_later_heartbeat_ack_marks_only_a_small_append_as_lost() {
        for (kind, bytes, round_trip_ms, expected) in [
            (Kind::Append, 100, 1, Some(Abandoned::Lost)),
            (Kind::Append, 100, 600, None),
            (Kind::Append, 500_000, 1, None),
            (Kind::Heartbeat, 40, 1, Some(Abandoned::Lost)),
            (Kind::Snapshot, 100, 1, None),
        ] {
            let (mut links, at) = setup();
            let call = links.begin(PEER, kind, bytes, at(0));
            links.acknowledged(PEER, vote(1), at(375), at(375 + round_trip_ms));
            assert_eq!(links.abandons(&call, at(1000)), expected, "{kind:?}, {bytes} bytes, {round_trip_ms} ms");
        }
    }

    #[test]
    fn a_newer_append_or_a_shutdown_ends_a_call() {
        let (mut links, at) = setup();
        let [old, snapshot, new, heartbeat] = [Kind::Append, Kind::Snapshot, Kind::Append, Kind::Heartbeat]
            .map(|kind| links.begin(PEER, kind, 100, at(0)));
        let found = [old, snapshot, new, heartbeat].map(|call| links.abandons(&call, at(1)));
        assert_eq!(found, [Some(Abandoned::Superseded), None, None, None]);
        links.close();
        assert_eq!(links.abandons(&new, at(1)), Some(Abandoned::Closed));
    }

    #[test]
    fn extra_heartbeats_are_sent_only_while_openraft_is_waiting() {
        let (mut links, at) = setup();
        links.begin(PEER, Kind::Append, 100, at(0));
        let call = links.begin(PEER, Kind::Heartbeat, 40, at(0));
        let due = [10, 375, 400, 750].map(|ms| links.takes_heartbeat(PEER, false, at(ms)));
        assert_eq!(due, [false, true, false, true]);
        links.end(&call, true);
        assert!(!links.takes_heartbeat(PEER, false, at(2000)));
        assert!(links.takes_heartbeat(PEER, true, at(2000)));
    }

    #[test]
    fn a_late_acknowledgement_counts_for_its_own_term_and_send_time() {
        let (mut links, at) = setup();
        let voters = [[1, 2, 3], [1, 4, 5]].map(|set| BTreeSet::from(set.map(NodeId)));
        links.acknowledged(PEER, vote(1), at(0), at(2900));
        assert!(links.has_quorum(&vote(1), &voters[..1], at(3000)));
        assert!(!links.has_quorum(&vote(1), &voters[..1], at(3001)));
        assert!(!links.has_quorum(&vote(2), &voters[..1], at(3000)));
        assert!(!links.has_quorum(&vote(1), &voters, at(3000)), "a joint configuration needs both majorities");
    }
}
