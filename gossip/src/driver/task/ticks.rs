//! The driver's periodic work and its scheduling.

use std::time::{Duration, Instant};

use coel_os::sync::lock;
use libp2p::PeerId;

use super::{Driver, TICK};
use crate::beat;
use crate::driver::neighbours;
use crate::membership::liveness::Liveness;
use crate::membership::message::Message;
use crate::membership::{liveness, state};

/// How long ticks stay frequent after a connection or an address has changed.
const UNSETTLED_FOR: Duration = Duration::from_secs(2);
/// Frames per tick at which a member counts as busy. Gossip and Raft heartbeats stay below this.
const BUSY_FRAMES: u32 = 3;
/// RTT sampling interval for a busy member.
const BUSY_PERIOD: Duration = Duration::from_millis(500);
/// If the smoothed RTT exceeds twice the minimum by this much, it is sampled as for a busy member.
const RTT_INFLATION_MIN: Duration = Duration::from_millis(2);
/// Time after a transfer during which [`RTT_INFLATION_MIN`] applies. At other times a high RTT just means a slow link.
const RTT_INFLATION_WINDOW: Duration = Duration::from_secs(20);
/// With fewer members than this, every update is published at once, which is cheaper than a timer.
const FEW_MEMBERS: usize = 16;
/// Interval between checks of peers with several connections.
const PROBE_PERIOD: Duration = Duration::from_secs(3);
/// How long a disconnected member with another gossip protocol is redialled although it is not a ring neighbour.
const OTHER_RELEASE_REDIAL: Duration = Duration::from_secs(60);

impl Driver {
    /// The time of the next tick, if it cannot wait for the beat.
    pub(super) fn due_before_beat(&self) -> Option<Instant> {
        let is_unsettled = self.ticked < self.unsettled_until;
        let state_due = if is_unsettled { self.ticked } else { self.state.due(Instant::now()) };
        let due = self.detector.due().map_or(state_due, |detector_due| detector_due.min(state_due));
        let earliest_tick = self.ticked + TICK;
        (due < self.ticked + beat::PERIOD).then(|| due.max(earliest_tick))
    }

    /// Makes ticks occur every [`TICK`] for a while.
    pub(super) fn unsettle(&mut self) {
        self.unsettled_until = Instant::now() + UNSETTLED_FOR;
    }

    /// Schedules publication of a member's update: at once, or at the next tick during a burst.
    pub(super) fn on_news(&mut self) {
        let now = Instant::now();
        self.dirty = true;
        if now >= self.news_at || self.members.len() < FEW_MEMBERS {
            self.urgent = true;
            self.news_at = now + TICK;
        } else {
            // Keep the next tick from waiting for the beat.
            self.unsettled_until = self.unsettled_until.max(now);
        }
    }

    pub(super) fn on_tick(&mut self, is_beat: bool) {
        let now = Instant::now();
        let ticks = (now - self.ticked).div_duration_f32(TICK).max(1.0) as u32;
        self.ticked = now;
        for peer in self.members.clone() {
            self.observe_link(peer, ticks, now, is_beat);
        }
        self.feed_detector(liveness::Input::Tick);
        self.feed_state(state::Input::Tick);
        self.disconnect_former_members(now);
        let are_probes_due = now >= self.probes_at;
        if are_probes_due {
            self.probes_at = now + PROBE_PERIOD;
            self.keep_other_releases_connected(now);
            self.probe_neighbours(now);
            self.disconnect_reported(now);
            self.pool.expire(|peer| self.neighbours.contains(peer), now);
        }
        for connection in self.connections.stale(now) {
            self.swarm.close_connection(connection);
        }
        self.dial_seeds(now);
        self.dial_for_rtt(now);
        self.run_path_steps(now);
        self.dials.prune();
        if self.dirty || (are_probes_due && !self.heard.is_empty()) {
            self.publish(self.urgent || are_probes_due || !is_beat);
        }
    }

    /// Accounts for a member's traffic during the last `ticks`, and samples its RTT if it is busy or the estimate is
    /// doubtful.
    fn observe_link(&mut self, peer: PeerId, ticks: u32, now: Instant, is_beat: bool) {
        let Some(link) = self.endpoint.link(&peer) else { return };
        let frames_per_tick = self.take_heard(peer) / ticks;
        if link.take_used() {
            self.feed_state(state::Input::Used(peer));
        }
        // Replace RTT samples that were inflated while a transfer saturated the link.
        let had_transfer = link.last_transfer().is_some_and(|at| now < at + RTT_INFLATION_WINDOW);
        let is_doubtful = self.rtt.get(&peer).is_some_and(|(estimate, _)| {
            let is_inflated = || estimate.rtt.smoothed > 2 * estimate.rtt.least + RTT_INFLATION_MIN;
            estimate.is_unconfirmed() || (had_transfer && is_inflated())
        });
        if frames_per_tick >= BUSY_FRAMES || is_doubtful {
            self.measure(peer, now, is_beat);
        }
    }

    /// Disconnects the removed members whose grace period has ended.
    fn disconnect_former_members(&mut self, now: Instant) {
        let parting: Vec<PeerId> =
            self.pending_disconnects.iter().filter(|(_, at)| **at <= now).map(|(peer, _)| *peer).collect();
        for peer in parting {
            self.pending_disconnects.remove(&peer);
            self.cut(peer);
        }
    }

    /// Gossip carries no updates from a member on another release, so a large mesh has to stay connected to it.
    fn keep_other_releases_connected(&mut self, now: Instant) {
        let others = lock(&self.endpoint.identified).lacking(neighbours::GOSSIP.name, OTHER_RELEASE_REDIAL, now);
        others.into_iter().for_each(|peer| self.feed_state(state::Input::Used(peer)));
    }

    /// Only neighbours are probed: a probe would keep the idle connections of other peers open.
    fn probe_neighbours(&mut self, now: Instant) {
        for (peer, connection) in self.connections.all() {
            self.swarm.behaviour_mut().probe.keep(peer, connection, self.neighbours.contains(&peer));
        }
        let mut due = self.connections.due(now);
        due.retain(|peer| self.neighbours.contains(peer));
        for peer in due {
            self.probe_connections(peer);
        }
    }

    /// Probes the unmonitored members that gossip reports down, and disconnects those that have not answered since the
    /// last call. A stream could otherwise wait for them indefinitely.
    fn disconnect_reported(&mut self, now: Instant) {
        let is_reported =
            |peer: &&PeerId| !self.neighbours.contains(peer) && self.state.liveness(peer) == Liveness::Down;
        let reported: Vec<PeerId> = self.connections.peers().filter(is_reported).copied().collect();
        for peer in reported {
            if self.connections.is_silent(&peer, now) {
                self.cut(peer);
            } else {
                self.probe_connections(peer);
            }
        }
    }

    /// Requests an RTT sample from a busy member, at most once per [`BUSY_PERIOD`].
    fn measure(&mut self, peer: PeerId, now: Instant, is_beat: bool) {
        let is_due = self.asked.get(&peer).is_none_or(|at| now.saturating_duration_since(*at) >= BUSY_PERIOD);
        if is_due && let Some(writer) = self.writers.get(&peer) {
            if is_beat {
                // Both nodes run their periodic work now, which would inflate the sample, so defer it to the next tick.
                self.unsettled_until = self.unsettled_until.max(now + TICK);
                return;
            }
            self.asked.insert(peer, now);
            writer.send(Message::Ask);
        }
    }
}
