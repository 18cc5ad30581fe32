//! Measures a disk before any expert has been paged from it.
//!
//! The probe reads as a decode step does: the few experts that a layer misses, each into a buffer of its own, and then
//! nothing until they have all arrived. It reads no expert twice, which would time the drive's cache.

use std::{
    io,
    ops::Range,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use coel_weights::memory::Buffer;
use tokio::sync::mpsc::UnboundedReceiver;

use super::{
    disk_cache::LoadId,
    piece::Piece,
    rate::per_second,
    read_plan::ReadPlan,
    readers::{Load, Loaded, READERS, Readers},
};

/// The number of experts that is enough for a probe.
pub const PROBED_EXPERTS_MAX: usize = 64;
/// No further burst starts after this time.
const PROBE_TIME: Duration = Duration::from_millis(150);
/// The most bytes of a burst, and so of the probe's buffers.
const BURST_BYTES_MAX: u64 = 12 << 20;
const HUGE_PAGE: usize = 2 << 20;

/// The ranges of files that hold an expert.
pub type StoredExpert = Vec<(PathBuf, Range<u64>)>;

/// Measures the bytes per second at which `experts` are read for a model that uses `per_layer` of them in each layer.
/// Reads for up to about 0.2 s, unless the disk needs longer for one layer's experts.
///
/// # Errors
/// There is nothing to read, or a file cannot be read. The message names it.
pub fn probe(experts: &[StoredExpert], per_layer: usize) -> io::Result<u64> {
    let bursts = bursts(experts, per_layer);
    let mut reader = BurstReader::start(&bursts)?;
    let start = Instant::now();
    let mut timed = Vec::new();
    for burst in bursts {
        let began = Instant::now();
        let bytes = reader.read(burst)?;
        timed.push((bytes, began.elapsed()));
        if start.elapsed() >= PROBE_TIME {
            break;
        }
    }
    rate(&timed).ok_or_else(|| io::Error::other("there are no experts to read"))
}

/// The plans of each burst. Half of a layer's experts are taken to miss the cache.
fn bursts(experts: &[StoredExpert], per_layer: usize) -> Vec<Vec<ReadPlan>> {
    let count = per_layer.div_ceil(2).max(1);
    let plan = |expert: &StoredExpert| {
        let mut left = BURST_BYTES_MAX / count as u64;
        let mut places = Vec::new();
        for (file, range) in expert {
            let bytes = range.end.saturating_sub(range.start).min(left);
            left -= bytes;
            places.extend((bytes > 0).then(|| (file.clone(), range.start, range.start + bytes)));
        }
        ReadPlan::of_places(&places)
    };
    experts.chunks(count).map(|burst| burst.iter().map(plan).collect()).collect()
}

/// The median rate of bursts of these bytes and durations. The first has to wake the disk, and any may wait for a write.
fn rate(timed: &[(u64, Duration)]) -> Option<u64> {
    let mut rates = Vec::from_iter(timed.iter().map(|&(bytes, time)| per_second(bytes, time)));
    tracing::debug!(?rates, "probed the disk");
    rates.sort_unstable();
    rates.get(rates.len() / 2).copied().filter(|rate| *rate > 0)
}

struct BurstReader {
    readers: Readers,
    loaded: UnboundedReceiver<Loaded>,
    /// One for each expert of a burst.
    buffers: Vec<Buffer>,
}

impl BurstReader {
    /// The buffers lie in huge pages, like most of an expert cache. A virtual disk reads into scattered small pages at a
    /// quarter of the rate.
    fn start(bursts: &[Vec<ReadPlan>]) -> io::Result<Self> {
        let largest_bytes = bursts.iter().flatten().map(ReadPlan::buffer_bytes).max().unwrap_or(0);
        let buffer_bytes = (largest_bytes as usize).next_multiple_of(HUGE_PAGE);
        let count = bursts.first().map_or(0, Vec::len);
        // All are mapped before any is written, so that a huge page can span two of them.
        let mut buffers: Vec<Buffer> = (0..count).map(|_| Buffer::new(buffer_bytes)).collect::<io::Result<_>>()?;
        for buffer in &mut buffers {
            // A cache reuses its buffers, so their page faults are not part of a read.
            buffer.as_mut_slice().fill(1);
        }
        let (readers, loaded) = Readers::start(READERS, Piece::read)?;
        Ok(Self { readers, loaded, buffers })
    }

    /// Reads the experts at once, and returns their bytes.
    fn read(&mut self, burst: Vec<ReadPlan>) -> io::Result<u64> {
        let count = burst.len();
        let is_urgent = true;
        for ((index, plan), buffer) in (0..).zip(burst).zip(self.buffers.drain(..count)) {
            self.readers.read(Load { id: LoadId(index), plan: Arc::new(plan), buffer }, is_urgent);
        }
        let mut bytes = 0;
        for _ in 0..count {
            let loaded = self.loaded.blocking_recv().expect("the readers return every load");
            self.buffers.push(loaded.buffer);
            bytes += loaded.result.map_err(io::Error::other)?;
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn experts_in_files_of_their_own_are_each_read_once_in_bursts_of_bounded_size() {
        for expert_bytes in [MIB, 100 * MIB] {
            let experts = Vec::from_iter((0..64).map(|index| vec![(format!("{index}").into(), 0..expert_bytes)]));
            let bursts = bursts(&experts, 8);
            assert_eq!(bursts.len(), 16);
            let mut seen = BTreeSet::new();
            for burst in &bursts {
                assert_eq!(
                    burst.iter().map(ReadPlan::buffer_bytes).sum::<u64>(),
                    BURST_BYTES_MAX.min(4 * expert_bytes)
                );
                for (_, piece) in burst.iter().flat_map(ReadPlan::pieces) {
                    assert!(seen.insert((piece.file, piece.offset)));
                }
            }
        }
    }

    #[test]
    fn a_few_slow_bursts_do_not_lower_the_rate() {
        let [slow, fast] = [(100, Duration::from_secs(10)), (100, Duration::from_secs(1))];
        assert_eq!([rate(&[slow]), rate(&[slow, fast, slow, fast]), rate(&[])], [Some(10), Some(100), None]);
    }

    #[test]
    fn the_probe_reads_ranges_of_any_length_or_names_their_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("weights.gguf");
        let experts = [0..5, 70_000..2 * MIB + 5, 9..4096].map(|range| vec![(file.clone(), range)]);
        assert!(probe(&experts, 4).unwrap_err().to_string().contains("weights.gguf: "));
        std::fs::write(&file, vec![1u8; 2 * MIB as usize + 5]).unwrap();
        assert!(probe(&experts, 4).unwrap() > 0);
        assert!(probe(&[], 4).is_err());
    }
}
