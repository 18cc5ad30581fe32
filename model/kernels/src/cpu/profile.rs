//! An upper bound on the speedup from more threads than this machine has.
//!
//! The pool cuts its work as for N threads and times every piece. On N threads, a region takes at least its total over
//! N, and at least its longest piece. The time between regions stays. Memory bandwidth and wakeups are not modelled.

use std::{
    collections::BTreeMap,
    panic::Location,
    time::{Duration, Instant},
};

use serde::Serialize;

/// The call that opened a region.
type Site = &'static Location<'static>;

/// The length of each list of sections in a [`Profile`].
const SECTIONS_MAX: usize = 12;

/// The durations of some pieces of one region.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pieces {
    pub(super) total: Duration,
    pub(super) longest: Duration,
}

impl Pieces {
    pub(super) fn add(&mut self, other: Self) {
        self.total += other.total;
        self.longest = self.longest.max(other.longest);
    }
}

/// A profile in progress.
#[derive(Debug)]
pub(super) struct Recorder {
    pub(super) threads: usize,
    last_site: Site,
    last_end: Instant,
    /// Serial time, by the regions before and after it.
    serial: BTreeMap<[Site; 2], Duration>,
    regions: BTreeMap<Site, SectionTimes>,
}

#[derive(Clone, Copy, Debug, Default)]
struct SectionTimes {
    /// The time on one thread.
    work: Duration,
    /// The least time on all threads.
    bound: Duration,
}

/// The time of a computation on one thread, and a lower bound on its time on several.
#[derive(Clone, Debug, Serialize)]
pub struct Profile {
    /// Serial time and all pieces.
    pub work_s: f64,
    pub serial_s: f64,
    pub bound_s: f64,
    /// The largest stretches between two regions.
    pub serial_sections: Vec<Section>,
    /// The regions that contribute most to `bound_s`.
    pub regions: Vec<Section>,
}

/// One call site's part of a [`Profile`].
#[derive(Clone, Debug, Serialize)]
pub struct Section {
    pub site: String,
    pub work_s: f64,
    pub bound_s: f64,
}

impl Recorder {
    pub(super) fn new(threads: usize, site: Site, now: Instant) -> Self {
        Self { threads, last_site: site, last_end: now, serial: BTreeMap::new(), regions: BTreeMap::new() }
    }

    /// Ends a serial section.
    pub(super) fn open(&mut self, site: Site, now: Instant) {
        *self.serial.entry([self.last_site, site]).or_default() += now - self.last_end;
        self.last_site = site;
    }

    /// Ends the region that was opened last.
    pub(super) fn close(&mut self, pieces: Pieces, now: Instant) {
        let SectionTimes { work, bound } = self.regions.entry(self.last_site).or_default();
        *work += pieces.total;
        *bound += pieces.longest.max(pieces.total / self.threads as u32);
        self.last_end = now;
    }

    pub(super) fn finish(mut self, site: Site, now: Instant) -> Profile {
        self.open(site, now);
        let serial = self
            .serial
            .iter()
            .map(|([from, to], &time)| section(format!("{from} to {to}"), SectionTimes { work: time, bound: time }));
        let serial = Vec::from_iter(serial);
        let regions = Vec::from_iter(self.regions.iter().map(|(site, times)| section(site.to_string(), *times)));
        Profile {
            work_s: serial.iter().chain(&regions).map(|section| section.work_s).sum(),
            serial_s: serial.iter().map(|section| section.work_s).sum(),
            bound_s: serial.iter().chain(&regions).map(|section| section.bound_s).sum(),
            serial_sections: largest(serial),
            regions: largest(regions),
        }
    }
}

fn section(site: String, SectionTimes { work, bound }: SectionTimes) -> Section {
    Section { site, work_s: work.as_secs_f64(), bound_s: bound.as_secs_f64() }
}

fn largest(mut sections: Vec<Section>) -> Vec<Section> {
    sections.sort_by(|a, b| b.bound_s.total_cmp(&a.bound_s));
    sections.truncate(SECTIONS_MAX);
    sections
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bound_adds_serial_time_and_each_regions_share_or_longest_piece() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let pieces =
            |total, longest| Pieces { total: Duration::from_secs(total), longest: Duration::from_secs(longest) };
        let [outside, even, uneven] = [Location::caller(), Location::caller(), Location::caller()];
        for (threads, bound_s) in [(1, 54.0), (2, 30.0), (16, 12.0)] {
            let mut recorder = Recorder::new(threads, outside, start);
            recorder.open(even, at(1));
            recorder.close(pieces(32, 1), at(20));
            recorder.open(uneven, at(23));
            recorder.close(pieces(16, 4), at(40));
            let profile = recorder.finish(outside, at(42));
            assert_eq!([profile.work_s, profile.serial_s, profile.bound_s], [54.0, 6.0, bound_s]);
            assert_eq!(profile.serial_sections[0].site, format!("{even} to {uneven}"));
        }
    }
}
