//! The read rates of the nodes' disks, and the rule for advertising one.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use coel_common::PAGED_CHUNK_ROWS_MAX;
use coel_store::{NodeId, Precision};

use super::ModelSizes;
use super::noise::level;

/// Read throughput of a typical SSD, assumed while no disk has been measured.
pub const DISK_BYTES_S: f64 = 2e9;
/// Rates are clamped to this range, because peers report them.
const PLAUSIBLE_BYTES_S: RangeInclusive<u64> = 100_000..=1_000_000_000_000;
/// A measurement replaces the advertised rate if the two differ by this factor.
const CHANGE_MIN: f64 = 1.25;
/// The time for which an advertised rate stays. It doubles with each change, since any change may move weights.
const HOLD_MIN: Duration = Duration::from_secs(15);
const HOLD_MAX: Duration = Duration::from_secs(6 * 3600);
/// The largest chunk that one stage sends to the next.
pub const STAGE_CHUNK_BYTES_MAX: usize = 64 << 20;
/// Reading a model with fewer bytes of experts measures the disk's latency and caches instead of its rate.
const MEASURED_BYTES_MIN: u64 = 256 << 20;

/// Whether the model is large enough for its reads to show a disk's rate.
pub fn can_measure_disk(sizes: &ModelSizes) -> bool {
    sizes.experts_bytes(Precision::Exact) >= MEASURED_BYTES_MIN
}

/// The rows of a prompt's chunks on an engine that pages and runs this many `layers`.
pub fn paged_chunk_rows(sizes: &ModelSizes, layers: usize) -> usize {
    if layers == sizes.spec().layers().len() {
        return PAGED_CHUNK_ROWS_MAX;
    }
    let row_bytes = size_of::<f32>() * sizes.spec().residual_width();
    (STAGE_CHUNK_BYTES_MAX / row_bytes.max(1)).clamp(1, PAGED_CHUNK_ROWS_MAX)
}

/// The least time per row of a long prompt, if reading all paged experts takes `read_s`. A chunk reads each of them
/// once, while it computes.
pub fn paged_row_s(read_s: f64, chunk_rows: usize) -> f64 {
    read_s / chunk_rows as f64
}

/// The measured disks, in bytes per second.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct DiskRates(BTreeMap<NodeId, f64>);

impl DiskRates {
    pub fn new(measured: impl Iterator<Item = (NodeId, u64)>) -> Self {
        let clamp = |bytes_s: u64| bytes_s.clamp(*PLAUSIBLE_BYTES_S.start(), *PLAUSIBLE_BYTES_S.end());
        Self(measured.map(|(node, bytes_s)| (node, clamp(bytes_s) as f64)).collect())
    }

    /// An unmeasured disk counts as the slowest measured one, so that no weights move to it on a guess.
    pub fn bytes_s(&self, node: NodeId) -> f64 {
        self.0.get(&node).copied().or_else(|| self.0.values().copied().reduce(f64::min)).unwrap_or(DISK_BYTES_S)
    }

    /// A node's weight when paged experts are divided: its rate, with differences within noise removed, or its
    /// `memory_bytes` if no disk is measured.
    pub fn weight(&self, node: NodeId, memory_bytes: u64) -> u64 {
        if self.0.is_empty() { memory_bytes } else { self.levelled().bytes_s(node) as u64 }
    }

    /// The rates without the differences that are within noise.
    pub fn levelled(&self) -> Self {
        Self(level(self.0.clone()))
    }

    /// Adds a hypothetical node with the disk of `like`.
    pub fn with_like(&self, node: NodeId, like: NodeId) -> Self {
        let mut rates = self.clone();
        rates.0.extend(self.0.get(&like).map(|&bytes_s| (node, bytes_s)));
        rates
    }
}

/// The read rate that a node advertises for its disk.
#[derive(Debug, Clone, Copy, Default)]
pub struct DiskRateOffer {
    /// The rate, and when it was set.
    advertised: Option<(u64, Instant)>,
    hold: Duration,
}

impl DiskRateOffer {
    /// `None` before the first measurement.
    pub fn bytes_s(&self) -> Option<u64> {
        self.advertised.map(|(bytes_s, _)| bytes_s)
    }

    /// Takes a measurement, and returns whether the advertised rate has changed.
    pub fn observe(&mut self, bytes_s: u64, now: Instant) -> bool {
        let is_news = self.advertised.is_none_or(|(old, since)| {
            now >= since + self.hold && old.max(bytes_s) as f64 > CHANGE_MIN * old.min(bytes_s) as f64
        });
        if is_news {
            self.advertised = Some((bytes_s, now));
            self.hold = (2 * self.hold).clamp(HOLD_MIN, HOLD_MAX);
        }
        is_news
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unsteady_disk_rarely_changes_its_advertised_rate() {
        let start = Instant::now();
        let changes_in_an_hour = |rates: [u64; 2]| {
            let mut offer = DiskRateOffer::default();
            (0..3600u64).filter(|&s| offer.observe(rates[s as usize % 2], start + Duration::from_secs(s))).count()
        };
        assert_eq!(changes_in_an_hour([1000, 1200]), 1);
        assert_eq!(changes_in_an_hour([1000, 5000]), 8);
    }
}
