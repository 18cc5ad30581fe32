//! Decides when an engine gives up its device.
//!
//! An engine with a *fallback* has an owner who can move its work to another device. It stops once its kernels keep
//! failing or return non-finite values, and its owner repeats the requests. Any other engine fails those requests, and
//! continues for as long as the device works.

use std::sync::{
    Mutex,
    atomic::{AtomicBool, Ordering::SeqCst},
};
use std::time::{Duration, Instant};

use coel_os::sync::lock;

use super::EngineState;
use crate::serve::{error::EngineError, expert_source::SourceError};

type Callback = Box<dyn Fn() + Send>;

/// The failures after which an engine with a fallback stops. Successes do not reset the count, so it also bounds how
/// often a request is repeated.
pub(crate) const FAILURES_MAX: u32 = 3;
/// The count starts over after this long without a failure.
const FAILURES_EXPIRE: Duration = Duration::from_secs(3600);

/// The faults of an engine's device, and the owner's policy for them.
#[derive(Default)]
pub struct Health {
    has_fallback: AtomicBool,
    is_excused: AtomicBool,
    is_lost: AtomicBool,
    /// Their count, and the time of the latest.
    failures: Mutex<Option<(u32, Instant)>>,
    has_non_finite: AtomicBool,
    on_non_finite: Mutex<Option<Callback>>,
}

impl Health {
    /// Declares that the owner repeats requests that end with `EngineError::Failed`.
    pub fn set_fallback(&self) {
        self.has_fallback.store(true, SeqCst);
    }

    pub fn has_fallback(&self) -> bool {
        self.has_fallback.load(SeqCst)
    }

    /// Declares that the model gives non-finite values on the CPU too, so they say nothing about the device.
    pub fn excuse_non_finite(&self) {
        self.is_excused.store(true, SeqCst);
    }

    /// Has the compute thread call `notify` whenever finite inputs give non-finite outputs, on the CPU too.
    pub fn on_non_finite(&self, notify: Callback) {
        *lock(&self.on_non_finite) = Some(notify);
    }

    /// Whether the device has hung, or has failed a test computation.
    pub fn is_lost(&self) -> bool {
        self.is_lost.load(SeqCst)
    }

    /// Whether finite inputs have given non-finite outputs.
    pub fn has_non_finite(&self) -> bool {
        self.has_non_finite.load(SeqCst)
    }

    pub(crate) fn set_lost(&self) {
        self.is_lost.store(true, SeqCst);
    }

    /// Counts a failure that the device has survived, and returns whether the engine continues.
    pub(crate) fn tolerates_failure(&self, now: Instant) -> bool {
        let mut failures = lock(&self.failures);
        let recent = failures.filter(|(_, latest)| now - *latest < FAILURES_EXPIRE);
        let count = recent.map_or(1, |(count, _)| count.saturating_add(1));
        *failures = Some((count, now));
        !self.has_fallback() || count < FAILURES_MAX
    }
}

pub(crate) fn is_finite(values: &[f32]) -> bool {
    // Unlike `all`, a fold is vectorized.
    values.iter().fold(true, |all, value| all & value.is_finite())
}

impl EngineState {
    /// Whether outputs are scanned for non-finite values. Otherwise those reach the sampler, which names the weights.
    pub(crate) fn checks_outputs(&self) -> bool {
        !self.health.is_excused.load(SeqCst)
            && (self.device.gpu().is_some() || lock(&self.health.on_non_finite).is_some())
    }

    /// Checks values that were computed from finite inputs, before they leave the engine.
    pub(crate) fn check_outputs(&self, values: &[f32]) -> Result<(), EngineError> {
        if !self.checks_outputs() || is_finite(values) {
            return Ok(());
        }
        let Self { device, health, .. } = self;
        health.has_non_finite.store(true, SeqCst);
        lock(&health.on_non_finite).iter().for_each(|notify| notify());
        if device.gpu().is_none() {
            return Ok(());
        }
        if health.has_fallback() {
            self.set_fault("it computed non-finite values".into());
            return Err(self.stopped());
        }
        // The other variants would blame the device, which only a run on the CPU can justify.
        let why =
            format!("{device} computed non-finite values; if --device cpu works, the GPU or its driver is at fault");
        Err(SourceError::Failed(why).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failures_in_close_succession_stop_an_engine() {
        let (health, start) = (Health::default(), Instant::now());
        health.set_fallback();
        let tolerates = |minute: u64| health.tolerates_failure(start + Duration::from_secs(60 * minute));
        assert_eq!([0, 1, 100, 200, 201, 202].map(tolerates), [true, true, true, true, true, false]);
    }
}
