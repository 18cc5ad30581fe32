//! The failure detector: tracks the [`Liveness`] of monitored members and schedules redials.
//!
//! It weighs two kinds of evidence:
//! - A refused connection is strong, since no process is listening. A lost connection followed by two refusals marks a
//!   member down within 250 ms. QUIC does not report a killed process, so TCP refusals count as soon as a heartbeat is
//!   late.
//! - Silence is weak, since a node on shared cores can stall. It takes seconds to make a member suspect and then down.
//!
//! Both can also come from a stall of this process, which its late ticks reveal. Such time hardly counts as silence,
//! and a connection that closed meanwhile makes nobody suspect.
//!
//! A member whose heartbeat is late is probed repeatedly, so that message loss does not make it suspect. A suspect or
//! doubted member is redialled while its old connection stays open, unless its last suspicion was a mere stall.
//!
//! Invariants:
//! - Any traffic from a connected member marks it up, unless it has just left or keeps rejecting this node.
//! - Marking a connected member down also emits `Close`, so nothing waits on its connections.
//! - Scheduled redials are at least the backoff apart, less one beat.
//!
//! The detector knows nothing about addresses, sockets or gossip.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use libp2p::PeerId;
use rand::{Rng, RngExt};

/// A member's state in the failure detector, ordered by severity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Liveness {
    /// Heard from recently.
    #[default]
    Up,
    /// Silent or disconnected. It may be slow or dead.
    Suspect,
    /// Dead, or in another mesh. Requests to it fail at once until it is heard from again.
    Down,
}

impl Liveness {
    /// Decodes the wire representation.
    pub(crate) fn from_bits(bits: u8) -> Option<Liveness> {
        [Liveness::Up, Liveness::Suspect, Liveness::Down].into_iter().find(|liveness| *liveness as u8 == bits)
    }
}

/// Timeouts and limits of the failure detector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Thresholds {
    /// Silence after which a member is probed; above the heartbeat interval. Default 1.15 s.
    pub ask_after: Duration,
    /// Silence after which a member is suspect; above `ask_after`. Default 1.9 s.
    pub suspect_after: Duration,
    /// Silence after which a member is down; above `suspect_after`. Default 4 s, because a process paused for 2 s may
    /// appear silent for 3 s.
    ///
    /// A member that rejects this node as a non-member is down after 1.5 times as long, since it takes a moment to
    /// learn of a new member.
    pub down_after: Duration,
    /// Consecutive refused connections after which a suspect member is down. Default 2, because a single one could hit
    /// the gap during a restart.
    pub refusals_down: u32,
    /// Initial redial backoff, doubled with each attempt. Default 100 ms.
    pub redial_first: Duration,
    /// Maximum redial backoff. Default 5 s.
    pub redial_max: Duration,
    /// A longer gap between two ticks means that this process was paused or short of CPU. The longer the gap, the less
    /// it counts as silence: twice this time counts as half of it. Default 500 ms.
    pub unwatched_after: Duration,
}

impl Default for Thresholds {
    fn default() -> Thresholds {
        Thresholds {
            ask_after: Duration::from_millis(1150),
            suspect_after: Duration::from_millis(1900),
            down_after: Duration::from_secs(4),
            refusals_down: 2,
            redial_first: Duration::from_millis(100),
            redial_max: Duration::from_secs(5),
            unwatched_after: Duration::from_millis(500),
        }
    }
}

#[derive(Clone, Debug)]
pub enum Input {
    /// Replaces the set of monitored members. The value is whether each is connected.
    Neighbours(BTreeMap<PeerId, bool>),
    /// Authenticated traffic arrived from the member.
    Heard(PeerId),
    /// A connection was established, by either side.
    Connected(PeerId),
    /// The last connection closed.
    ConnectionLost(PeerId),
    /// A dial failed. `refused` means that the port is closed or another peer listens there.
    DialFailed {
        peer: PeerId,
        refused: bool,
    },
    /// The host at the remote end of a connection refused a port probe.
    Refused(PeerId),
    /// The member responds but rejects this node as a non-member.
    Excluded(PeerId),
    /// The member accepts this node as a member.
    Admitted(PeerId),
    /// Another component suspects the member before this detector does.
    Doubted(PeerId),
    AddressLearned(PeerId),
    /// The member announced its shutdown.
    Left(PeerId),
    Tick,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Output {
    /// `attempt` counts from 0 since the last connection.
    Dial {
        peer: PeerId,
        attempt: u32,
    },
    /// Probe the member for a reply.
    Ask(PeerId),
    /// Close every connection to it.
    Close(PeerId),
    Changed(PeerId, Liveness),
}

/// Time after a goodbye during which only a new process counts as the member's return. A process outlives its goodbye
/// by up to a second, and a pending dial may still reach it.
const SHUTDOWN_WINDOW: Duration = Duration::from_secs(2);
/// Time after a member's stall during which its silence causes no redial. Every monitor's handshake would add to the
/// load of a member that is short of CPU.
const STALL_MEMORY: Duration = Duration::from_secs(60);
/// Time after a stall of this process in which it learns of the connections that closed meanwhile.
const CATCH_UP: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
struct Watched {
    liveness: Liveness,
    connected: bool,
    heard: Instant,
    /// Doubted since it was last heard from.
    doubted: bool,
    /// When it began rejecting this node as a non-member.
    excluded: Option<Instant>,
    /// Time of its goodbye, unless it has been up since.
    left: Option<Instant>,
    /// When it last ended a suspicion over a connection that it already had.
    stalled: Option<Instant>,
    refusals: u32,
    attempt: u32,
    dialing: bool,
    dial_at: Option<Instant>,
}

#[derive(Debug)]
pub struct Detector {
    thresholds: Thresholds,
    watched: BTreeMap<PeerId, Watched>,
    ticked: Instant,
    /// Time of the last tick that came late.
    resumed: Option<Instant>,
    out: Vec<Output>,
}

impl Detector {
    pub fn new(thresholds: Thresholds, now: Instant) -> Detector {
        Detector { thresholds, watched: BTreeMap::new(), ticked: now, resumed: None, out: Vec::new() }
    }

    /// `None` for a peer that is not monitored.
    #[cfg(test)]
    pub(crate) fn liveness(&self, peer: &PeerId) -> Option<Liveness> {
        self.watched.get(peer).map(|watched| watched.liveness)
    }

    pub fn handle(&mut self, input: Input, now: Instant, rng: &mut impl Rng) -> Vec<Output> {
        match input {
            Input::Neighbours(peers) => self.watch(peers, now),
            Input::Heard(peer) => {
                if let Some(watched) = self.watched.get_mut(&peer)
                    && watched.connected
                    && watched.liveness == Liveness::Suspect
                {
                    watched.stalled = Some(now);
                }
                self.heard(peer, now);
            }
            Input::Connected(peer) => self.connected(peer, now),
            Input::ConnectionLost(peer) => self.connection_lost(peer, now),
            Input::Excluded(peer) => {
                if let Some(watched) = self.watched.get_mut(&peer) {
                    watched.excluded.get_or_insert(now);
                }
            }
            Input::Admitted(peer) => {
                if let Some(watched) = self.watched.get_mut(&peer) {
                    watched.excluded = None;
                }
                self.heard(peer, now);
            }
            Input::DialFailed { peer, refused } => self.dial_failed(peer, refused, now, rng),
            Input::Refused(peer) => self.refused(peer, now),
            Input::Doubted(peer) => self.doubted(peer),
            Input::AddressLearned(peer) => self.address_learned(peer),
            Input::Left(peer) => {
                if let Some(watched) = self.watched.get_mut(&peer) {
                    watched.left = Some(now);
                }
                self.declare(peer, Liveness::Down);
                self.retry_later(peer, self.thresholds.redial_max, now);
            }
            Input::Tick => self.tick(now),
        }
        std::mem::take(&mut self.out)
    }

    /// The earliest time at which an [`Input::Tick`] has an effect.
    pub(crate) fn due(&self) -> Option<Instant> {
        let Thresholds { ask_after, down_after, .. } = self.thresholds;
        let living = || self.watched.values().filter(|watched| watched.liveness != Liveness::Down);
        let probes = living().map(|watched| watched.heard + ask_after);
        let exclusions = living().filter_map(|watched| watched.excluded).map(|since| since + down_after);
        let redials = self.watched.values().filter_map(|watched| watched.dial_at);
        probes.chain(exclusions).chain(redials).min()
    }

    /// Makes the redials of down members due now, if they are scheduled at most `within` from now.
    pub(crate) fn advance_dials(&mut self, within: Duration, now: Instant) {
        for watched in self.watched.values_mut().filter(|it| it.liveness == Liveness::Down && !it.connected) {
            if watched.dial_at.is_some_and(|at| at <= now + within) {
                watched.dial_at = Some(now);
            }
        }
    }

    /// Records that `peer` has restarted. The next call of [`Self::handle`] returns the resulting outputs.
    pub(crate) fn restarted(&mut self, peer: PeerId, now: Instant) {
        let goodbye = self.watched.get_mut(&peer).and_then(|watched| watched.left.take());
        if goodbye.is_some() {
            self.heard(peer, now);
        }
    }

    fn watch(&mut self, peers: BTreeMap<PeerId, bool>, now: Instant) {
        self.watched.retain(|peer, _| peers.contains_key(peer));
        for (peer, is_connected) in peers {
            if self.watched.contains_key(&peer) {
                continue;
            }
            // Starts as suspect, not down: it has not been dialled yet, and its silence counts from now.
            let watched = Watched {
                liveness: Liveness::Suspect,
                connected: false,
                heard: now,
                doubted: false,
                excluded: None,
                left: None,
                stalled: None,
                refusals: 0,
                attempt: 0,
                dialing: false,
                dial_at: None,
            };
            self.watched.insert(peer, watched);
            self.out.push(Output::Changed(peer, Liveness::Suspect));
            if is_connected {
                self.connected(peer, now);
            } else {
                self.dial_afresh(peer);
            }
        }
    }

    fn heard(&mut self, peer: PeerId, now: Instant) {
        let Some(watched) = self.watched.get_mut(&peer) else {
            return;
        };
        // Late input from a closed connection is no sign of life.
        if !watched.connected {
            return;
        }
        if let Some(left) = watched.left
            && now < left + SHUTDOWN_WINDOW
        {
            // This may still be the process that said goodbye, so check again after the window.
            watched.dial_at = Some(left + SHUTDOWN_WINDOW);
            return;
        }
        watched.left = None;
        watched.heard = now;
        watched.doubted = false;
        watched.refusals = 0;
        watched.attempt = 0;
        watched.dial_at = None;
        if !self.is_excluded(peer, now) {
            self.declare(peer, Liveness::Up);
        }
    }

    /// Whether the member has rejected this node for so long that it must be in another mesh.
    fn is_excluded(&self, peer: PeerId, now: Instant) -> bool {
        let since = self.watched.get(&peer).and_then(|watched| watched.excluded);
        since.is_some_and(|since| now.saturating_duration_since(since) >= self.thresholds.down_after * 3 / 2)
    }

    fn connected(&mut self, peer: PeerId, now: Instant) {
        let Some(watched) = self.watched.get_mut(&peer) else {
            return;
        };
        watched.connected = true;
        watched.dialing = false;
        self.heard(peer, now);
    }

    /// Whether this process is still catching up after a stall.
    fn has_stalled(&self, now: Instant) -> bool {
        let is_tick_late = now.saturating_duration_since(self.ticked) > self.thresholds.unwatched_after;
        is_tick_late || self.resumed.is_some_and(|at| now < at + CATCH_UP)
    }

    fn connection_lost(&mut self, peer: PeerId, now: Instant) {
        let has_stalled = self.has_stalled(now);
        let Some(watched) = self.watched.get_mut(&peer) else {
            return;
        };
        if !watched.connected {
            return;
        }
        watched.connected = false;
        if watched.left.is_some() {
            return self.retry_later(peer, self.thresholds.redial_max, now);
        }
        if has_stalled {
            // The member has probably given up on this node. If it has died instead, the refusals still show that.
            watched.doubted = true;
        } else if !self.is_excluded(peer, now) {
            self.declare(peer, Liveness::Suspect);
        }
        self.dial_afresh(peer);
    }

    fn doubted(&mut self, peer: PeerId) {
        let Some(watched) = self.watched.get_mut(&peer) else {
            return;
        };
        if watched.liveness == Liveness::Up && !watched.doubted {
            watched.doubted = true;
            self.dial_afresh(peer);
        }
    }

    fn address_learned(&mut self, peer: PeerId) {
        let Some(watched) = self.watched.get_mut(&peer) else {
            return;
        };
        // Its next silence may mean that it has moved.
        watched.stalled = None;
        if !watched.connected || watched.liveness == Liveness::Suspect {
            // Do not wait for a pending dial of the old addresses, which may take long to fail.
            watched.dialing = false;
            self.dial_afresh(peer);
        }
    }

    fn dial_failed(&mut self, peer: PeerId, refused: bool, now: Instant, rng: &mut impl Rng) {
        let Some(watched) = self.watched.get_mut(&peer) else {
            return;
        };
        watched.dialing = false;
        if watched.connected && watched.liveness == Liveness::Up && !watched.doubted {
            return; // heard meanwhile
        }
        watched.attempt = watched.attempt.saturating_add(1);
        watched.refusals = if refused { watched.refusals.saturating_add(1) } else { 0 };
        let dead = watched.refusals >= self.thresholds.refusals_down;
        let pause = self.backoff(peer, rng);
        if dead {
            self.declare(peer, Liveness::Down);
        }
        self.retry_later(peer, pause, now);
    }

    fn refused(&mut self, peer: PeerId, now: Instant) {
        let Some(watched) = self.watched.get_mut(&peer) else {
            return;
        };
        let is_late = now.saturating_duration_since(watched.heard) >= self.thresholds.ask_after;
        let is_evidence = match watched.liveness {
            Liveness::Up => is_late || watched.doubted,
            Liveness::Suspect => true,
            Liveness::Down => false,
        };
        if is_evidence {
            watched.refusals = watched.refusals.saturating_add(1);
            if watched.refusals >= self.thresholds.refusals_down {
                self.declare(peer, Liveness::Down);
                self.retry_later(peer, self.thresholds.redial_first, now);
            }
        }
    }

    /// Takes most of a late tick's `gap` out of every member's silence. Some of it counts, so that a process that is
    /// always late still detects failures.
    fn discount(&mut self, gap: Duration, now: Instant) {
        let punctual = self.thresholds.unwatched_after;
        let unwatched = gap.saturating_sub(punctual.mul_f64(punctual.div_duration_f64(gap)));
        for watched in self.watched.values_mut() {
            watched.heard = now.min(watched.heard + unwatched);
        }
        self.resumed = Some(now);
    }

    fn tick(&mut self, now: Instant) {
        let gap = now.saturating_duration_since(self.ticked);
        self.ticked = now;
        if gap > self.thresholds.unwatched_after {
            self.discount(gap, now);
        }
        for peer in self.watched.keys().copied().collect::<Vec<_>>() {
            let watched = &self.watched[&peer];
            let silence = now.saturating_duration_since(watched.heard);
            if silence >= self.thresholds.down_after || self.is_excluded(peer, now) {
                if watched.liveness != Liveness::Down {
                    self.declare(peer, Liveness::Down);
                    self.retry_later(peer, self.thresholds.redial_first, now);
                }
            } else if silence >= self.thresholds.suspect_after && watched.liveness == Liveness::Up {
                let is_known_to_stall = watched.stalled.is_some_and(|at| now < at + STALL_MEMORY);
                self.declare(peer, Liveness::Suspect);
                if !is_known_to_stall {
                    self.dial_afresh(peer);
                }
            }
            let watched = &self.watched[&peer];
            let can_answer = watched.connected && watched.liveness != Liveness::Down;
            if can_answer && silence >= self.thresholds.ask_after {
                self.out.push(Output::Ask(peer));
            }
            if watched.dial_at.is_some_and(|at| at <= now) {
                self.dial(peer);
            }
        }
    }

    fn declare(&mut self, peer: PeerId, liveness: Liveness) {
        let Some(watched) = self.watched.get_mut(&peer) else {
            return;
        };
        if watched.liveness == liveness {
            return;
        }
        watched.liveness = liveness;
        if liveness == Liveness::Down && watched.connected {
            watched.connected = false;
            self.out.push(Output::Close(peer));
        }
        self.out.push(Output::Changed(peer, liveness));
    }

    /// Resets the backoff and dials at once.
    fn dial_afresh(&mut self, peer: PeerId) {
        let Some(watched) = self.watched.get_mut(&peer) else {
            return;
        };
        watched.attempt = 0;
        watched.refusals = 0;
        self.dial(peer);
    }

    fn dial(&mut self, peer: PeerId) {
        let Some(watched) = self.watched.get_mut(&peer) else {
            return;
        };
        watched.dial_at = None;
        if !watched.dialing {
            watched.dialing = true;
            self.out.push(Output::Dial { peer, attempt: watched.attempt });
        }
    }

    fn retry_later(&mut self, peer: PeerId, pause: Duration, now: Instant) {
        let Some(watched) = self.watched.get_mut(&peer) else {
            return;
        };
        if !watched.dialing {
            watched.dial_at = Some(now + pause);
        }
    }

    /// Capped exponential backoff with ±25 % jitter, so that nodes that lost the same peer do not redial in lockstep.
    fn backoff(&self, peer: PeerId, rng: &mut impl Rng) -> Duration {
        let doublings = self.watched[&peer].attempt.saturating_sub(1).min(16);
        let pause = self.thresholds.redial_first.saturating_mul(1 << doublings);
        pause.mul_f64(rng.random_range(0.75..1.25)).min(self.thresholds.redial_max)
    }
}

#[cfg(test)]
#[path = "liveness_tests.rs"]
mod tests;
