//! Throttles chunk uploads to `--upload-limit` and gives expert calls priority over them.
//!
//! [`Uploads`] is shared by the streams that serve weights and those that serve calls. Calls are short and delay a
//! token, so chunks wait for them. The wait is bounded, so a busy node still uploads, more slowly. While calls keep
//! coming, chunks are sent one at a time so that little data is queued ahead of the next call.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coel_os::sync::lock;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::{sleep, timeout};

/// Maximum time that a chunk waits for running calls.
const YIELD_MAX: Duration = Duration::from_millis(50);
/// Maximum wait for another chunk's upload, whose receiver may be slow or stalled.
const TURN_MAX: Duration = Duration::from_secs(1);
/// Time after a call during which more calls are expected.
const CALL_ACTIVE_PERIOD: Duration = Duration::from_secs(1);

/// The node's upload throttle. Clones are cheap and share their state.
#[derive(Debug, Clone)]
pub struct Uploads(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    limiter: Option<Mutex<RateLimiter>>,
    calls: watch::Sender<Calls>,
    /// Serializes uploads while this node is serving calls.
    one: Semaphore,
}

/// Expert calls that this node computes.
#[derive(Debug, Default)]
struct Calls {
    running: usize,
    last: Option<Instant>,
}

impl Uploads {
    /// Creates a throttle with an optional rate limit.
    pub fn new(bytes_per_s: Option<u64>) -> Self {
        let limiter = bytes_per_s.map(|rate| Mutex::new(RateLimiter { bytes_per_s: rate, next: Instant::now() }));
        Self(Arc::new(Inner { limiter, calls: watch::Sender::default(), one: Semaphore::new(1) }))
    }

    /// Marks an expert call as running until the guard is dropped.
    pub fn yield_to_call(&self) -> CallGuard<'_> {
        self.0.calls.send_modify(|calls| calls.running += 1);
        CallGuard(self)
    }

    /// Waits until a chunk of `bytes` may be sent. Hold the returned permit while sending.
    pub async fn turn(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        if let Some(limiter) = &self.0.limiter {
            let wait = lock(limiter).take(Instant::now(), bytes);
            sleep(wait).await;
        }
        if !self.is_called() {
            return None;
        }
        let turn = timeout(TURN_MAX, self.0.one.acquire()).await.ok().and_then(Result::ok);
        self.give_way().await;
        turn
    }

    /// Whether this node has recently answered an expert call or sent a stage message.
    fn is_called(&self) -> bool {
        self.0.calls.borrow().last.is_some_and(|last| last.elapsed() < CALL_ACTIVE_PERIOD)
    }

    /// Waits for running calls to finish, with a timeout.
    pub(crate) async fn give_way(&self) {
        let mut calls = self.0.calls.subscribe();
        let _ = timeout(YIELD_MAX, calls.wait_for(|calls| calls.running == 0)).await;
    }
}

/// Delays uploads while it is alive.
#[must_use]
pub struct CallGuard<'a>(&'a Uploads);

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        self.0.0.calls.send_modify(|calls| {
            calls.running -= 1;
            calls.last = Some(Instant::now());
        });
    }
}

/// A rate limiter that allows no bursts.
#[derive(Debug)]
struct RateLimiter {
    bytes_per_s: u64,
    /// The earliest time for the next send.
    next: Instant,
}

impl RateLimiter {
    /// Reserves `bytes` and returns the delay before they may be sent.
    fn take(&mut self, now: Instant, bytes: usize) -> Duration {
        let begins = self.next.max(now);
        self.next = begins + Duration::from_secs_f64(bytes as f64 / self.bytes_per_s.max(1) as f64);
        begins - now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_limit_allows_no_burst_after_a_pause() {
        let now = Instant::now();
        let second = Duration::from_secs(1);
        let mut limiter = RateLimiter { bytes_per_s: 100, next: now };
        assert_eq!([50, 100, 10].map(|bytes| limiter.take(now, bytes)), [Duration::ZERO, second / 2, second * 3 / 2]);
        let later = now + 10 * second;
        assert_eq!([100, 100].map(|bytes| limiter.take(later, bytes)), [Duration::ZERO, second]);
    }

    #[tokio::test]
    async fn a_chunk_waits_for_calls_until_timeout() {
        let uploads = Uploads::new(None);
        assert!(uploads.turn(1).await.is_none(), "no permit is needed without calls");
        drop(uploads.yield_to_call());
        let call = uploads.yield_to_call();
        let mut first = Box::pin(uploads.turn(1));
        assert!(futures::poll!(&mut first).is_pending());
        drop(call);
        let sending = first.await;
        let mut second = Box::pin(uploads.turn(1));
        assert!(futures::poll!(&mut second).is_pending(), "one at a time");
        drop(sending);
        let _call = uploads.yield_to_call();
        assert!(second.await.is_some(), "the chunk is sent after the timeout, despite the call");
    }
}
