//! Who is watched, and whose word counts on whether a member is there.
//!
//! In a small mesh each member watches all others and believes only its own eyes. In a larger one a node watches the members beside it in the
//! rings, and its word about them is news for all; and it watches its *contacts*, those that it has something to do with, for itself
//! alone. Of what a node sees itself it believes no other: a wrong word from elsewhere cuts nobody off who is being heard, and a member that
//! only this node cannot reach is down to this node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use libp2p::PeerId;
use rand::Rng;
use rand::seq::IteratorRandom;

use super::{Output, State};
use crate::membership::liveness::Liveness;
use crate::membership::message::Stamp;
use crate::membership::overlay::Stance;

/// How long a member stays a contact after it was used last.
pub(super) const CONTACT: Duration = Duration::from_secs(60);
/// How long a member that this node could not reach is passed over, although others say that it lives.
pub(super) const PASSED_OVER: Duration = Duration::from_secs(60);
/// How long the word that a member is gone, or back, has to stand before others are chosen. Most false ones are refuted by then.
pub(super) const SETTLED_AFTER: Duration = Duration::from_millis(500);
/// Time between two looks for a member that is said to be gone.
const SEARCH_PERIOD: Duration = Duration::from_secs(10);
/// How long a member that sends pulses gets the news, although it is not beside this node.
const FOLLOWS: Duration = Duration::from_secs(3);

/// Whom this node watches, and what it sees.
#[derive(Debug, Default)]
pub(super) struct Watch {
    /// The members beside this node: all others in a small mesh.
    pub beside: BTreeSet<PeerId>,
    /// Other members, and when they were used last.
    contacts: BTreeMap<PeerId, Instant>,
    /// Members that have this node beside them, as they see the rings, and when they said so last.
    followers: BTreeMap<PeerId, Instant>,
    /// All that are watched.
    watched: BTreeSet<PeerId>,
    /// What was seen of these since they are watched.
    seen: BTreeMap<PeerId, Liveness>,
    /// Members that this node has found down and not heard since: when it last tried, and whether it has told others.
    missed: BTreeMap<PeerId, (Instant, bool)>,
    /// When the members beside this node are to be chosen anew.
    choose_at: Option<Instant>,
    /// When this node looks next for a member that is said to be gone.
    search_at: Option<Instant>,
    /// When this node last proved that it lives, and whether it has to do so again.
    refuted: Option<Instant>,
    to_refute: Option<Stamp>,
}

impl Watch {
    /// Keeps only what concerns these members.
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

    /// A new process of a member is heard of: that the former one could not be reached means nothing any more.
    pub fn restarted(&mut self, peer: &PeerId) {
        self.missed.remove(peer);
    }

    /// Has the members beside this node chosen anew at that time, or before.
    pub fn choose_by(&mut self, at: Instant) {
        self.choose_at = Some(self.choose_at.map_or(at, |planned| planned.min(at)));
    }

    /// When neighbours are to be chosen again, or a rumour refuted.
    pub fn due(&self, now: Instant) -> Option<Instant> {
        if self.to_refute.is_some() { Some(now) } else { self.choose_at }
    }

    /// Whether this member gets the news.
    pub fn is_told(&self, peer: &PeerId) -> bool {
        self.beside.contains(peer) || self.followers.contains_key(peer)
    }
}

impl State {
    /// Whether a member is there.
    pub fn liveness(&self, peer: &PeerId) -> Liveness {
        let seen = self.watch.seen.get(peer).copied();
        if self.overlay.is_full() {
            return seen.unwrap_or(Liveness::Suspect);
        }
        let heard = self.records.get(peer).filter(|record| record.stamp() != Stamp::default());
        let said = heard.map_or(Liveness::Suspect, |record| record.liveness);
        match seen {
            Some(Liveness::Up) => Liveness::Up,
            Some(seen) => seen.max(said),
            None => said,
        }
    }

    /// This node has something to do with a member, which therefore gets a connection and is watched for a while.
    pub(super) fn used(&mut self, peer: PeerId, now: Instant) {
        if !self.overlay.is_full() && self.members.contains(&peer) {
            self.watch.contacts.insert(peer, now);
            if !self.watch.watched.contains(&peer) {
                self.watch();
            }
        }
    }

    /// A member has pulsed, so it lives and has this node beside it.
    pub(super) fn followed(&mut self, by: PeerId, now: Instant) {
        if !self.watch.beside.contains(&by) {
            self.watch.followers.insert(by, now);
            if self.watch.missed.remove(&by).is_some() {
                self.choose_neighbours(now);
            }
        }
    }

    /// Chooses the members beside this node.
    pub(super) fn choose_neighbours(&mut self, now: Instant) {
        let watch = &self.watch;
        let stance = |peer: &PeerId| {
            let missed = watch.missed.get(peer).map(|(at, _)| now.saturating_duration_since(*at) < PASSED_OVER);
            if watch.seen.get(peer) == Some(&Liveness::Up) {
                Stance::There
            } else if missed == Some(true) || self.records.get(peer).is_some_and(|said| said.liveness == Liveness::Down)
            {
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
        self.watch.choose_at = self.watch.missed.values().map(|(at, _)| *at + PASSED_OVER).filter(|at| *at > now).min();
        self.watch();
        for peer in new {
            self.watch.followers.remove(&peer);
            if self.linked.contains(&peer) {
                self.greet(peer, now);
            }
        }
    }

    /// Says whom to watch, if that has changed.
    fn watch(&mut self) {
        let watch = &mut self.watch;
        let watched: BTreeSet<PeerId> = watch.contacts.keys().chain(&watch.beside).copied().collect();
        if watched != watch.watched {
            watch.seen.retain(|peer, _| watched.contains(peer));
            watch.watched.clone_from(&watched);
            self.out.push(Output::Neighbours(watched));
        }
    }

    /// This node sees something of a member that it watches. Where others rely on that, they are told.
    pub(super) fn notice(&mut self, peer: PeerId, liveness: Liveness, now: Instant) {
        let watch = &mut self.watch;
        let is_looked_for = liveness == Liveness::Suspect && !watch.seen.contains_key(&peer);
        if !watch.watched.contains(&peer) || is_looked_for {
            return;
        }
        let before = watch.seen.insert(peer, liveness);
        let is_heeded = !self.overlay.is_full() && watch.beside.contains(&peer);
        let is_news = match liveness {
            Liveness::Up => {
                watch.missed.remove(&peer);
                false
            }
            Liveness::Suspect => before == Some(Liveness::Up),
            Liveness::Down => {
                // If others reach the member, they contradict. This node does not repeat it then.
                let is_told = watch.missed.get(&peer).is_some_and(|(_, is_told)| *is_told);
                watch.missed.insert(peer, (now, is_told || is_heeded));
                !is_told
            }
        };
        if is_news && is_heeded {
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

    /// What follows from time alone.
    pub(super) fn look_after(&mut self, now: Instant) {
        let is_fresh = |at: &Instant, time| now.saturating_duration_since(*at) < time;
        self.watch.followers.retain(|_, at| is_fresh(at, FOLLOWS));
        let contacts = self.watch.contacts.len();
        self.watch.contacts.retain(|_, at| is_fresh(at, CONTACT));
        if self.watch.contacts.len() < contacts {
            self.watch();
        }
        if self.watch.choose_at.take_if(|at| *at <= now).is_some() {
            self.choose_neighbours(now);
        }
        if let Some(heard) = self.watch.to_refute.take() {
            self.refute(heard, now);
        }
    }

    /// Looks now and then for any member that is said to be gone. Where the mesh has fallen apart, those that would look across may be gone
    /// themselves.
    pub(super) fn search(&mut self, now: Instant, rng: &mut impl Rng) {
        if now < *self.watch.search_at.get_or_insert(now + SEARCH_PERIOD) {
            return;
        }
        self.watch.search_at = Some(now + SEARCH_PERIOD);
        let any = self.members.iter().copied().choose(rng);
        if let Some(peer) = any.filter(|peer| self.liveness(peer) == Liveness::Down) {
            self.used(peer, now);
        }
    }

    /// Others say that this process is not there. A new version of its status is the proof that it is; before it has one, a new incarnation.
    pub(super) fn refute(&mut self, heard: Stamp, now: Instant) {
        let own = self.own.stamp();
        if heard.incarnation != own.incarnation || heard.status < own.status {
            return; // that was refuted already
        }
        if self.watch.refuted.is_some_and(|at| now.saturating_duration_since(at) < self.policy.gap) {
            self.watch.to_refute = Some(heard);
            return;
        }
        self.watch.refuted = Some(now);
        match self.own.status.as_ref().map(|status| status.value) {
            Some(value) => self.say(value, now),
            None => self.outrank(own.incarnation, now),
        }
    }
}
