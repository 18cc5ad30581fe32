//! Compares each member's view of the others with the truth, and counts traffic.
//!
//! A view is *off* while it differs from the truth by the send threshold or lies across the low-memory watermark.
//! Staleness is the duration of one such interval.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coel_gossip::membership::liveness::Liveness;
use coel_gossip::{Policy, Status};

/// One member's view of another.
#[derive(Clone, Copy)]
struct View {
    status: Option<Status>,
    off_since: Option<Duration>,
    liveness: Liveness,
}

const NOTHING: View = View { status: None, off_since: None, liveness: Liveness::Suspect };

pub struct Measures {
    size: usize,
    /// Number of machines that are members. They have the lowest indices.
    pub members: usize,
    policy: Policy,
    truth: Vec<Option<Status>>,
    /// `[observer, observed]`, row-major.
    views: Vec<View>,
    /// When each member failed.
    gone: Vec<Option<Duration>>,
    /// Pairs that cannot connect, lower index first. Their views of each other are not checked.
    pub apart: BTreeSet<(usize, usize)>,
    /// Whether measurements are being recorded.
    pub counts: bool,
    pub bytes: Vec<u64>,
    pub staleness: Vec<Duration>,
    /// Detection time by (observer, failed member).
    pub detected: BTreeMap<(usize, usize), Duration>,
    /// False suspect verdicts. `dropped` counts false down verdicts.
    pub suspected: usize,
    pub dropped: usize,
}

impl Measures {
    pub fn new(size: usize, members: usize) -> Measures {
        Measures {
            size,
            members,
            policy: Policy::default(),
            truth: vec![None; size],
            views: vec![NOTHING; size * size],
            gone: vec![None; size],
            apart: BTreeSet::new(),
            counts: false,
            bytes: vec![0; size],
            staleness: Vec::new(),
            detected: BTreeMap::new(),
            suspected: 0,
            dropped: 0,
        }
    }

    /// Resets the counters and starts recording.
    pub fn begin(&mut self) {
        self.counts = true;
        self.bytes.fill(0);
        self.staleness.clear();
        self.detected.clear();
        (self.suspected, self.dropped) = (0, 0);
    }

    pub fn sent(&mut self, from: usize, bytes: usize) {
        self.bytes[from] += bytes as u64;
    }

    /// Mean over the members.
    pub fn bytes_per_s(&self, time: Duration) -> f64 {
        self.bytes.iter().sum::<u64>() as f64 / self.size as f64 / time.as_secs_f64()
    }

    fn is_off(&self, view: Option<Status>, truth: Status) -> bool {
        let Some(view) = view else { return true };
        let low = |status: Status| status.memory < self.policy.low_memory;
        low(view) != low(truth)
            || view.memory.abs_diff(truth.memory) >= self.policy.threshold
            || view.compute.abs_diff(truth.compute) >= self.policy.threshold
    }

    fn compare(&mut self, observer: usize, seen: usize, now: Duration) {
        let view = self.views[observer * self.size + seen];
        let is_off = self.truth[seen].is_some_and(|truth| self.is_off(view.status, truth));
        let lives = self.gone[observer].is_none() && self.gone[seen].is_none();
        let off_since = match view.off_since {
            Some(since) if !is_off => {
                if self.counts && lives {
                    self.staleness.push(now - since);
                }
                None
            }
            None if is_off => Some(now),
            unchanged => unchanged,
        };
        self.views[observer * self.size + seen].off_since = off_since;
    }

    pub fn truth(&mut self, of: usize, status: Status, now: Duration) {
        self.truth[of] = Some(status);
        (0..self.size).filter(|observer| *observer != of).for_each(|observer| self.compare(observer, of, now));
    }

    pub fn are_apart(&self, a: usize, b: usize) -> bool {
        self.apart.contains(&(a.min(b), a.max(b)))
    }

    pub fn true_load(&self, of: usize) -> Option<Status> {
        self.truth[of]
    }

    pub fn hears(&mut self, observer: usize, of: usize, status: Status, now: Duration) {
        self.views[observer * self.size + of].status = Some(status);
        self.compare(observer, of, now);
    }

    pub fn notices(&mut self, observer: usize, of: usize, liveness: Liveness, now: Duration) {
        let before = std::mem::replace(&mut self.views[observer * self.size + of].liveness, liveness);
        if !self.counts || before == liveness || self.are_apart(observer, of) {
            return;
        }
        match self.gone[of] {
            Some(since) if liveness == Liveness::Down => {
                self.detected.entry((observer, of)).or_insert(now - since);
            }
            Some(_) => {}
            None if liveness == Liveness::Down => self.dropped += 1,
            None if liveness == Liveness::Suspect && before == Liveness::Up => self.suspected += 1,
            None => {}
        }
    }

    pub fn struck(&mut self, of: usize, now: Duration) {
        self.gone[of] = Some(now);
    }

    pub fn lives(&mut self, of: usize) {
        self.gone[of] = None;
    }

    /// Clears the views of a restarted member.
    pub fn forgets(&mut self, observer: usize) {
        self.views[observer * self.size..][..self.size].fill(NOTHING);
    }

    fn pairs(&self) -> impl Iterator<Item = (usize, usize, View)> {
        let there = |nth: &usize| self.gone[*nth].is_none();
        let observers = (0..self.members).filter(there);
        observers.flat_map(move |observer| {
            let seen = (0..self.members).filter(move |seen| *seen != observer && !self.are_apart(observer, *seen));
            seen.map(move |seen| (observer, seen, self.views[observer * self.size + seen]))
        })
    }

    /// Describes every view whose liveness or load is wrong.
    pub fn untrue(&self) -> Vec<String> {
        let mut untrue = Vec::new();
        for (observer, seen, view) in self.pairs() {
            let (is_there, truth) = (self.gone[seen].is_none(), self.truth[seen]);
            let knows_load = || truth.is_none_or(|truth| !self.is_off(view.status, truth));
            let is_right =
                if is_there { view.liveness == Liveness::Up && knows_load() } else { view.liveness == Liveness::Down };
            if !is_right {
                let belief = (view.liveness, view.status);
                untrue.push(format!(
                    "{observer} sees {seen} as {belief:?}, but its load is {truth:?} (alive: {is_there})"
                ));
            }
        }
        untrue
    }

    /// Mean absolute error of the load views, as a fraction of the full range.
    pub fn error(&self) -> f64 {
        let (mut sum, mut count) = (0.0, 0);
        for (_, seen, view) in self.pairs() {
            if let (Some(truth), Some(status), None) = (self.truth[seen], view.status, self.gone[seen]) {
                sum += f64::from(status.memory.abs_diff(truth.memory)) / 255.0;
                sum += f64::from(status.compute.abs_diff(truth.compute)) / 255.0;
                count += 2;
            }
        }
        sum / f64::from(count.max(1))
    }
}

pub fn p99(samples: &[Duration]) -> Option<Duration> {
    let mut sorted = samples.to_vec();
    sorted.sort_unstable();
    sorted.get((sorted.len() * 99).div_ceil(100).checked_sub(1)?).copied()
}
