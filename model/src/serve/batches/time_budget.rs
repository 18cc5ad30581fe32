//! The rows of a wide batch beside decode, which follow from how long a token may wait for them.

use std::time::Duration;

/// The target duration of such a batch.
const BUDGET: Duration = Duration::from_millis(100);
/// The time of a smaller batch says little about the cost of a row.
const TIMED_ROWS_MIN: usize = 64;

/// It allows no rows until a batch has been timed.
#[derive(Default)]
pub(super) struct TimeBudget {
    rows: usize,
}

impl TimeBudget {
    pub(super) fn rows(&self) -> usize {
        self.rows
    }

    /// Scales the rows of a batch to the budget. Part of a batch's time is fixed, so the limit approaches the budget
    /// over a few batches.
    pub(super) fn note_batch(&mut self, rows: usize, took: Duration) {
        if rows >= TIMED_ROWS_MIN {
            self.rows = (rows as f64 * BUDGET.div_duration_f64(took)) as usize;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_approaches_the_rows_that_fit_the_budget() {
        let mut budget = TimeBudget::default();
        budget.note_batch(1, BUDGET / 50);
        assert_eq!(budget.rows(), 0);
        for _ in 0..10 {
            let rows = budget.rows().max(TIMED_ROWS_MIN);
            budget.note_batch(rows, BUDGET / 5 + BUDGET / 1000 * rows as u32);
        }
        assert!((790..=800).contains(&budget.rows()), "{}", budget.rows());
        budget.note_batch(800, 4 * BUDGET);
        assert_eq!(budget.rows(), 200);
    }
}
