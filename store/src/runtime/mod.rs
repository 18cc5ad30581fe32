//! Tasks, time and randomness for the log, from either tokio or a [`simulation`].
//!
//! Each function uses the current thread's simulation if there is one, and tokio or the system otherwise. The log and
//! openraft therefore run unmodified in simulations.

pub(crate) mod simulation;

use futures::FutureExt;
use rand::{Rng, TryRng};
use simulation::Simulation;
use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::OnceLock;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// The current time.
pub(crate) fn now() -> Instant {
    Simulation::current().map_or_else(|| tokio::time::Instant::now().into_std(), |simulation| simulation.now())
}

/// The current thread's random number generator.
pub(crate) fn rng() -> impl Rng {
    match Simulation::current() {
        Some(simulation) => Generator::Simulated(simulation),
        None => Generator::System(rand::rng()),
    }
}

/// Spawns a task.
pub(crate) fn spawn<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    match Simulation::current() {
        Some(simulation) => {
            let (done, wait) = oneshot::channel();
            simulation.spawn(future.map(|output| drop(done.send(output))));
            JoinHandle::Simulated(wait)
        }
        None => JoinHandle::Tokio(tokio::spawn(future)),
    }
}

/// Sleeps until `deadline`.
pub(crate) fn sleep_until(deadline: Instant) -> Sleep {
    match Simulation::current() {
        Some(simulation) => Sleep::Simulated(simulation.sleep_until(deadline)),
        None => Sleep::Tokio(Box::pin(tokio::time::sleep_until(deadline.into()))),
    }
}

type SharedSleep = Pin<Box<dyn Future<Output = ()> + Send + Sync>>;

static SHARED_TIMER: OnceLock<fn(Duration) -> SharedSleep> = OnceLock::new();

/// Makes this process's logs schedule their periodic work on a coarse timer that is shared with other tasks. The timer
/// must fire once per round of the leader's heartbeats, which is 1.5 heartbeat intervals. `sleep` must return at
/// the timer's last firing within the given duration, or at the next firing if none falls within it.
pub fn share_timer(sleep: fn(Duration) -> SharedSleep) {
    SHARED_TIMER.get_or_init(|| sleep);
}

/// Sleeps until about `deadline` on the [shared timer](share_timer), or until exactly `deadline` if there is no shared
/// timer.
pub(crate) fn sleep_near(deadline: Instant) -> Sleep {
    match SHARED_TIMER.get().filter(|_| Simulation::current().is_none()) {
        Some(sleep) => Sleep::Shared(sleep(deadline.saturating_duration_since(now()))),
        None => sleep_until(deadline),
    }
}

/// Whether [`sleep_near`] can differ from [`sleep_until`].
pub(crate) fn has_shared_timer() -> bool {
    SHARED_TIMER.get().is_some() && Simulation::current().is_none()
}

/// Like [`timeout`], with the precision of [`sleep_near`].
pub(crate) fn timeout_near<F: Future>(duration: Duration, future: F) -> Timeout<F> {
    Timeout { future: Box::pin(future), sleep: sleep_near(now() + duration) }
}

/// Waits for `future`, but not beyond `deadline`.
pub(crate) fn timeout_at<F: Future>(deadline: Instant, future: F) -> Timeout<F> {
    Timeout { future: Box::pin(future), sleep: sleep_until(deadline) }
}

/// Waits for `future`, but not longer than `duration`.
pub(crate) fn timeout<F: Future>(duration: Duration, future: F) -> Timeout<F> {
    timeout_at(now() + duration, future)
}

enum Generator {
    System(rand::rngs::ThreadRng),
    Simulated(Simulation),
}

impl TryRng for Generator {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(self.next_u64() as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(match self {
            Self::System(rng) => rng.next_u64(),
            Self::Simulated(simulation) => simulation.random(),
        })
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        for chunk in bytes.chunks_mut(8) {
            chunk.copy_from_slice(&self.next_u64().to_le_bytes()[..chunk.len()]);
        }
        Ok(())
    }
}

/// The future of [`sleep_until`].
pub enum Sleep {
    Tokio(Pin<Box<tokio::time::Sleep>>),
    Shared(SharedSleep),
    Simulated(simulation::Sleep),
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        match &mut *self {
            Self::Tokio(sleep) => sleep.poll_unpin(context),
            Self::Shared(sleep) => sleep.poll_unpin(context),
            Self::Simulated(sleep) => sleep.poll_unpin(context),
        }
    }
}

/// A timeout expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("timed out")]
pub struct Elapsed;

/// The future of [`timeout`].
pub struct Timeout<F> {
    future: Pin<Box<F>>,
    sleep: Sleep,
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(output) = self.future.poll_unpin(context) {
            return Poll::Ready(Ok(output));
        }
        self.sleep.poll_unpin(context).map(|()| Err(Elapsed))
    }
}

/// The future of [`spawn`].
pub enum JoinHandle<T> {
    Tokio(tokio::task::JoinHandle<T>),
    Simulated(oneshot::Receiver<T>),
}

/// The task ended without an output.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error(transparent)]
    Tokio(tokio::task::JoinError),
    #[error("the task was killed")]
    Killed,
}

impl JoinError {
    pub fn is_panic(&self) -> bool {
        matches!(self, Self::Tokio(error) if error.is_panic())
    }
}

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut *self {
            Self::Tokio(handle) => handle.poll_unpin(context).map_err(JoinError::Tokio),
            Self::Simulated(wait) => wait.poll_unpin(context).map_err(|_| JoinError::Killed),
        }
    }
}
