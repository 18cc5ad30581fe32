//! Divides the memory of disk offload, and decides when the heap must be trimmed to keep within it. Pure.
//!
//! The cache fills whatever it is given, so anything else that grows with paging comes out of its budget. It also lends
//! memory to rows that wait for experts. Those are on the heap, whose freed pages stay resident, so without a trim they
//! would count twice once the cache has grown back.

use std::time::{Duration, Instant};

/// An estimate of one expert's read plan and table entries, whether or not it is in memory.
const TABLE_BYTES_PER_EXPERT: u64 = 4 << 10;
/// The tables are counted in whole steps, so that adding an expert seldom resizes the cache.
const TABLE_STEP_BYTES: u64 = 4 << 20;
/// The tables take at most one in this many bytes, so that the smallest cache still holds the experts that it must.
const TABLE_SHARE: u64 = 16;
/// The growth of the budget that makes a trim due.
const TRIM_BYTES: u64 = 16 << 20;
/// Other threads free the frames and replies of expert calls after their loan has ended, so a second trim follows.
const SECOND_TRIM_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Budget {
    bytes: u64,
    pub(super) predictor_bytes: u64,
    /// The least value of `bytes` since the last trim.
    lowest_bytes: u64,
    second_trim_at: Option<Instant>,
}

impl Budget {
    pub(super) fn new(bytes: u64) -> Self {
        Self { bytes, predictor_bytes: 0, lowest_bytes: bytes, second_trim_at: None }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn set(&mut self, bytes: u64) {
        self.bytes = bytes;
        self.lowest_bytes = self.lowest_bytes.min(bytes);
    }

    /// The memory for weights, with this many `experts` on disk.
    pub(super) fn capacity(&self, experts: usize) -> u64 {
        let rest = self.bytes.saturating_sub(self.predictor_bytes);
        let table_bytes = (experts as u64 * TABLE_BYTES_PER_EXPERT).min(rest / TABLE_SHARE);
        rest - table_bytes / TABLE_STEP_BYTES * TABLE_STEP_BYTES
    }

    /// Whether the caller must trim the heap now.
    pub(super) fn take_trim(&mut self, now: Instant) -> bool {
        if self.bytes - self.lowest_bytes < TRIM_BYTES {
            return self.second_trim_at.take_if(|at| now >= *at).is_some();
        }
        self.lowest_bytes = self.bytes;
        self.second_trim_at = Some(now + SECOND_TRIM_AFTER);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_tables_of_many_experts_come_out_of_a_large_cache_only() {
        let mut budget = Budget::new(5000 * MIB);
        assert_eq!([0, 1023, 9216].map(|experts| budget.capacity(experts) / MIB), [5000, 5000, 4964]);
        budget.predictor_bytes = 100 * MIB;
        assert_eq!(budget.capacity(9216), 4864 * MIB);
        let capacities = [0, 63, 128].map(|mib| Budget::new(mib * MIB).capacity(9216) / MIB);
        assert_eq!(capacities, [0, 63, 120]);
    }

    #[test]
    fn a_returned_loan_is_trimmed_at_once_and_again_later() {
        let start = Instant::now();
        let later = start + SECOND_TRIM_AFTER;
        let mut budget = Budget::new(1000 * MIB);
        budget.set(860 * MIB);
        assert!(!budget.take_trim(start));
        budget.set(1000 * MIB);
        assert_eq!([start, start, later, later].map(|now| budget.take_trim(now)), [true, false, true, false]);
    }

    #[test]
    fn small_loans_and_one_that_the_next_chunk_takes_over_need_no_trim() {
        let now = Instant::now();
        let mut budget = Budget::new(1000 * MIB);
        for mib in [990, 1000, 990, 1000, 860] {
            budget.set(mib * MIB);
            assert!(!budget.take_trim(now));
        }
        budget.set(1000 * MIB);
        budget.set(860 * MIB);
        assert!(!budget.take_trim(now));
    }
}
