//! Chooses the members to monitor, and combines local and gossiped liveness.
//!
//! In a small mesh each node monitors all others and uses only its own observations. In a larger one it monitors its
//! overlay neighbours and gossips those verdicts. It also monitors its *contacts*, the members that it has other
//! traffic with, but keeps those verdicts to itself. A contact sends no heartbeats and has to be probed, which costs
//! several times as much, so a healthy one is released soon after its last use.
//!
//! Local observations take precedence: a false report cannot cut off a member that this node hears from, and a member
//! that only this node cannot reach is down for this node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use libp2p::PeerId;
use rand::Rng;
use rand::seq::IteratorRandom;

use super::{Output, State};
use crate::membership::liveness::Liveness;
use crate::membership::message::Stamp;
use crate::membership::overlay::Stance;
use crate::membership::record::Record;

/// Time a member stays a contact after its last use, if this node and gossip agree that it is up. That is long enough
/// to find that the last frame went to a dead member.
pub(super) const HEALTHY_CONTACT_TTL: Duration = Duration::from_secs(5);
/// The same for any other contact, so that the local verdict outlasts a pause in the requests.
pub(super) const CONTACT_TTL: Duration = Duration::from_secs(60);
/// Time an unreachable member is skipped in neighbour selection, even if others report it alive.
pub(super) const UNREACHABLE_TTL: Duration = Duration::from_secs(60);
/// Delay between a gossiped liveness change and reselecting neighbours. Most false reports are refuted by then.
pub(super) const RESELECT_DELAY: Duration = Duration::from_millis(500);
/// Interval between attempts to reach a member that is reported down.
const SEARCH_PERIOD: Duration = Duration::from_secs(10);
/// Time a member that is not an overlay neighbour keeps receiving updates after its last heartbeat.
const FOLLOWER_TTL: Duration = Duration::from_secs(3);

/// The monitored members and the local verdicts on them.
#[derive(Debug, Default)]
pub(super) struct Watch {
    /// The overlay neighbours: all other members in a small mesh.
    pub beside: BTreeSet<PeerId>,
    /// Members in use, with the time of last use.
    contacts: BTreeMap<PeerId, Instant>,
    /// Members that have this node as an overlay neighbour but not vice versa, with the time of their last heartbeat.
    followers: BTreeMap<PeerId, Instant>,
    /// The union of overlay neighbours and contacts.
    watched: BTreeSet<PeerId>,
    /// The local failure detector's verdicts on them.
    seen: BTreeMap<PeerId, Liveness>,
    /// Members found down and not heard from since.
    missed: BTreeMap<PeerId, Missed>,
    /// When to reselect the overlay neighbours.
    choose_at: Option<Instant>,
    /// When to next try a member that is reported down.
    search_at: Option<Instant>,
    /// Time of the last refutation. `to_refute` holds a suspicion deferred by the rate limit.
    refuted: Option<Instant>,
    to_refute: Option<Stamp>,
}

/// A local verdict that a member is down.
#[derive(Debug)]
struct Missed {
    /// Time of the last such verdict.
    at: Instant,
    /// Whether one of them was gossiped.
    is_reported: bool,
}

impl Watch {
    pub fn retain(&mut self, members: &BTreeSet<PeerId>) {
        self.contacts.retain(|peer, _| members.contains(peer));
        self.followers.retain(|peer, _| members.contains(peer));
        self.seen.retain(|peer, _| members.contains(peer));
        self.missed.retain(|peer, _| members.contains(peer));
    }

    /// The members that this node has found down.
    pub fn down(&self) -> impl Iterator<Item = &PeerId> {
        self.seen.iter().filter(|(_, seen)| **seen == Liveness::Down).map(|(peer, _)| peer)
    }

    /// Forgets that the member's previous process was unreachable.
    pub fn restarted(&mut self, peer: &PeerId) {
        self.missed.remove(peer);
    }

    /// Schedules neighbour selection for `at` or earlier.
    pub fn choose_by(&mut self, at: Instant) {
        self.choose_at = Some(self.choose_at.map_or(at, |planned| planned.min(at)));
    }

    /// When neighbour selection or a refutation is next due.
    pub fn due(&self, now: Instant) -> Option<Instant> {
        if self.to_refute.is_some() { Some(now) } else { self.choose_at }
    }

    /// Whether updates are pushed to this member.
    pub fn is_subscribed(&self, peer: &PeerId) -> bool {
        self.beside.contains(peer) || self.followers.contains_key(peer)
    }
}

/// A member's liveness according to its gossiped record.
fn gossiped(record: Option<&Record>) -> Liveness {
    // A record with the default stamp says nothing about the member yet.
    record.filter(|record| record.stamp() != Stamp::default()).map_or(Liveness::Suspect, |record| record.liveness)
}

impl State {
    /// The member's liveness, from local and gossiped verdicts.
    pub fn liveness(&self, peer: &PeerId) -> Liveness {
        let seen = self.watch.seen.get(peer).copied();
        if self.overlay.is_full() {
            return seen.unwrap_or(Liveness::Suspect);
        }
        let gossiped = gossiped(self.records.get(peer));
        match seen {
            Some(Liveness::Up) => Liveness::Up,
            Some(seen) => seen.max(gossiped),
            None => gossiped,
        }
    }

    /// Makes the member a contact, so that it is connected and monitored for a while.
    pub(super) fn used(&mut self, peer: PeerId, now: Instant) {
        if !self.overlay.is_full() && self.members.contains(&peer) {
            self.watch.contacts.insert(peer, now);
            if !self.watch.watched.contains(&peer) {
                self.update_watched();
            }
        }
    }

    /// Handles a heartbeat, which shows that the sender is alive and has this node as an overlay neighbour.
    pub(super) fn on_heartbeat(&mut self, by: PeerId, now: Instant) {
        if !self.watch.beside.contains(&by) {
            self.watch.followers.insert(by, now);
            if self.watch.missed.remove(&by).is_some() {
                self.choose_neighbours(now);
            }
        }
    }

    pub(super) fn choose_neighbours(&mut self, now: Instant) {
        let watch = &self.watch;
        let stance = |peer: &PeerId| {
            let missed = watch.missed.get(peer);
            let is_unreachable =
                missed.is_some_and(|missed| now.saturating_duration_since(missed.at) < UNREACHABLE_TTL);
            let is_reported_down = self.records.get(peer).is_some_and(|record| record.liveness == Liveness::Down);
            if watch.seen.get(peer) == Some(&Liveness::Up) {
                Stance::There
            } else if is_unreachable || is_reported_down {
                Stance::Gone
            } else if missed.is_some() {
                Stance::Doubtful
            } else {
                Stance::There
            }
        };
        let beside = self.overlay.neighbours(stance);
        let new: Vec<PeerId> = beside.difference(&self.watch.beside).copied().collect();
        self.watch.beside = beside;
        // Choose again when the next unreachable member stops being skipped.
        self.watch.choose_at =
            self.watch.missed.values().map(|missed| missed.at + UNREACHABLE_TTL).filter(|at| *at > now).min();
        self.update_watched();
        for peer in new {
            self.watch.followers.remove(&peer);
            if self.linked.contains(&peer) {
                self.start_sync(peer, now);
            }
        }
    }

    /// Emits the set of monitored members if it has changed.
    fn update_watched(&mut self) {
        let watch = &mut self.watch;
        let watched: BTreeSet<PeerId> = watch.contacts.keys().chain(&watch.beside).copied().collect();
        if watched != watch.watched {
            watch.seen.retain(|peer, _| watched.contains(peer));
            watch.watched.clone_from(&watched);
            self.out.push(Output::Neighbours(watched));
        }
    }

    /// Records a local verdict, and gossips it if this node is one of the member's overlay monitors.
    pub(super) fn notice(&mut self, peer: PeerId, liveness: Liveness, now: Instant) {
        let watch = &mut self.watch;
        // The detector starts every newly monitored member as suspect, which is not an observation.
        let is_initial = liveness == Liveness::Suspect && !watch.seen.contains_key(&peer);
        if !watch.watched.contains(&peer) || is_initial {
            return;
        }
        let before = watch.seen.insert(peer, liveness);
        let is_monitor = !self.overlay.is_full() && watch.beside.contains(&peer);
        let is_news = match liveness {
            Liveness::Up => {
                watch.missed.remove(&peer);
                false
            }
            Liveness::Suspect => before == Some(Liveness::Up),
            Liveness::Down => {
                // Report it only once. If others can reach the member, it refutes the report.
                let is_reported = watch.missed.get(&peer).is_some_and(|missed| missed.is_reported);
                watch.missed.insert(peer, Missed { at: now, is_reported: is_reported || is_monitor });
                !is_reported
            }
        };
        if is_news && is_monitor {
            let record = self.records.entry(peer).or_default();
            if liveness > record.liveness {
                record.liveness = liveness;
                self.out.push(Output::Changed(peer));
                self.push_load(peer, now);
            }
        }
        if !self.overlay.is_full() {
            self.choose_neighbours(now);
        }
    }

    /// Expires followers and contacts, and runs a deferred neighbour selection or refutation.
    pub(super) fn run_timers(&mut self, now: Instant) {
        let is_fresh = |at: &Instant, time| now.saturating_duration_since(*at) < time;
        self.watch.followers.retain(|_, at| is_fresh(at, FOLLOWER_TTL));
        let contacts = self.watch.contacts.len();
        self.watch.contacts.retain(|peer, at| {
            let is_seen_up = self.watch.seen.get(peer) == Some(&Liveness::Up);
            let is_healthy = is_seen_up && gossiped(self.records.get(peer)) == Liveness::Up;
            is_fresh(at, if is_healthy { HEALTHY_CONTACT_TTL } else { CONTACT_TTL })
        });
        if self.watch.contacts.len() < contacts {
            self.update_watched();
        }
        if self.watch.choose_at.take_if(|at| *at <= now).is_some() {
            self.choose_neighbours(now);
        }
        if let Some(heard) = self.watch.to_refute.take() {
            self.refute(heard, now);
        }
    }

    /// Periodically picks a random member and contacts it if it is reported down. This heals a partition even if the
    /// nodes that monitored across it have died.
    pub(super) fn search(&mut self, now: Instant, rng: &mut impl Rng) {
        let due = *self.watch.search_at.get_or_insert(now + SEARCH_PERIOD);
        if now < due {
            return;
        }
        self.watch.search_at = Some(now + SEARCH_PERIOD);
        let any = self.members.iter().copied().choose(rng);
        if let Some(peer) = any.filter(|peer| self.liveness(peer) == Liveness::Down) {
            self.used(peer, now);
        }
    }

    /// Refutes a suspicion of this process with a new status version, or with a new incarnation if there is no status
    /// yet.
    pub(super) fn refute(&mut self, heard: Stamp, now: Instant) {
        let own = self.own.stamp();
        if heard.incarnation != own.incarnation || heard.status < own.status {
            return; // already refuted
        }
        if self.watch.refuted.is_some_and(|at| now.saturating_duration_since(at) < self.policy.gap) {
            self.watch.to_refute = Some(heard);
            return;
        }
        self.watch.refuted = Some(now);
        match self.own.status.as_ref().map(|status| status.value) {
            Some(value) => self.publish_version(value, now),
            None => self.outrank(own.incarnation, now),
        }
    }
}
