//! An emulated disk, for tests and benchmarks whose nodes share one real disk.
//!
//! `COEL_TEST_DISK_SPEED=BYTES_PER_SECOND/LATENCY_MICROSECONDS` gives the process one. Reads wait out their latencies
//! concurrently and then transfer in turn, so the full rate needs `rate × latency` bytes in flight. The bytes come
//! through the page cache, so the real disk sets no limit once it has been read. Only paged experts and the probe of
//! the disk's rate are affected.

use std::{
    env, io,
    num::NonZeroU64,
    sync::{LazyLock, Mutex},
    thread,
    time::{Duration, Instant},
};

use coel_os::sync::lock;

const VARIABLE: &str = "COEL_TEST_DISK_SPEED";

pub(super) struct EmulatedDisk {
    bytes_per_second: NonZeroU64,
    latency: Duration,
    /// The end of the last transfer that was scheduled.
    busy_until: Mutex<Option<Instant>>,
}

impl EmulatedDisk {
    /// The disk that the environment describes, if any.
    pub(super) fn of_process() -> Option<&'static Self> {
        static DISK: LazyLock<Option<EmulatedDisk>> = LazyLock::new(|| {
            let text = env::var(VARIABLE).ok()?;
            let disk = EmulatedDisk::parse(&text);
            if disk.is_none() {
                tracing::error!("ignoring {VARIABLE}={text:?}: expected BYTES_PER_SECOND/LATENCY_MICROSECONDS");
            }
            disk
        });
        DISK.as_ref()
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let (rate, latency) = text.split_once('/')?;
        let latency = Duration::from_micros(latency.parse::<u32>().ok()?.into());
        Some(Self { bytes_per_second: rate.parse().ok()?, latency, busy_until: Mutex::new(None) })
    }

    /// Queues a read that starts `now`, and returns when it ends.
    pub(super) fn schedule(&self, bytes: u64, now: Instant) -> Instant {
        let transfer = Duration::from_nanos(bytes * 1_000_000_000 / self.bytes_per_second);
        let mut busy_until = lock(&self.busy_until);
        let end = busy_until.unwrap_or(now).max(now + self.latency) + transfer;
        *busy_until = Some(end);
        end
    }

    /// Runs `read`, and returns no sooner than this disk would deliver `bytes`.
    pub(super) fn delay(&self, bytes: u64, read: impl FnOnce() -> io::Result<u64>) -> io::Result<u64> {
        let end = self.schedule(bytes, Instant::now());
        let result = read();
        thread::sleep(end.saturating_duration_since(Instant::now()));
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_overlap_and_transfers_take_turns() {
        let disk = EmulatedDisk::parse("1000000/5000").unwrap();
        let start = Instant::now();
        let end_ms = |at_ms| (disk.schedule(2000, start + Duration::from_millis(at_ms)) - start).as_millis();
        assert_eq!([0, 0, 0, 100].map(end_ms), [7, 9, 11, 107]);
        assert!(["", "5", "0/1", "1/-1", "fast/1"].into_iter().all(|text| EmulatedDisk::parse(text).is_none()));
    }
}
