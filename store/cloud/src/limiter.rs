//! Applies the concurrency limit, stall timeout and retries to a client's requests, and counts the bytes received.

use crate::error::Problem;
use crate::http::Part;
use crate::retry::{Attempts, Limits};
use crate::waits::{Reporter, Wait};
use bytes::Bytes;
use futures::StreamExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// Bytes that must arrive to reset the stall timeout, so that a trickle counts as a stall.
const PACE_BYTES: usize = 16 << 10;

/// State shared by all requests of a client.
pub(crate) struct Limiter {
    pub limits: Limits,
    pub waits: Reporter,
    permits: Arc<Semaphore>,
    bytes: AtomicU64,
}

impl Limiter {
    pub(crate) fn new(limits: Limits) -> Self {
        let permits = Arc::new(Semaphore::new(limits.parallel.max(1)));
        Self { limits, waits: Reporter::new(), permits, bytes: AtomicU64::new(0) }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Acquires a permit and sends one request.
    pub(crate) async fn open(
        self: &Arc<Self>,
        request: impl Future<Output = Result<Part, Problem>>,
    ) -> Result<Body, Problem> {
        let permit = self.acquire().await;
        let part = self.with_timeout(request).await?;
        Ok(Body {
            part,
            stall_budget: self.limits.silence,
            received: 0,
            is_local: false,
            limiter: Arc::clone(self),
            _permit: permit,
        })
    }

    pub(crate) async fn acquire(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.permits).acquire_owned().await.expect("the semaphore is never closed")
    }

    pub(crate) async fn with_timeout<T>(&self, work: impl Future<Output = Result<T, Problem>>) -> Result<T, Problem> {
        let silence = self.limits.silence;
        tokio::time::timeout(silence, work).await.unwrap_or(Err(Problem::Stalled(silence)))
    }

    /// Backs off before the next attempt, or returns the problem if it must not be retried.
    pub(crate) async fn pause(&self, attempts: &mut Attempts, problem: Problem) -> Result<(), Problem> {
        let Some(pause) = attempts.pause(&problem, &self.limits, rand::random()) else { return Err(problem) };
        let wait = Wait { problem, pause, attempt: attempts.next_number(), attempts: self.limits.attempts };
        self.waits.report(wait, Instant::now());
        tokio::time::sleep(pause).await;
        Ok(())
    }

    /// Retries `attempt` from the start until it succeeds or the retry policy gives up. Its argument is `true` on a
    /// retry.
    pub(crate) async fn with_retries<T, F>(&self, mut attempt: impl FnMut(bool) -> F) -> Result<T, Problem>
    where
        F: Future<Output = Result<T, Problem>>,
    {
        let mut attempts = Attempts::default();
        loop {
            match attempt(attempts.is_retry()).await {
                Ok(value) => return Ok(value),
                Err(problem) => self.pause(&mut attempts, problem).await?,
            }
        }
    }
}

/// A response body, which holds a concurrency permit.
pub(crate) struct Body {
    pub part: Part,
    /// Whether it comes from the local cache, and so does not count as received.
    pub is_local: bool,
    /// The remaining stall timeout. It runs only while the reader is waiting.
    stall_budget: Duration,
    /// Bytes received since `stall_budget` was last reset.
    received: usize,
    limiter: Arc<Limiter>,
    _permit: OwnedSemaphorePermit,
}

impl Body {
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Problem> {
        let since = Instant::now();
        let Ok(next) = tokio::time::timeout(self.stall_budget, self.part.body.next()).await else {
            return Err(Problem::Stalled(self.limiter.limits.silence));
        };
        self.stall_budget = self.stall_budget.saturating_sub(since.elapsed());
        let bytes = next.transpose()?;
        let received = bytes.as_ref().map_or(0, Bytes::len);
        if !self.is_local {
            self.limiter.bytes.fetch_add(received as u64, Ordering::Relaxed);
        }
        self.received += received;
        if self.received >= PACE_BYTES {
            self.received = 0;
            self.stall_budget = self.limiter.limits.silence;
        }
        Ok(bytes)
    }

    /// Reads the whole body, failing if it exceeds `most` bytes.
    pub(crate) async fn collect(mut self, most: u64) -> Result<Vec<u8>, Problem> {
        let total = self.part.total;
        if let Some(bytes) = total.filter(|bytes| *bytes > most) {
            return Err(Problem::TooLong { bytes, most });
        }
        let mut whole = Vec::with_capacity(total.unwrap_or_default() as usize);
        while let Some(bytes) = self.next().await? {
            whole.extend_from_slice(&bytes);
            if whole.len() as u64 > most {
                return Err(Problem::TooLong { bytes: whole.len() as u64, most });
            }
        }
        match total.map(|total| total.saturating_sub(whole.len() as u64)) {
            None | Some(0) => Ok(whole),
            Some(missing) => Err(Problem::BrokenOff { missing }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{FutureExt, stream};

    fn part(body: impl futures::Stream<Item = Bytes> + Send + 'static) -> Part {
        Part { total: None, version: None, body: body.map(Ok).boxed() }
    }

    fn limiter(limits: Limits) -> Arc<Limiter> {
        Arc::new(Limiter::new(limits))
    }

    #[test]
    fn concurrent_requests_are_limited() {
        let limiter = limiter(Limits { parallel: 2, ..Limits::default() });
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let _runtime = runtime.enter();
        let open = || limiter.open(async { Ok(part(stream::pending())) }).now_or_never();
        let (first, second) = (open(), open());
        assert!(first.is_some() && second.is_some() && open().is_none());
        drop(first);
        assert!(open().is_some());
    }

    #[tokio::test]
    async fn a_trickle_counts_as_silence_and_a_slow_reader_does_not() {
        let silence = Duration::from_millis(100);
        let limiter = limiter(Limits { silence, ..Limits::default() });
        let trickle = stream::repeat(()).then(|()| async {
            tokio::time::sleep(Duration::from_millis(5)).await;
            Bytes::from_static(b"x")
        });
        let mut body = limiter.open(async { Ok(part(trickle)) }).await.unwrap();
        let problem = loop {
            if let Err(problem) = body.next().await {
                break problem;
            }
        };
        assert_eq!(problem, Problem::Stalled(silence));

        let mut body = limiter.open(async { Ok(part(stream::repeat(Bytes::from_static(b"x")))) }).await.unwrap();
        for _ in 0..3 {
            tokio::time::sleep(silence).await;
            assert!(body.next().await.is_ok());
        }
    }
}
