//! When the next chunk may leave: within `--upload-limit`, and after the expert calls that are being computed.
//!
//! Owns [`Uploads`], shared by the streams that serve weights and those that serve calls. A call takes a moment and somebody's token
//! waits for it; a chunk may wait. But not for ever: a node that always computes still gives its weights away, more slowly. While calls
//! come, one chunk leaves at a time, so that the next call finds little before it.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::{sleep, timeout};

/// Longest wait of a chunk for calls.
const YIELD_MAX: Duration = Duration::from_millis(50);
/// Longest wait for another chunk that leaves: its receiver may be slow, or not read at all.
const TURN_MAX: Duration = Duration::from_secs(1);
/// For how long after a call the next one is expected.
const LATELY: Duration = Duration::from_secs(1);

/// What leaves this node. Cloning is cheap; all clones are the same node's.
#[derive(Debug, Clone)]
pub struct Uploads(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    pace: Option<Mutex<Pace>>,
    calls: watch::Sender<Calls>,
    /// The right to send a chunk while somebody's tokens pass through here.
    one: Semaphore,
}

/// Expert calls that this node computes.
#[derive(Debug, Default)]
struct Calls {
    underway: usize,
    last: Option<Instant>,
}

impl Uploads {
    /// At most `bytes_per_s`, if that is given.
    pub fn new(bytes_per_s: Option<u64>) -> Self {
        let pace = bytes_per_s.map(|rate| Mutex::new(Pace { bytes_per_s: rate, next: Instant::now() }));
        Self(Arc::new(Inner { pace, calls: watch::Sender::default(), one: Semaphore::new(1) }))
    }

    /// An expert call is computed until the guard is dropped.
    pub fn yield_to_call(&self) -> CallGuard<'_> {
        self.0.calls.send_modify(|calls| calls.underway += 1);
        CallGuard(self)
    }

    /// Waits until a chunk of so many bytes may leave. What this returns is held while it is sent.
    pub async fn turn(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        if let Some(pace) = &self.0.pace {
            let wait = pace.lock().unwrap_or_else(PoisonError::into_inner).take(Instant::now(), bytes);
            sleep(wait).await;
        }
        let is_called = self.0.calls.borrow().last.is_some_and(|last| last.elapsed() < LATELY);
        if !is_called {
            return None;
        }
        let turn = timeout(TURN_MAX, self.0.one.acquire()).await.ok().and_then(Result::ok);
        self.give_way().await;
        turn
    }

    /// Waits while calls are computed, but not for ever.
    pub async fn give_way(&self) {
        let mut calls = self.0.calls.subscribe();
        let _ = timeout(YIELD_MAX, calls.wait_for(|calls| calls.underway == 0)).await;
    }
}

/// Makes chunks wait.
#[must_use]
pub struct CallGuard<'a>(&'a Uploads);

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        self.0.0.calls.send_modify(|calls| {
            calls.underway -= 1;
            calls.last = Some(Instant::now());
        });
    }
}

/// Spreads bytes over time. Pure.
#[derive(Debug)]
struct Pace {
    bytes_per_s: u64,
    /// When what has left so far has taken its time.
    next: Instant,
}

impl Pace {
    /// Takes the bytes, and says how long they have to wait.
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
    fn bytes_leave_at_the_rate_and_a_pause_is_not_made_up_for() {
        let now = Instant::now();
        let second = Duration::from_secs(1);
        let mut pace = Pace { bytes_per_s: 100, next: now };
        assert_eq!([50, 100, 10].map(|bytes| pace.take(now, bytes)), [Duration::ZERO, second / 2, second * 3 / 2]);
        let later = now + 10 * second;
        assert_eq!([100, 100].map(|bytes| pace.take(later, bytes)), [Duration::ZERO, second]);
    }

    #[tokio::test]
    async fn a_chunk_waits_for_calls_and_not_for_ever() {
        let uploads = Uploads::new(None);
        assert!(uploads.turn(1).await.is_none(), "nobody calls");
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
        assert!(second.await.is_some(), "in the end it leaves, whoever calls");
    }
}
