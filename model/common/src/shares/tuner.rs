//! Learns from one kind of matmul how to divide the next.
//!
//! Shares follow each helper's measured pace. That misses jitter, and a helper that slows the home down, for example on
//! the same machine. Shared matmuls are therefore also compared with some that the home computes alone, and stop if they
//! lose. An unused helper is tried again after a pause, which doubles until it wins.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use super::division::{Divisible, HelperPace};

/// The weight of a new sample.
const SMOOTHING: f64 = 1.0 / 8.0;
/// The home first computes this many alone, and then one in [`ALONE_EVERY`].
const FIRST_ALONE: u32 = 3;
const ALONE_EVERY: u32 = 96;
/// The number of shared matmuls that are judged together.
const TRIAL_CALLS: u32 = 24;
/// A trial ends early once it has lost the time of this many matmuls.
const TRIAL_LOSS_MAX: f64 = 2.5;
/// An early reply does not show how early it was, so it shrinks the latency by this factor until the home waits again.
const EARLY_FACTOR: f64 = 0.98;
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(64);

/// A helper that could take a call now.
#[derive(Clone, Copy, Debug)]
pub struct IdleHelper {
    pub id: u64,
    pub round_trip: Duration,
}

/// One helper's part of a matmul.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Allotted {
    pub id: u64,
    pub pieces: usize,
    /// When its reply should arrive, from the start of the matmul.
    pub expected: Duration,
}

/// When a reply arrived, from the start of its matmul.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ReplyArrival {
    /// While the home computed its own part, and no later than this.
    Before(Duration),
    At(Duration),
}

/// The home's times for one shared matmul.
#[derive(Clone, Copy, Debug)]
pub struct SharedTimes {
    pub pieces: usize,
    pub own_pieces: usize,
    pub own: Duration,
    /// For sending one call and taking its reply.
    pub call: Duration,
    pub total: Duration,
}

/// The measurements of one kind of matmul.
#[derive(Debug, Default)]
pub struct ShareTuner {
    /// Seconds per piece without helpers.
    alone_s: f64,
    alone_samples: u32,
    shared_since_alone: u32,
    /// Seconds per piece of the home's part, once one was shared.
    own_s: Option<f64>,
    call_s: f64,
    helpers: BTreeMap<u64, HelperRecord>,
    trial: ShareTrial,
}

#[derive(Debug)]
struct HelperRecord {
    pace: HelperPace,
    unused_since: Option<Instant>,
    /// Whether it was the slowest in a trial that lost.
    is_barred: bool,
    pause: Duration,
}

/// Totals of the latest shared matmuls.
#[derive(Debug, Default)]
struct ShareTrial {
    calls: u32,
    pieces: usize,
    seconds: f64,
}

/// Moves `estimate` towards `sample`. One stall counts for at most `rise_max`.
fn smooth(estimate: &mut f64, sample: f64, rise_max: f64) {
    *estimate += SMOOTHING * (sample - *estimate).min(rise_max);
}

fn per_piece(time: Duration, pieces: usize) -> f64 {
    // A clock may be too coarse for a tiny matmul, and a rate must stay finite.
    time.as_secs_f64().max(1e-9) / pieces.max(1) as f64
}

impl ShareTuner {
    /// Whether `pieces` are known to take less than `round_trip`, so that they need not even be timed.
    pub fn is_too_short(&self, pieces: usize, round_trip: Duration) -> bool {
        self.alone_samples >= FIRST_ALONE && pieces as f64 * self.alone_s < round_trip.as_secs_f64()
    }

    /// The predicted time of `pieces` on the home.
    pub fn own_time(&self, pieces: usize) -> Duration {
        Duration::from_secs_f64(pieces as f64 * self.own_s.unwrap_or(self.alone_s))
    }

    /// The helpers' parts of the next matmul. If there are none, its time should be [noted](Self::note_alone).
    pub fn allot(&mut self, pieces: usize, kept: usize, idle: &[IdleHelper], now: Instant) -> Vec<Allotted> {
        if self.alone_samples < FIRST_ALONE || self.shared_since_alone >= ALONE_EVERY {
            return Vec::new();
        }
        for (_, record) in self.helpers.iter_mut().filter(|(id, _)| idle.iter().all(|helper| helper.id != **id)) {
            record.unused_since.get_or_insert(now);
        }
        let usable = Vec::from_iter(idle.iter().filter_map(|helper| Some((helper.id, self.pace_of(helper, now)?))));
        let paces = Vec::from_iter(usable.iter().map(|(_, pace)| *pace));
        let work = Divisible { pieces, kept, piece_s: self.own_s.unwrap_or(self.alone_s), call_s: self.call_s };
        let mut parts = Vec::new();
        for ((id, pace), pieces) in usable.into_iter().zip(work.divide(&paces).counts) {
            let Some(record) = self.helpers.get_mut(&id) else { continue };
            if pieces == 0 {
                record.unused_since.get_or_insert(now);
            } else {
                record.unused_since = None;
                parts.push(Allotted { id, pieces, expected: Duration::from_secs_f64(pace.reply_s(pieces)) });
            }
        }
        parts
    }

    /// `None` while the helper is barred. A new one, or one whose pause has ended, is assumed to equal the home.
    fn pace_of(&mut self, helper: &IdleHelper, now: Instant) -> Option<HelperPace> {
        let pace = HelperPace { latency_s: helper.round_trip.as_secs_f64(), piece_s: self.alone_s };
        let untried = |pause| HelperRecord { pace, unused_since: None, is_barred: false, pause };
        let record = self.helpers.entry(helper.id).or_insert(untried(PAUSE_MIN));
        if record.unused_since.is_some_and(|since| now >= since + record.pause) {
            *record = untried((2 * record.pause).min(PAUSE_MAX));
            self.call_s /= 2.0;
        }
        (!record.is_barred).then_some(record.pace)
    }

    pub fn note_alone(&mut self, pieces: usize, took: Duration) {
        let sample = per_piece(took, pieces);
        let estimate = self.alone_s;
        match self.alone_samples {
            0 => self.alone_s = sample,
            // The first ones may find cold caches.
            count if count < FIRST_ALONE => self.alone_s = estimate.min(sample),
            _ => smooth(&mut self.alone_s, sample, estimate),
        }
        self.alone_samples = self.alone_samples.saturating_add(1);
        // The home's rate beside helpers is out of date once nothing is shared.
        if std::mem::take(&mut self.shared_since_alone) == 0 {
            self.own_s = None;
        }
    }

    /// Notes a reply that took its helper `took` to compute.
    pub fn note_reply(&mut self, part: &Allotted, took: Duration, arrival: ReplyArrival) {
        let Some(HelperRecord { pace, .. }) = self.helpers.get_mut(&part.id) else { return };
        let piece_s = pace.piece_s;
        smooth(&mut pace.piece_s, per_piece(took, part.pieces), piece_s);
        let (ReplyArrival::Before(time) | ReplyArrival::At(time)) = arrival;
        let latency_s = time.saturating_sub(took).as_secs_f64();
        let before_s = pace.latency_s;
        smooth(&mut pace.latency_s, latency_s, part.expected.as_secs_f64());
        if matches!(arrival, ReplyArrival::Before(_)) {
            pace.latency_s = pace.latency_s.min(EARLY_FACTOR * before_s);
        }
    }

    /// Notes that the home has computed a part itself, because its reply had not arrived.
    pub fn note_late(&mut self, part: &Allotted) {
        if let Some(HelperRecord { pace, .. }) = self.helpers.get_mut(&part.id) {
            pace.latency_s += SMOOTHING * part.expected.as_secs_f64();
        }
    }

    pub fn note_shared(&mut self, times: SharedTimes, now: Instant) {
        let own_s = self.own_s.get_or_insert(self.alone_s);
        smooth(own_s, per_piece(times.own, times.own_pieces), self.alone_s);
        let call_s = times.call.as_secs_f64();
        smooth(&mut self.call_s, call_s, times.pieces as f64 * self.alone_s / 4.0);
        self.shared_since_alone += 1;

        // As in the samples without helpers, a stall counts as twice the usual time.
        self.trial.seconds += times.total.as_secs_f64().min(2.0 * times.pieces as f64 * self.alone_s);
        self.trial.pieces += times.pieces;
        self.trial.calls += 1;
        let lost_s = self.trial.seconds - self.trial.pieces as f64 * self.alone_s;
        if self.trial.calls < TRIAL_CALLS && lost_s < TRIAL_LOSS_MAX * times.pieces as f64 * self.alone_s {
            return;
        }
        self.trial = ShareTrial::default();
        let used = self.helpers.values_mut().filter(|record| record.unused_since.is_none());
        let reply_s = |record: &HelperRecord| record.pace.reply_s(times.pieces / 2);
        if lost_s < 0.0 {
            used.for_each(|record| record.pause = PAUSE_MIN);
        } else if let Some(slowest) = used.max_by(|a, b| reply_s(a).total_cmp(&reply_s(b))) {
            slowest.is_barred = true;
            slowest.unused_since = Some(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECES: usize = 200;
    /// The time of a matmul on the home alone.
    const ALONE_S: f64 = 2e-3;

    /// A home and one helper, with times in seconds.
    #[derive(Clone, Copy)]
    struct Pair {
        round_trip_s: f64,
        /// Every other reply takes this much longer.
        jitter_s: f64,
        /// The helper's time for a piece, over the home's.
        slowness: f64,
        /// The same for the home while it shares.
        contention: f64,
    }

    const EQUAL: Pair = Pair { round_trip_s: 3e-4, jitter_s: 0.0, slowness: 1.0, contention: 1.0 };

    /// Runs matmuls for `seconds`, and returns their speed over that of the home alone. The home always waits, which is
    /// the worst that it can do.
    fn speedup(tuner: &mut ShareTuner, now: &mut Instant, pair: Pair, seconds: f64) -> f64 {
        let time = Duration::from_secs_f64;
        let piece_s = ALONE_S / PIECES as f64;
        // The handshake has found the shortest round trip.
        let idle = [IdleHelper { id: 7, round_trip: time(EQUAL.round_trip_s) }];
        let end = *now + time(seconds);
        let mut matmuls = 0;
        while *now < end {
            matmuls += 1;
            let Some(part) = tuner.allot(PIECES, 1, &idle, *now).pop() else {
                tuner.note_alone(PIECES, time(ALONE_S));
                *now += time(ALONE_S);
                continue;
            };
            let own_pieces = PIECES - part.pieces;
            let own = time(own_pieces as f64 * piece_s * pair.contention);
            let took = time(part.pieces as f64 * piece_s * pair.slowness);
            let arrives = took + time(pair.round_trip_s + f64::from(matmuls % 2) * pair.jitter_s);
            let arrival = if arrives <= own { ReplyArrival::Before(own) } else { ReplyArrival::At(arrives) };
            tuner.note_reply(&part, took, arrival);
            let total = own.max(arrives);
            *now += total;
            tuner.note_shared(SharedTimes { pieces: PIECES, own_pieces, own, call: Duration::ZERO, total }, *now);
        }
        f64::from(matmuls) * ALONE_S / seconds
    }

    fn from_scratch(pair: Pair) -> f64 {
        speedup(&mut ShareTuner::default(), &mut Instant::now(), pair, 20.0)
    }

    #[test]
    fn shares_come_close_to_the_best_division() {
        for (round_trip_s, slowness) in [(3e-4, 1.0), (3e-4, 2.0), (1e-3, 1.0), (1e-4, 0.25)] {
            let best = (1.0 + slowness) / (slowness + round_trip_s / ALONE_S);
            let reached = from_scratch(Pair { round_trip_s, slowness, ..EQUAL });
            assert!(reached > 0.94 * best, "{reached} of {best}");
        }
    }

    #[test]
    fn a_helper_that_cannot_win_costs_almost_nothing() {
        let pairs = [
            Pair { round_trip_s: 3e-3, ..EQUAL },
            Pair { jitter_s: 6e-3, ..EQUAL },
            Pair { slowness: 20.0, ..EQUAL },
            Pair { slowness: 2.5, contention: 2.5, ..EQUAL },
        ];
        for (index, pair) in pairs.into_iter().enumerate() {
            let reached = from_scratch(pair);
            assert!(reached > 0.98, "pair {index} reached {reached}");
        }
    }

    #[test]
    fn a_helper_is_used_again_after_it_recovers() {
        let mut tuner = ShareTuner::default();
        let now = &mut Instant::now();
        assert!(speedup(&mut tuner, now, Pair { round_trip_s: 1e-2, ..EQUAL }, 10.0) < 1.0);
        speedup(&mut tuner, now, EQUAL, 10.0);
        assert!(speedup(&mut tuner, now, EQUAL, 1.0) > 1.6);
    }
}
