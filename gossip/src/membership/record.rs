//! One member's gossip record and its merge rules.
//!
//! The higher incarnation wins, and within it status and facts are merged separately by version. [`Record::liveness`]
//! applies to a status version, or to version 0 before there is one. At equal versions the more severe liveness wins,
//! so only the member itself can refute a suspicion, by publishing a new version. A record's stamp never decreases, in
//! whatever order updates arrive.

use std::time::{Duration, Instant};

use bytes::Bytes;
use libp2p::PeerId;

use super::hash::{digest, tag};
use super::liveness::Liveness;
use super::message::{Advert, Stamp, Versioned};
use super::process::{Incarnation, Sighting};
use super::status::Status;

/// A value published by a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Said<T> {
    /// Starts at 1 in each incarnation.
    pub version: u64,
    /// Publication time, by this node's clock.
    pub at: Instant,
    pub value: T,
}

/// The gossiped state of one member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    pub incarnation: Incarnation,
    pub sighting: Option<Sighting>,
    pub status: Option<Said<Status>>,
    /// The verdict of its monitors. Gossiped only in a mesh that is not fully connected.
    pub liveness: Liveness,
    pub facts: Option<Said<Bytes>>,
}

/// The effect of a merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Change {
    Nothing,
    /// Only the status or liveness changed.
    Load,
    /// The incarnation or the facts changed.
    More,
}

impl<T: Clone> Said<T> {
    fn to_wire(&self, now: Instant) -> Versioned<T> {
        let age = now.saturating_duration_since(self.at).as_millis();
        Versioned { version: self.version, age_ms: u32::try_from(age).unwrap_or(u32::MAX), value: self.value.clone() }
    }

    fn from_wire(wire: Versioned<T>, now: Instant) -> Said<T> {
        let at = now.checked_sub(Duration::from_millis(wire.age_ms.into())).unwrap_or(now);
        Said { version: wire.version, at, value: wire.value }
    }
}

impl Record {
    pub(crate) fn stamp(&self) -> Stamp {
        Stamp {
            incarnation: self.incarnation,
            status: self.status.as_ref().map_or(0, |status| status.version),
            liveness: self.liveness,
            facts: self.facts.as_ref().map_or(0, |facts| facts.version),
        }
    }

    /// The whole record as an advert.
    pub(crate) fn advert(&self, origin: PeerId, now: Instant) -> Advert {
        Advert {
            origin,
            incarnation: self.incarnation,
            sighting: self.sighting,
            liveness: self.liveness,
            status: self.status.as_ref().map(|status| status.to_wire(now)),
            facts: self.facts.as_ref().map(|facts| facts.to_wire(now)),
        }
    }

    /// The part of this record that is newer than `known`.
    pub(crate) fn newer_than(&self, origin: PeerId, known: Stamp, now: Instant) -> Option<Advert> {
        let own = self.stamp();
        if self.incarnation < known.incarnation {
            return None;
        }
        let is_new_incarnation = self.incarnation > known.incarnation;
        // Versions of an older incarnation do not count, so everything is newer.
        let known = if is_new_incarnation { Stamp::default() } else { known };
        let has_newer_load = own.load() > known.load();
        let has_newer_facts = own.facts > known.facts;
        if !(is_new_incarnation || has_newer_load || has_newer_facts) {
            return None;
        }
        let all = self.advert(origin, now);
        // `Up` is the lowest liveness, so the receiver ignores it in an advert without a status.
        let liveness = if has_newer_load { all.liveness } else { Liveness::Up };
        Some(Advert {
            liveness,
            status: all.status.filter(|_| has_newer_load),
            facts: all.facts.filter(|_| has_newer_facts),
            ..all
        })
    }

    /// Merges the newer parts of `advert`.
    pub(crate) fn merge(&mut self, advert: Advert, now: Instant) -> Change {
        let mut change = Change::Nothing;
        if advert.incarnation < self.incarnation {
            return change;
        }
        if advert.incarnation > self.incarnation {
            *self = Record { incarnation: advert.incarnation, sighting: advert.sighting, ..Record::default() };
            change = Change::More;
        }
        let version = advert.status.as_ref().map_or(0, |status| status.version);
        if (version, advert.liveness) > self.stamp().load() {
            self.liveness = advert.liveness;
            if let Some(status) = advert.status.filter(|status| status.version > self.stamp().status) {
                self.status = Some(Said::from_wire(status, now));
            }
            change = change.max(Change::Load);
        }
        if let Some(facts) = advert.facts.filter(|facts| facts.version > self.stamp().facts) {
            self.facts = Some(Said::from_wire(facts, now));
            change = Change::More;
        }
        change
    }

    /// A hash of the origin and the stamp.
    pub(crate) fn mark(&self, origin: &PeerId) -> u32 {
        let Stamp { incarnation, status, liveness, facts } = self.stamp();
        digest(&[tag(origin).into(), incarnation.mark(), status, liveness as u64, facts]) as u32
    }
}
