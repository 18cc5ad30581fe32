//! Adapts [`crate::runtime`] to openraft's `AsyncRuntime`.
//!
//! openraft cancels an append after one heartbeat interval and a vote after the minimum election timeout, and neither
//! limit can be configured separately. A call wrapped in [`without_timeout`] is exempt; all other timeouts apply as
//! usual.

use crate::runtime::{self, Elapsed, JoinError, JoinHandle, Sleep};
use futures::FutureExt;
use openraft::TokioRuntime;
use openraft::async_runtime::AsyncRuntime;
use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

/// Sleeps of at least this length use the coarse timer. They are openraft's backoffs for an unreachable member, which
/// may be offline for days.
const BACKOFF_MIN: Duration = Duration::from_millis(400);

thread_local! {
    /// Set during a poll by [`without_timeout`], and read by the enclosing [`Timeout`] before that poll returns.
    static EXEMPT: Cell<bool> = const { Cell::new(false) };
}

/// Runs `call`, which must have its own deadline, to completion even if openraft's timeout around it expires.
pub(super) async fn without_timeout<F: Future>(call: F) -> F::Output {
    let mut call = pin!(call);
    poll_fn(|context| {
        let polled = call.as_mut().poll(context);
        EXEMPT.set(polled.is_pending());
        polled
    })
    .await
}

/// A timeout that does not expire while its future is inside [`without_timeout`].
pub struct Timeout<F> {
    future: Pin<Box<F>>,
    sleep: Sleep,
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        EXEMPT.set(false);
        match self.future.poll_unpin(context) {
            Poll::Ready(output) => Poll::Ready(Ok(output)),
            Poll::Pending if EXEMPT.take() => Poll::Pending,
            Poll::Pending => self.sleep.poll_unpin(context).map(|()| Err(Elapsed)),
        }
    }
}

/// The runtime of the log's tasks.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LogRuntime;

/// An instant on the clock of [`runtime::now`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instant(std::time::Instant);

impl openraft::Instant for Instant {
    fn now() -> Self {
        Self(runtime::now())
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
    type JoinHandle<T: Send + 'static> = JoinHandle<T>;
    type Sleep = Sleep;
    type Instant = Instant;
    type TimeoutError = Elapsed;
    type Timeout<R, F: Future<Output = R> + Send> = Timeout<F>;
    // Does not affect determinism: elections are triggered explicitly, and openraft's timeout range has one value.
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type OneshotSender<T: Send> = <TokioRuntime as AsyncRuntime>::OneshotSender<T>;
    type OneshotReceiver<T: Send> = <TokioRuntime as AsyncRuntime>::OneshotReceiver<T>;
    type OneshotReceiverError = <TokioRuntime as AsyncRuntime>::OneshotReceiverError;

    fn spawn<F>(future: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        runtime::spawn(future)
    }

    fn sleep(duration: Duration) -> Sleep {
        let deadline = runtime::now() + duration;
        if duration >= BACKOFF_MIN { runtime::sleep_near(deadline) } else { runtime::sleep_until(deadline) }
    }

    fn sleep_until(deadline: Instant) -> Sleep {
        // Only openraft's tick calls this.
        runtime::sleep_near(deadline.0)
    }

    fn timeout<R, F: Future<Output = R> + Send>(duration: Duration, future: F) -> Timeout<F> {
        Self::timeout_at(Instant(runtime::now() + duration), future)
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(deadline: Instant, future: F) -> Timeout<F> {
        Timeout { future: Box::pin(future), sleep: runtime::sleep_until(deadline.0) }
    }

    fn is_panic(error: &JoinError) -> bool {
        error.is_panic()
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn oneshot<T: Send>() -> (Self::OneshotSender<T>, Self::OneshotReceiver<T>) {
        TokioRuntime::oneshot()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::simulation::Simulation;

    #[test]
    fn only_calls_wrapped_in_without_timeout_outlive_the_timeout() {
        Simulation::new(1).run(async {
            let (limit, call) = (Duration::from_millis(250), || LogRuntime::sleep(Duration::from_secs(1)));
            assert_eq!(LogRuntime::timeout(limit, without_timeout(call())).await, Ok(()));
            assert_eq!(LogRuntime::timeout(limit, call()).await, Err(Elapsed));
        });
    }
}
