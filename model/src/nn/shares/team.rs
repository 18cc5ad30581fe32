//! The home's side of shared matmuls.
//!
//! The home sends each helper its part, and computes its own. It then waits until a reply is overdue, and computes that
//! part too, in slices between which it looks for the reply. A helper that owes a reply gets no further call, so one that
//! has stopped costs a single wait.

use std::{
    collections::HashMap,
    ops::Range,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use coel_common::shares::{Allotted, IdleHelper, ReplyArrival, ShareTuner, SharedTimes};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use tracing::trace;

use super::call::{CopyDigests, HelperLost, HelperPeer, PartCall, PartOutcome, PartOutputs, WeightSet};

/// A reply is overdue after this multiple of its expected time.
const OVERDUE_FACTOR: f64 = 1.25;
/// The home reads its sockets this often during its own part, so that a long reply does not wait in the helper's buffer.
const OWN_SLICE: Duration = Duration::from_millis(2);
/// The slices in which an overdue part is computed.
const TAKEOVER_SLICES: usize = 8;
/// A helper that owes a reply for this long is dropped.
const OWED_MAX: Duration = Duration::from_secs(2);
/// The longest wait for a part that was drawn at random.
const RANDOM_WAIT: Duration = Duration::from_millis(200);

/// Matmuls that take equally long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum MatmulKind {
    Product { rows: usize, width: usize, bytes: usize },
    Experts { rows: usize, expert_bytes: u64 },
}

/// A matmul that could be shared.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Matmul {
    pub(crate) kind: MatmulKind,
    pub(crate) weights: WeightSet,
    pub(crate) pieces: usize,
    /// The first pieces, which stay on the home. At least one.
    pub(crate) kept: usize,
}

/// Computes and collects the pieces of one matmul.
pub(crate) trait Pieces {
    fn call(&self, pieces: Range<usize>, digest: u64) -> PartCall;

    fn compute(&mut self, pieces: Range<usize>);

    /// Takes a helper's outputs in place of any of `pieces` that were computed meanwhile. Returns false, and changes
    /// nothing, if they have the wrong shape or are not finite.
    fn accept(&mut self, pieces: Range<usize>, outputs: PartOutputs) -> bool;
}

/// An engine's helpers, and what it has measured of them.
#[derive(Default)]
pub(crate) struct Team {
    members: Vec<TeamMember>,
    /// Of the home's weights. `None` while it has no complete copy.
    digests: Option<Arc<CopyDigests>>,
    tuners: HashMap<MatmulKind, ShareTuner>,
    /// Replaces the tuners' choices.
    random: Option<SmallRng>,
    was_helped: bool,
}

struct TeamMember {
    helper: HelperPeer,
    /// When its outstanding call was sent.
    owes_since: Option<Instant>,
    is_lost: bool,
}

/// A part that was sent.
struct SentPart {
    member: usize,
    allotted: Allotted,
    pieces: Range<usize>,
    is_accepted: bool,
}

/// One shared matmul in progress.
struct SharedRun<'a> {
    members: &'a mut [TeamMember],
    tuner: &'a mut ShareTuner,
    work: &'a mut dyn Pieces,
    start: Instant,
    /// The time spent on sending calls and taking replies.
    calls: Duration,
}

impl Team {
    /// Prepares for a batch: adds the `new` helpers, and drops those that are of no further use.
    pub(crate) fn begin_batch(
        &mut self,
        digests: Option<Arc<CopyDigests>>,
        new: Vec<HelperPeer>,
        random_seed: Option<u64>,
    ) {
        for helper in new {
            self.members.retain(|member| member.helper.id != helper.id);
            self.members.push(TeamMember { helper, owes_since: None, is_lost: false });
        }
        let overlaps = |helper: &HelperPeer| digests.as_ref().is_some_and(|own| own.overlaps(&helper.digests));
        self.members.retain(|member| !member.is_lost && member.helper.link.is_open() && overlaps(&member.helper));
        self.digests = digests;
        self.random = self.random.take().or(random_seed.map(SmallRng::seed_from_u64));
        self.was_helped = false;
    }

    pub(crate) fn has_helpers(&self) -> bool {
        !self.members.is_empty()
    }

    /// Stops sharing until the next batch, because the home's weights change.
    pub(crate) fn forget_digests(&mut self) {
        self.digests = None;
    }

    /// Whether a helper has computed some of the current batch.
    pub(crate) fn was_helped(&self) -> bool {
        self.was_helped
    }

    /// Whether `matmul` is worth a [`run`](Self::run).
    pub(crate) fn may_share(&self, matmul: &Matmul) -> bool {
        let Some(digest) = self.digest(matmul) else { return false };
        let matching = self.members.iter().filter(|member| member.can_compute(matmul.weights, digest));
        let Some(round_trip) = matching.map(|member| member.helper.round_trip).min() else { return false };
        let is_too_short = |tuner: &ShareTuner| tuner.is_too_short(matmul.pieces, round_trip);
        matmul.pieces > matmul.kept
            && (self.random.is_some() || !self.tuners.get(&matmul.kind).is_some_and(is_too_short))
    }

    fn digest(&self, matmul: &Matmul) -> Option<u64> {
        self.digests.as_ref()?.of(matmul.weights)
    }

    /// Has every piece of `matmul` computed, by helpers where that is faster.
    pub(crate) fn run(&mut self, matmul: &Matmul, work: &mut dyn Pieces) {
        let Some(digest) = self.digest(matmul) else { return work.compute(0..matmul.pieces) };
        let start = Instant::now();
        self.members.iter_mut().for_each(|member| member.drop_late_reply(start));
        let is_idle = |member: &&TeamMember| member.owes_since.is_none() && member.can_compute(matmul.weights, digest);
        let idle = Vec::from_iter(self.members.iter().filter(is_idle).map(TeamMember::as_idle));
        let tuner = self.tuners.entry(matmul.kind).or_default();
        let allotted = match &mut self.random {
            Some(random) => allot_at_random(matmul, &idle, random),
            None => tuner.allot(matmul.pieces, matmul.kept, &idle, start),
        };
        if allotted.is_empty() {
            work.compute(0..matmul.pieces);
            let took = start.elapsed();
            trace!(kind = ?matmul.kind, ?took, "computed a matmul alone");
            return tuner.note_alone(matmul.pieces, took);
        }
        let run = SharedRun { members: &mut self.members, tuner, work, start, calls: Duration::ZERO };
        self.was_helped |= run.share(matmul, digest, allotted);
    }
}

/// Half of the parts are overdue at once, so that replies race with the home.
fn allot_at_random(matmul: &Matmul, idle: &[IdleHelper], random: &mut SmallRng) -> Vec<Allotted> {
    let mut left = matmul.pieces - matmul.kept;
    let allot = |helper: &IdleHelper| {
        let pieces = random.random_range(0..=left);
        left -= pieces;
        Allotted { id: helper.id, pieces, expected: if random.random() { RANDOM_WAIT } else { Duration::ZERO } }
    };
    idle.iter().map(allot).filter(|part| part.pieces > 0).collect()
}

impl TeamMember {
    fn can_compute(&self, weights: WeightSet, digest: u64) -> bool {
        !self.is_lost && self.helper.digests.of(weights) == Some(digest)
    }

    fn as_idle(&self) -> IdleHelper {
        IdleHelper { id: self.helper.id, round_trip: self.helper.round_trip }
    }

    fn drop_late_reply(&mut self, now: Instant) {
        let Some(since) = self.owes_since.filter(|_| !self.is_lost) else { return };
        match self.helper.link.poll() {
            Ok(Some(_)) => self.owes_since = None,
            Ok(None) => self.is_lost = now >= since + OWED_MAX,
            Err(HelperLost) => self.is_lost = true,
        }
    }
}

/// Cuts `pieces` into at most `count` ranges.
fn slices(pieces: Range<usize>, count: usize) -> impl Iterator<Item = Range<usize>> {
    let len = pieces.len().div_ceil(count.max(1)).max(1);
    pieces.clone().step_by(len).map(move |start| start..pieces.end.min(start + len))
}

impl SharedRun<'_> {
    /// Returns whether any helper's outputs were used.
    fn share(mut self, matmul: &Matmul, digest: u64, allotted: Vec<Allotted>) -> bool {
        let mut own_pieces = matmul.pieces;
        let mut parts = Vec::new();
        for allotted in allotted {
            own_pieces -= allotted.pieces;
            parts.push(self.send(allotted, own_pieces..own_pieces + allotted.pieces, digest));
        }
        self.calls = self.start.elapsed();

        let mut own = Duration::ZERO;
        let slice_count = self.tuner.own_time(own_pieces).div_duration_f64(OWN_SLICE) as usize;
        for slice in slices(0..own_pieces, slice_count) {
            let began = Instant::now();
            self.work.compute(slice);
            own += began.elapsed();
            parts.iter_mut().for_each(|part| self.receive(part, ReplyArrival::Before));
        }
        parts.iter_mut().for_each(|part| self.finish(part));

        let now = Instant::now();
        let call = self.calls / parts.len().max(1) as u32;
        let times = SharedTimes { pieces: matmul.pieces, own_pieces, own, call, total: now - self.start };
        trace!(kind = ?matmul.kind, ?times, "shared a matmul");
        self.tuner.note_shared(times, now);
        parts.iter().any(|part| part.is_accepted)
    }

    fn send(&mut self, allotted: Allotted, pieces: Range<usize>, digest: u64) -> SentPart {
        let index = self.members.iter().position(|member| member.helper.id == allotted.id);
        let index = index.expect("parts are allotted to members");
        let member = &mut self.members[index];
        member.is_lost = member.helper.link.send(self.work.call(pieces.clone(), digest)).is_err();
        member.owes_since = Some(self.start);
        SentPart { member: index, allotted, pieces, is_accepted: false }
    }

    fn is_awaited(&self, part: &SentPart) -> bool {
        !part.is_accepted && !self.members[part.member].is_lost
    }

    /// Takes the part's reply if it has arrived.
    fn receive(&mut self, part: &mut SentPart, arrival: fn(Duration) -> ReplyArrival) {
        if !self.is_awaited(part) {
            return;
        }
        let member = &mut self.members[part.member];
        let polled_at = Instant::now();
        match member.helper.link.poll() {
            Ok(None) => {}
            Err(HelperLost) => member.is_lost = true,
            Ok(Some(reply)) => {
                member.owes_since = None;
                part.is_accepted = self.work.accept(part.pieces.clone(), reply.outputs);
                member.is_lost = !part.is_accepted;
                self.calls += polled_at.elapsed();
                // Pings include the wakeups that a polling helper saves.
                let latency = (polled_at - self.start).saturating_sub(reply.took);
                member.helper.round_trip = member.helper.round_trip.min(latency);
                let arrival = arrival(polled_at - self.start);
                trace!(part = ?part.allotted, took = ?reply.took, ?arrival, "a helper has replied");
                self.tuner.note_reply(&part.allotted, reply.took, arrival);
            }
        }
    }

    /// Waits for a part until it is overdue, and then computes it.
    fn finish(&mut self, part: &mut SentPart) {
        let overdue = self.start + part.allotted.expected.mul_f64(OVERDUE_FACTOR);
        while self.is_awaited(part) && Instant::now() < overdue {
            thread::yield_now();
            self.receive(part, ReplyArrival::At);
        }
        for slice in slices(part.pieces.clone(), TAKEOVER_SLICES) {
            self.receive(part, ReplyArrival::At);
            if part.is_accepted {
                break;
            }
            self.work.compute(slice);
        }
        if !part.is_accepted {
            self.tuner.note_late(&part.allotted);
        }
        let outcome = if part.is_accepted { PartOutcome::Used } else { PartOutcome::Late };
        self.members[part.member].helper.link.note(outcome);
    }
}
