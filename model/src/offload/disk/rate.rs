//! Measures the read rate of the disk that holds the weights: first with a probe, then from the reads of experts.

use std::{
    io,
    ops::Range,
    path::Path,
    sync::{LazyLock, Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use coel_weights::memory::{Buffer, PAGE, ReadError};

use super::{
    emulated::EmulatedDisk,
    piece::{PIECE_BYTES, Piece, STACK_BYTES},
};

/// Reads that the probe keeps in flight. Each needs a piece of memory.
const PROBE_READERS: u64 = 12;
/// The probe starts no read after this time, or after [`PROBE_READS_MAX`] reads per thread.
const PROBE_TIME: Duration = Duration::from_millis(200);
const PROBE_READS_MAX: u64 = 24;
/// Each thread's untimed and timed reads. They do not overlap, because a piece that is read twice would come from the
/// drive's own cache.
const WARM_UP_TURNS: Range<u64> = 0..1;
const TIMED_TURNS: Range<u64> = 1..PROBE_READS_MAX;
/// Fewer bytes than this give no rate.
const OBSERVED_BYTES_MIN: u64 = 64 << 20;
/// The history is halved at this many bytes, so that recent reads dominate.
const OBSERVED_BYTES_MAX: u64 = 2 << 30;
/// A longer time without progress counts as this long, since the machine was probably asleep.
const STALL_MAX: Duration = Duration::from_secs(1);

/// Measures the bytes per second at which experts can be read from the disk that holds `file`. Blocks for about 0.2 s,
/// and takes up to 12 MiB of memory meanwhile. A file of less than 1 MiB understates the rate.
///
/// # Errors
/// The file is empty or cannot be read. The message names it.
pub fn probe(file: &Path) -> io::Result<u64> {
    let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", file.display()));
    let length = file.metadata().map_err(named)?.len();
    if length == 0 {
        return Err(named(io::Error::other("the file is empty")));
    }
    let piece_bytes = length.min(PIECE_BYTES);
    // An emulated disk rereads one piece, which the first round brings into the page cache.
    let pieces = if EmulatedDisk::of_process().is_some() { 1 } else { length / piece_bytes };
    let probe = Probe { file, piece_bytes, pieces };
    let mut buffer = Buffer::new(PROBE_READERS as usize * probe.buffer_bytes())?;
    // The first round wakes the disk and faults in the buffer.
    probe.round(&mut buffer, &WARM_UP_TURNS, Instant::now())?;
    let start = Instant::now();
    let bytes = probe.round(&mut buffer, &TIMED_TURNS, start + PROBE_TIME)?;
    Ok(per_second(bytes, start.elapsed()))
}

struct Probe<'a> {
    file: &'a Path,
    piece_bytes: u64,
    /// The number of pieces of the file that the reads are spread over.
    pieces: u64,
}

impl Probe<'_> {
    fn buffer_bytes(&self) -> usize {
        (self.piece_bytes as usize).next_multiple_of(PAGE)
    }

    /// Reads on all threads until `deadline`, at least once on each. Returns the bytes read.
    fn round(&self, buffer: &mut Buffer, turns: &Range<u64>, deadline: Instant) -> io::Result<u64> {
        let parts = buffer.as_mut_slice().chunks_mut(self.buffer_bytes());
        thread::scope(|scope| {
            let mut readers = Vec::new();
            for (reader, into) in (0..PROBE_READERS).zip(parts) {
                let thread = thread::Builder::new().stack_size(STACK_BYTES);
                readers.push(thread.spawn_scoped(scope, move || self.read(reader, turns, into, deadline))?);
            }
            readers.into_iter().map(|reader| reader.join().expect("a read does not panic")).sum()
        })
    }

    /// The file offset of a read. All reads are spread evenly over the file, and wrap around if it is small.
    fn offset(&self, reader: u64, turn: u64) -> u64 {
        let stride = (self.pieces / (PROBE_READERS * PROBE_READS_MAX)).max(1);
        let index = ((turn * PROBE_READERS + reader) * stride) % self.pieces;
        index * self.piece_bytes
    }

    fn read(&self, reader: u64, turns: &Range<u64>, into: &mut [u8], deadline: Instant) -> io::Result<u64> {
        let mut bytes = 0;
        for turn in turns.start..turns.end {
            let piece = Piece { file: self.file.into(), offset: self.offset(reader, turn), bytes: self.piece_bytes };
            bytes += piece.read(into).map_err(io::Error::other)?;
            if Instant::now() >= deadline {
                break;
            }
        }
        Ok(bytes)
    }
}

/// The bytes per second of this process's recent reads of experts, over the time in which any was in flight. `None`
/// until 64 MiB have been read.
pub fn observed() -> Option<u64> {
    history().rate()
}

/// Runs `read`, which returns its bytes, and counts it for [`observed`].
pub(super) fn observe(read: impl FnOnce() -> Result<u64, ReadError>) -> Result<u64, ReadError> {
    history().begin(Instant::now());
    let result = read();
    history().end(result.as_ref().copied().unwrap_or(0), Instant::now());
    result
}

fn history() -> MutexGuard<'static, History> {
    static HISTORY: LazyLock<Mutex<History>> = LazyLock::new(Mutex::default);
    HISTORY.lock().unwrap_or_else(PoisonError::into_inner)
}

fn per_second(bytes: u64, time: Duration) -> u64 {
    (bytes as f64 / time.as_secs_f64().max(1e-6)).ceil() as u64
}

/// The bytes and the busy time of recent reads, which may overlap.
#[derive(Default)]
struct History {
    in_flight: usize,
    /// The time up to which `busy` is counted. `None` while no read is in flight.
    counted_to: Option<Instant>,
    busy: Duration,
    bytes: u64,
}

impl History {
    fn begin(&mut self, now: Instant) {
        self.in_flight += 1;
        self.counted_to = self.counted_to.or(Some(now));
    }

    fn end(&mut self, bytes: u64, now: Instant) {
        self.busy += now.saturating_duration_since(self.counted_to.unwrap_or(now)).min(STALL_MAX);
        self.bytes += bytes;
        self.in_flight -= 1;
        self.counted_to = (self.in_flight > 0).then_some(now);
        if self.bytes >= OBSERVED_BYTES_MAX {
            self.bytes /= 2;
            self.busy /= 2;
        }
    }

    fn rate(&self) -> Option<u64> {
        (self.bytes >= OBSERVED_BYTES_MIN).then(|| per_second(self.bytes, self.busy))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn overlapping_reads_count_their_time_once_and_idle_time_is_ignored() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let mut history = History::default();
        history.begin(at(0));
        history.begin(at(100));
        history.end(20_000_000, at(200));
        history.end(20_000_000, at(300));
        assert_eq!(history.rate(), None);
        history.begin(at(9000));
        history.end(60_000_000, at(9200));
        assert_eq!(history.rate(), Some(200_000_000));
    }

    #[test]
    fn the_probe_times_no_piece_that_it_has_read_before() {
        let probe = Probe { file: Path::new("weights.gguf"), piece_bytes: PIECE_BYTES, pieces: 4000 };
        let mut seen = BTreeSet::new();
        for turn in WARM_UP_TURNS.chain(TIMED_TURNS) {
            for reader in 0..PROBE_READERS {
                assert!(seen.insert(probe.offset(reader, turn)), "reader {reader}, turn {turn}");
            }
        }
    }

    #[test]
    fn the_probe_reads_files_of_any_length_or_names_them() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("weights.gguf");
        assert!(probe(&file).unwrap_err().to_string().contains("weights.gguf: "));
        std::fs::write(&file, b"").unwrap();
        assert!(probe(&file).unwrap_err().to_string().ends_with("weights.gguf: the file is empty"));
        for length in [5, 2 * PIECE_BYTES as usize + 5] {
            std::fs::write(&file, vec![1u8; length]).unwrap();
            assert!(probe(&file).unwrap() > 0);
        }
    }
}
