//! Detects duplicate processes that share a node's identity, and tells them apart from restarts.
//!
//! A process that sees a newer record of its own node outranks it. Otherwise its updates would be ignored if the clock
//! was set back between two starts. The newer record may instead belong to a live process on a copied data folder, so
//! the outranking process also signs a sighting of the other one.
//!
//! A sighting of this process by an *earlier* one proves that the earlier one is alive: nobody else can sign it, and
//! the nonce was unknown before this process started. This process then stops sending, and the driver exits. The
//! earliest process never receives such a sighting, so one always survives.
//!
//! Other members see both processes as one peer, and a message to that peer reaches only one of them. However, each
//! process opens its own stream to each member. Members therefore write the peer's own record back on all of its
//! streams, in reply to a digest and whenever the record changes process. A process that receives a record older than
//! its own replies with the current one.
//!
//! A process is *confirmed* if no sighting arrives within [`SIGHTING_TIMEOUT`] after a member has echoed its record, or
//! if no member echoes it within [`ECHO_TIMEOUT`]. Later sightings still count.
//!
//! Restarts cause no false alarm, because they draw a new nonce. Nor do delayed or duplicated messages, or a paused
//! process that resumes.
//!
//! A malicious member can forge newer records of any node. The node outranks them, but others may briefly believe the
//! forgery or report a duplicate. Such a member can also withhold a sighting from nodes that only it can reach. It
//! cannot stop a process, because it cannot sign.
//!
//! Two cases are not detected: processes without a common neighbour, and a machine cloned together with its memory,
//! including the nonce.

use std::time::{Duration, Instant};

use libp2p::PeerId;

use super::{Output, State, is_ahead};
use crate::membership::liveness::Liveness;
use crate::membership::message::{Advert, Message, Stamp};
use crate::membership::process::{Incarnation, Process, Sighting};
use crate::membership::record::Record;

/// Time to wait for a sighting after a member has echoed this process's record: two round trips on a busy machine.
pub(super) const SIGHTING_TIMEOUT: Duration = Duration::from_millis(250);
/// Time to wait for a member to echo this process's record.
pub(super) const ECHO_TIMEOUT: Duration = Duration::from_secs(1);
/// Replaces both timeouts for a suspected copy. A busy machine can miss the short ones, and the copy of a sole voter
/// would then depose the original.
pub(super) const SUSPECTED_COPY_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum interval between outrankings, so that two processes do not outrank each other at network speed. Even with a
/// tick added, it is well below [`SIGHTING_TIMEOUT`].
pub(super) const OUTRANK_GAP: Duration = Duration::from_millis(50);
/// Time a member stays flagged as duplicated after the last evidence.
const DUPLICATE_FLAG_TTL: Duration = Duration::from_secs(60);

/// Progress of the check for other processes with this identity.
#[derive(Clone, Copy, Debug)]
pub(super) enum DuplicateCheck {
    /// The members have not been set yet.
    NotStarted,
    /// Waiting for a member to echo this process's record.
    Asked {
        since: Instant,
    },
    /// A member has echoed this process's record.
    Heard {
        since: Instant,
    },
    Confirmed,
    Duplicate,
}

/// The process history of a member's record.
#[derive(Debug)]
pub(super) struct Processes {
    /// The process before the current one.
    former: Process,
    /// When the record last switched back to the former process.
    alternated: Option<Instant>,
}

impl State {
    /// Whether the member's record recently alternated between two processes.
    pub(crate) fn alternates(&self, peer: &PeerId, now: Instant) -> bool {
        let last = self.processes.get(peer).and_then(|processes| processes.alternated);
        last.is_some_and(|last| now.saturating_duration_since(last) < DUPLICATE_FLAG_TTL)
    }

    /// Makes this process wait longer for an earlier one. Call it before the members are set.
    pub(crate) fn suspect_copy(&mut self) {
        self.is_suspected_copy = true;
    }

    /// Sends a member's incarnation and sighting back to each of its processes.
    pub(super) fn reflect(&mut self, to: PeerId) {
        if let Some(record) = self.records.get(&to) {
            let incarnation = record.incarnation;
            let sighting = record.sighting;
            let liveness = Liveness::Up;
            let known = Advert { origin: to, incarnation, sighting, liveness, status: None, facts: None };
            self.out.push(Output::Reflect { to, message: Message::Delta(vec![known]) });
        }
    }

    /// Handles a member's record changing process. One change is a restart; a change back means two live processes.
    pub(super) fn on_process_change(&mut self, member: PeerId, before: Process, process: Process, now: Instant) {
        let was_reported = self.alternates(&member, now);
        let processes = self.processes.entry(member).or_insert(Processes { former: before, alternated: None });
        let changed_back = processes.former == process;
        processes.former = before;
        if changed_back {
            processes.alternated = Some(now);
            if !was_reported {
                self.out.push(Output::Alternates(member));
            }
        } else {
            self.out.push(Output::Restarted(member));
        }
    }

    /// Handles a member's advert of this node. If it is outdated, the current record is sent at once, because the
    /// member's own request might reach another process.
    pub(super) fn on_own_advert(&mut self, from: PeerId, advert: Advert, now: Instant) {
        let is_outdated = advert.incarnation < self.own.incarnation;
        let sighting = advert.sighting;
        let mut heard = Record::default();
        heard.merge(advert, now);
        self.on_own_stamp(heard.stamp(), sighting, now);
        if is_outdated && self.linked.contains(&from) && !matches!(self.duplicate_check, DuplicateCheck::Duplicate) {
            self.send(from, Message::Delta(vec![self.own_advert(now)]));
        }
    }

    /// Handles another node's stamp of this node's record.
    pub(super) fn on_own_stamp(&mut self, heard: Stamp, sighting: Option<Sighting>, now: Instant) {
        let heard_process = heard.incarnation.process;
        let own = self.own.incarnation.process;
        if heard_process == own && matches!(self.duplicate_check, DuplicateCheck::Asked { .. }) {
            self.duplicate_check = DuplicateCheck::Heard { since: now };
        }
        let is_sighted_by_earlier = sighting.is_some_and(|sighting| {
            sighting.of == own
                && heard_process < own
                && sighting.is_of(&self.identity.keypair().public(), heard_process)
        });
        // A suspicion is refuted, not outranked, so liveness is left out of this comparison.
        let is_newer_than_own = is_ahead(Stamp { liveness: Liveness::Up, ..heard }, self.own.stamp());
        if is_sighted_by_earlier {
            self.duplicate_check = DuplicateCheck::Duplicate;
            self.out.push(Output::Duplicate(heard_process));
        } else if is_newer_than_own {
            // The record is from another process or forged. Either way, later versions would be ignored.
            self.outrank(heard.incarnation, now);
        } else if heard.liveness > Liveness::Up {
            self.refute(heard, now);
        }
    }

    /// Raises this node's incarnation above `remembered`, so that its updates are not ignored as stale.
    pub(super) fn outrank(&mut self, remembered: Incarnation, now: Instant) {
        if self.outranked.is_some_and(|at| now.saturating_duration_since(at) < OUTRANK_GAP) {
            self.to_outrank = self.to_outrank.max(Some(remembered));
            return;
        }
        let other = remembered.process;
        let own = self.own.incarnation.process;
        // The maximum rank cannot be outranked. Such a record is forged, so ignore it.
        let Some(incarnation) = remembered.outranked_by(own) else {
            return;
        };
        self.outranked = Some(now);
        self.own.incarnation = incarnation;
        if other != own {
            tracing::warn!(
                started_ms = own.started_ms,
                remembered_ms = other.started_ms,
                "the mesh knows another process of this node; was the clock set back, or the data folder copied?"
            );
            self.own.sighting = Some(Sighting::sign(&self.identity, own, other));
        }
        self.push(self.own_advert(now));
    }

    /// Confirms this process once the duplicate check has timed out without a sighting.
    pub(super) fn confirm(&mut self, now: Instant) {
        let wait = |usual| if self.is_suspected_copy { SUSPECTED_COPY_TIMEOUT } else { usual };
        let is_due = |since: Instant, usual| now.saturating_duration_since(since) >= wait(usual);
        let confirmed = match self.duplicate_check {
            DuplicateCheck::Asked { since } => is_due(since, ECHO_TIMEOUT),
            DuplicateCheck::Heard { since } => is_due(since, SIGHTING_TIMEOUT),
            DuplicateCheck::NotStarted | DuplicateCheck::Confirmed | DuplicateCheck::Duplicate => false,
        };
        if confirmed {
            self.duplicate_check = DuplicateCheck::Confirmed;
            self.out.push(Output::Confirmed);
        }
    }
}
