//! Adapts [`crate::runtime`] to openraft's `AsyncRuntime`.

use super::watch::LogWatch;
use crate::runtime::{self, Elapsed, JoinError, JoinHandle, Sleep, Timeout};
use openraft::rt::{AsyncRuntime, OptionalSend};
use openraft_rt_tokio::{TokioMpsc, TokioMutex, TokioOneshot, TokioRuntime};
use rand::rngs::ThreadRng;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::time::Duration;

/// Sleeps of at least this length use the coarse timer. They are openraft's backoffs for an unreachable member, which
/// may be offline for days.
const BACKOFF_MIN: Duration = Duration::from_millis(400);

/// The runtime of the log's tasks.
#[derive(Debug)]
pub struct LogRuntime;

/// An instant on the clock of [`runtime::now`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instant(std::time::Instant);

impl openraft::Instant for Instant {
    fn now() -> Self {
        Self(runtime::now())
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        self.0.checked_add(duration).map(Self)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        self.0.checked_sub(duration).map(Self)
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0 + duration)
    }
}

impl AddAssign<Duration> for Instant {
    fn add_assign(&mut self, duration: Duration) {
        self.0 += duration;
    }
}

impl Sub<Duration> for Instant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0 - duration)
    }
}

impl SubAssign<Duration> for Instant {
    fn sub_assign(&mut self, duration: Duration) {
        self.0 -= duration;
    }
}

impl Sub for Instant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.0 - earlier.0
    }
}

impl AsyncRuntime for LogRuntime {
    type JoinError = JoinError;
    type JoinHandle<T: OptionalSend + 'static> = JoinHandle<T>;
    type Sleep = Sleep;
    type Instant = Instant;
    type TimeoutError = Elapsed;
    type Timeout<R, F: Future<Output = R> + OptionalSend> = Timeout<F>;
    // Does not affect determinism: openraft draws only its election timeout, whose range has one value.
    type ThreadLocalRng = ThreadRng;
    type Mpsc = TokioMpsc;
    type Watch = LogWatch;
    type Oneshot = TokioOneshot;
    type Mutex<T: OptionalSend + 'static> = TokioMutex<T>;

    fn new(_threads: usize) -> Self {
        Self
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        TokioRuntime::run(future)
    }

    fn spawn<F>(future: F) -> JoinHandle<F::Output>
    where
        F: Future + OptionalSend + 'static,
        F::Output: OptionalSend + 'static,
    {
        runtime::spawn(future)
    }

    fn sleep(duration: Duration) -> Sleep {
        let deadline = runtime::now() + duration;
        if duration >= BACKOFF_MIN { runtime::sleep_near(deadline) } else { runtime::sleep_until(deadline) }
    }

    fn sleep_until(deadline: Instant) -> Sleep {
        runtime::sleep_until(deadline.0)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Timeout<F> {
        runtime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Instant, future: F) -> Timeout<F> {
        runtime::timeout_at(deadline.0, future)
    }

    fn is_panic(error: &JoinError) -> bool {
        error.is_panic()
    }

    fn thread_rng() -> ThreadRng {
        rand::rng()
    }
}
