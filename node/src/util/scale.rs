//! Paces work that scans every expert of a model, and keeps it off the thread that carries heartbeats and tokens.

use std::time::Duration;

use coel_base::system::run_blocking;

/// Scanning this many experts takes less than a millisecond.
pub(crate) const FEW_EXPERTS: usize = 1024;
const PERIOD_MAX: Duration = Duration::from_secs(30);

/// The interval between scans. It grows from `least` in proportion to the number of experts, up to [`PERIOD_MAX`], so
/// that the scan's CPU share stays constant.
pub(crate) fn period(least: Duration, experts: usize) -> Duration {
    least.mul_f64(experts as f64 / FEW_EXPERTS as f64).min(PERIOD_MAX).max(least)
}

/// Runs `work` on the blocking pool, or inline for a model with few experts.
pub(crate) async fn run<T: Send + 'static>(experts: usize, work: impl FnOnce() -> T + Send + 'static) -> T {
    if experts <= FEW_EXPERTS { work() } else { run_blocking(work).await }
}
