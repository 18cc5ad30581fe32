//! The gossip protocol as a state machine over this node's record and one record per member.
//!
//! - **Updates** are pushed at once to every linked neighbour. In a small mesh that is every member; in a larger one,
//!   nodes forward updates that are new to them.
//! - **Heartbeats** ([`Message::Pulse`]) are sent every second, with a checksum of one bucket of records. A receiver
//!   whose checksum differs replies with a digest, at a bounded rate, and the two exchange what either lacks. This
//!   repairs missed pushes, and an idle mesh of any size costs a few bytes a second per link.
//! - **Liveness** is observed directly in a small mesh. In a larger one, a member's neighbours monitor it and gossip
//!   their verdict (see `watching`). A member refutes a suspicion by publishing a new status version.
//!
//! Invariants:
//! - Only members' records are kept, and their stamps never decrease.
//! - Only this node raises the versions of its own record.
//! - If several live processes with this identity learn of each other, all but the earliest stop.
//!
//! Connections and failure detection are handled elsewhere.

mod copies;
mod push;
mod repair;
mod watching;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use libp2p::PeerId;
use rand::Rng;

use copies::{DuplicateCheck, Processes};
use push::Update;
use watching::{RESELECT_DELAY, Watch};

use super::counts::UpdateCounts;
use super::hash::tag;
use super::liveness::Liveness;
use super::message::{Advert, Message, Stamp, Versioned};
use super::news::News;
use super::overlay::Overlay;
use super::process::{Incarnation, Process};
use super::record::{Change, Record, Said};
use super::status::{self, Policy, Publisher, Status};
use crate::identity::Identity;

/// In a large mesh, the minimum interval between non-urgent changes of facts is this times the number of members,
/// because each change reaches every member.
const FACTS_GAP_PER_MEMBER: Duration = Duration::from_millis(100);

#[derive(Clone, Debug)]
pub enum Input {
    SetStatus(Status),
    /// The facts, and whether they are urgent. Only a few members should send urgent facts.
    SetFacts(Bytes, bool),
    SetMembers(BTreeSet<PeerId>),
    /// Messages to this peer can now be delivered.
    Linked(PeerId),
    Unlinked(PeerId),
    /// This node has non-gossip traffic with the member.
    Used(PeerId),
    /// The local failure detector's verdict on a monitored member.
    Noticed(PeerId, Liveness),
    Received(PeerId, Message),
    Tick,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    Send {
        to: PeerId,
        message: Message,
    },
    /// The members to monitor and keep connected.
    Neighbours(BTreeSet<PeerId>),
    /// The record of this member changed.
    Changed(PeerId),
    /// The member has a new process, so connections to the old one are dead.
    Restarted(PeerId),
    /// The member announced its shutdown.
    Left(PeerId),
    /// Write back on every stream that the member has opened, which reaches each of its processes.
    Reflect {
        to: PeerId,
        message: Message,
    },
    /// The member's record alternates between two processes.
    Alternates(PeerId),
    /// The duplicate check found no earlier process with this identity.
    Confirmed,
    /// An earlier process with this identity is alive, so this one must stop.
    Duplicate(Process),
}

#[derive(Debug)]
pub struct State {
    identity: Identity,
    me: PeerId,
    own: Record,
    duplicate_check: DuplicateCheck,
    /// The data folder of this process is probably a copy.
    is_suspected_copy: bool,
    /// When this process last outranked a record of its node.
    outranked: Option<Instant>,
    /// A record to outrank once the rate limit allows.
    to_outrank: Option<Incarnation>,
    publisher: Publisher,
    policy: Policy,
    /// Facts held back by the rate limit, and when they were set.
    next_facts: Option<(Bytes, Instant)>,
    has_urgent_facts: bool,
    facts_sent: Option<Instant>,
    members: BTreeSet<PeerId>,
    /// Members by their tags, this node included.
    tags: BTreeMap<u32, Vec<PeerId>>,
    overlay: Overlay,
    watch: Watch,
    /// Members that messages can be delivered to.
    linked: BTreeSet<PeerId>,
    records: BTreeMap<PeerId, Record>,
    /// Process history of the members that have restarted since this process started.
    processes: BTreeMap<PeerId, Processes>,
    pulse_at: Instant,
    /// Heartbeat counter, used to cycle through the buckets.
    pulses: u8,
    /// Earliest time for the next digest of one bucket.
    bucket_digest_at: Instant,
    /// Earliest time for the next digest of all members.
    full_digest_at: Instant,
    out: Vec<Output>,
}

/// Whether any part of `theirs` is newer than `ours`.
fn is_ahead(theirs: Stamp, ours: Stamp) -> bool {
    let has_newer_version = theirs.load() > ours.load() || theirs.facts > ours.facts;
    theirs.incarnation > ours.incarnation || (theirs.incarnation == ours.incarnation && has_newer_version)
}

impl State {
    /// `process` must have a unique nonce.
    pub fn new(identity: Identity, process: Process, policy: Policy, now: Instant) -> State {
        State {
            me: identity.peer_id(),
            identity,
            own: Record { incarnation: Incarnation::first(process), ..Record::default() },
            duplicate_check: DuplicateCheck::NotStarted,
            is_suspected_copy: false,
            outranked: None,
            to_outrank: None,
            publisher: Publisher::new(policy),
            policy,
            next_facts: None,
            has_urgent_facts: false,
            facts_sent: None,
            members: BTreeSet::new(),
            tags: BTreeMap::new(),
            overlay: Overlay::default(),
            watch: Watch::default(),
            linked: BTreeSet::new(),
            records: BTreeMap::new(),
            processes: BTreeMap::new(),
            pulse_at: now + policy.pulse,
            pulses: 0,
            bucket_digest_at: now,
            full_digest_at: now,
            out: Vec::new(),
        }
    }

    pub fn record(&self, peer: &PeerId) -> Option<&Record> {
        self.records.get(peer)
    }

    pub(crate) fn update_counts(&self) -> UpdateCounts {
        self.publisher.counts()
    }

    /// The goodbye message to send at shutdown.
    fn farewell(&self) -> Message {
        Message::Bye { incarnation: self.own.incarnation }
    }

    /// The final advert, including facts held back by the rate limit, followed by the goodbye.
    pub(crate) fn last_messages(&mut self, now: Instant) -> [Message; 2] {
        // Lift the rate limit.
        self.facts_sent = None;
        self.publish_facts(now);
        [Message::Delta(vec![self.own_advert(now)]), self.farewell()]
    }

    pub fn handle(&mut self, input: Input, now: Instant, rng: &mut impl Rng) -> Vec<Output> {
        if matches!(self.duplicate_check, DuplicateCheck::Duplicate) {
            return Vec::new();
        }
        match input {
            Input::SetStatus(status) => self.publish_status(status::Input::Set(status), now),
            Input::SetFacts(facts, urgent) => {
                self.has_urgent_facts = urgent;
                self.set_facts(facts, now);
            }
            Input::SetMembers(members) => self.set_members(members, now),
            Input::Linked(peer) => self.link(peer, now),
            Input::Unlinked(peer) => {
                self.linked.remove(&peer);
            }
            Input::Used(peer) => self.used(peer, now),
            Input::Noticed(peer, liveness) => self.notice(peer, liveness, now),
            Input::Received(from, message) => self.receive(from, message, now),
            Input::Tick => {
                self.publish_status(status::Input::Tick, now);
                self.publish_facts(now);
                self.pulse(now, rng);
                self.run_timers(now);
                self.search(now, rng);
                if let Some(remembered) = self.to_outrank.take_if(|remembered| *remembered > self.own.incarnation) {
                    self.outrank(remembered, now);
                }
                self.confirm(now);
            }
        }
        std::mem::take(&mut self.out)
    }

    /// When the next time-critical [`Input::Tick`] is due.
    pub(crate) fn due(&self, now: Instant) -> Instant {
        let is_waiting = self.next_facts.is_some()
            || self.publisher.is_waiting(now)
            || self.to_outrank.is_some_and(|remembered| remembered > self.own.incarnation)
            || !matches!(self.duplicate_check, DuplicateCheck::Confirmed);
        if is_waiting { now } else { self.watch.due(now).map_or(self.pulse_at, |at| at.min(self.pulse_at)) }
    }

    /// Brings the next heartbeat forward to now if it is due `within` this time.
    pub(crate) fn advance_pulse(&mut self, within: Duration, now: Instant) {
        if self.pulse_at <= now + within {
            self.pulse_at = now;
        }
    }

    fn publish_status(&mut self, input: status::Input, now: Instant) {
        if let Some(value) = self.publisher.handle(input, now) {
            self.publish_version(value, now);
        }
    }

    /// Publishes a new version of this node's status.
    fn publish_version(&mut self, value: Status, now: Instant) {
        let version = self.own.stamp().status + 1;
        self.own.status = Some(Said { version, at: now, value });
        self.push_load(self.me, now);
    }

    fn set_facts(&mut self, facts: Bytes, now: Instant) {
        let is_published = self.own.facts.as_ref().is_some_and(|own| own.value == facts);
        let is_pending = self.next_facts.as_ref().is_some_and(|(next, _)| *next == facts);
        if is_published {
            // Going back to the published facts cancels the pending ones.
            self.next_facts = None;
        } else if !is_pending {
            self.next_facts = Some((facts, now));
            self.publish_facts(now);
        }
    }

    /// Publishes pending facts, subject to a rate limit because they are large. Facts replaced in the meantime are
    /// never sent.
    fn publish_facts(&mut self, now: Instant) {
        let gap = if self.overlay.is_full() || self.has_urgent_facts {
            self.policy.gap
        } else {
            self.policy.gap.max(FACTS_GAP_PER_MEMBER * self.members.len() as u32)
        };
        if self.facts_sent.is_some_and(|at| now.saturating_duration_since(at) < gap) {
            return;
        }
        let Some((value, at)) = self.next_facts.take() else { return };
        self.own.facts = Some(Said { version: self.own.stamp().facts + 1, at, value });
        self.facts_sent = Some(now);
        self.push(Advert { status: None, ..self.own_advert(now) });
    }

    fn set_members(&mut self, mut members: BTreeSet<PeerId>, now: Instant) {
        members.remove(&self.me);
        match self.duplicate_check {
            // A suspected copy is not confirmed yet: it may learn of other members only after replaying its log.
            DuplicateCheck::NotStarted if members.is_empty() && !self.is_suspected_copy => {
                self.duplicate_check = DuplicateCheck::Confirmed;
                self.out.push(Output::Confirmed);
            }
            DuplicateCheck::NotStarted => self.duplicate_check = DuplicateCheck::Asked { since: now },
            _ => {}
        }
        self.records.retain(|peer, _| members.contains(peer));
        self.processes.retain(|peer, _| members.contains(peer));
        self.linked.retain(|peer| members.contains(peer));
        self.watch.retain(&members);
        self.tags.clear();
        for peer in members.iter().chain([&self.me]) {
            self.tags.entry(tag(peer)).or_default().push(*peer);
        }
        let overlay = Overlay::new(self.me, members.clone());
        if self.overlay.is_full() && !overlay.is_full() {
            // The mesh is no longer fully connected, so move the local verdicts into the gossiped records.
            for peer in self.watch.down() {
                self.records.entry(*peer).or_default().liveness = Liveness::Down;
            }
        }
        self.overlay = overlay;
        self.members = members;
        self.choose_neighbours(now);
    }

    fn own_advert(&self, now: Instant) -> Advert {
        self.own.advert(self.me, now)
    }

    fn send(&mut self, to: PeerId, message: Message) {
        self.out.push(Output::Send { to, message });
    }

    fn receive(&mut self, from: PeerId, message: Message, now: Instant) {
        if !self.members.contains(&from) {
            return;
        }
        match message {
            Message::Delta(adverts) => {
                let news: Vec<Update> =
                    adverts.into_iter().filter_map(|advert| self.merge(advert, from, now)).collect();
                self.send_updates(&news, Some(from));
            }
            Message::News(items) => {
                let news: Vec<Update> = items.into_iter().filter_map(|news| self.merge_news(news, from, now)).collect();
                self.send_updates(&news, Some(from));
            }
            Message::Pulse { part, summary } => {
                self.on_heartbeat(from, now);
                if summary != self.summary(part) {
                    self.compare(from, part, now);
                }
            }
            Message::Digest(part, entries) => self.on_digest(from, part, &entries, now),
            Message::Wanted(entries) => self.send_wanted(from, &entries, now),
            Message::Bye { incarnation } => self.on_goodbye(from, incarnation),
            // Handled by the stream tasks.
            Message::Ask | Message::Answer => {}
        }
    }

    fn on_goodbye(&mut self, from: PeerId, incarnation: Incarnation) {
        // A delayed goodbye from an earlier process must not take down the current one.
        if self.records.get(&from).is_none_or(|record| record.incarnation <= incarnation) {
            self.out.push(Output::Left(from));
        }
    }

    /// Like [`Self::record`], but `peer` may also be this node.
    fn any_record(&self, peer: &PeerId) -> Option<&Record> {
        if *peer == self.me { Some(&self.own) } else { self.records.get(peer) }
    }

    /// Merges a compact update like an advert. Updates for an unknown member or process are ignored, and anti-entropy
    /// repairs them.
    fn merge_news(&mut self, news: News, from: PeerId, now: Instant) -> Option<Update> {
        // Several members may share a tag, so the incarnation's mark decides between them.
        let tagged = self.tags.get(&news.member).into_iter().flatten();
        let mut candidates = tagged.filter_map(|peer| Some((*peer, self.any_record(peer)?)));
        let (origin, record) = candidates.find(|(_, record)| record.incarnation.mark() as u16 == news.process)?;
        let version = news.version_after(record.stamp().status);
        if version == 0 {
            return None; // not a valid status version
        }
        let status = Versioned { version, age_ms: news.age_ms(), value: news.status };
        let incarnation = record.incarnation;
        let liveness = news.liveness;
        let advert = Advert { origin, incarnation, sighting: None, liveness, status: Some(status), facts: None };
        self.merge(advert, from, now)
    }

    /// Merges an advert and returns the update to forward, if any.
    fn merge(&mut self, advert: Advert, from: PeerId, now: Instant) -> Option<Update> {
        let origin = advert.origin;
        if origin == self.me {
            self.on_own_advert(from, advert, now);
            return None;
        }
        if !self.members.contains(&origin) {
            return None;
        }
        // In a fully connected mesh, the origin has reached every member itself.
        let to_forward = (!self.overlay.is_full()).then(|| advert.clone());
        let record = self.records.entry(origin).or_default();
        let earlier_process = record.incarnation.process;
        let earlier_liveness = record.liveness;
        let change = record.merge(advert, now);
        if change == Change::Nothing {
            return None;
        }
        let process = record.incarnation.process;
        let liveness = record.liveness;

        self.out.push(Output::Changed(origin));
        if process != earlier_process {
            self.on_other_process(origin, earlier_process, process, now);
        } else if liveness != earlier_liveness {
            self.watch.choose_by(now + RESELECT_DELAY);
        }
        let advert = to_forward?;
        if change == Change::Load { self.load(origin, now) } else { Some(Update::record(advert)) }
    }

    /// Handles a record that now names another process. `earlier` is the default if none was known.
    fn on_other_process(&mut self, member: PeerId, earlier: Process, process: Process, now: Instant) {
        self.watch.restarted(&member);
        self.watch.choose_by(now + RESELECT_DELAY);
        if earlier != Process::default() {
            self.reflect(member);
            self.on_process_change(member, earlier, process, now);
        }
    }
}

#[cfg(test)]
#[path = "state_tests.rs"]
mod tests;

#[cfg(test)]
#[path = "watching_tests.rs"]
mod watching_tests;

#[cfg(test)]
#[path = "process_tests.rs"]
mod process_tests;
