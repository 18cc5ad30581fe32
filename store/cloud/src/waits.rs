//! Reports the pauses between attempts, to the log and to subscribers, so that a waiting download is never silent.

use crate::error::Problem;
use coel_os::sync::lock;
use std::fmt;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::time::Instant;

/// A pause is not reported if it ends within this time of the last reported one, because parallel requests tend to fail
/// together.
const SAME_WAIT: Duration = Duration::from_secs(2);
const PREFIX: &str = "Waiting ";
/// Reports kept for a slow subscriber.
const QUEUED_MAX: usize = 16;

/// A pause before a request is repeated. Its `Display` form is a sentence for users, without URLs or credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wait {
    /// The cause of the last attempt's failure.
    pub problem: Problem,
    /// The time until the next attempt.
    pub pause: Duration,
    /// The number of the next attempt, counted from 1.
    pub attempt: u32,
    /// The maximum number of attempts.
    pub attempts: u32,
}

impl Wait {
    /// Whether `text` is the `Display` form of a wait. Waits travel between processes as progress reports with this
    /// text.
    pub fn is_message(text: &str) -> bool {
        text.starts_with(PREFIX)
    }

    /// Whether this process's log shows waits.
    pub fn is_logged() -> bool {
        tracing::enabled!(tracing::Level::WARN)
    }
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { problem, pause, attempt, attempts } = self;
        let decimals = usize::from(pause.as_secs() < 10);
        write!(f, "{PREFIX}{:.decimals$} s to retry (attempt {attempt} of {attempts}): ", pause.as_secs_f64())?;
        match problem {
            Problem::Unreachable(_) | Problem::Stalled(_) => write!(f, "the server {problem}"),
            _ => write!(f, "{problem}"),
        }
    }
}

/// A subscription to the waits of a client.
#[derive(Debug)]
pub struct Waits {
    /// The wait that was in progress when the subscription began.
    first: Option<Wait>,
    receiver: Option<broadcast::Receiver<Wait>>,
}

impl Waits {
    /// A subscription that never yields anything.
    pub fn none() -> Self {
        Self { first: None, receiver: None }
    }

    /// The next wait. Cancel safe; never resolves once the client is gone.
    pub async fn next(&mut self) -> Wait {
        if let Some(wait) = self.first.take() {
            return wait;
        }
        while let Some(receiver) = &mut self.receiver {
            match receiver.recv().await {
                Ok(wait) => return wait,
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => self.receiver = None,
            }
        }
        std::future::pending().await
    }
}

/// The sending side of [`Waits`].
pub(crate) struct Reporter {
    sender: broadcast::Sender<Wait>,
    /// The last reported wait, and when it ends.
    current: Mutex<Option<(Wait, Instant)>>,
}

impl Reporter {
    pub(crate) fn new() -> Self {
        Self { sender: broadcast::Sender::new(QUEUED_MAX), current: Mutex::default() }
    }

    /// Subscribes to the waits. If one is in progress at `now`, its remainder is delivered first.
    pub(crate) fn subscribe(&self, now: Instant) -> Waits {
        let current = lock(&self.current);
        let first = current.clone().filter(|(_, end)| now < *end).map(|(wait, end)| Wait { pause: end - now, ..wait });
        Waits { first, receiver: Some(self.sender.subscribe()) }
    }

    /// Reports a wait that begins at `now`, unless the previous report covers it.
    pub(crate) fn report(&self, wait: Wait, now: Instant) {
        let mut current = lock(&self.current);
        let end = now + wait.pause;
        let is_covered =
            current.as_ref().is_some_and(|(_, reported_end)| now < *reported_end && end < *reported_end + SAME_WAIT);
        if is_covered {
            return;
        }
        *current = Some((wait.clone(), end));
        drop(current);
        tracing::warn!("{wait}");
        let _ = self.sender.send(wait);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    fn wait(problem: Problem, millis: u64) -> Wait {
        Wait { problem, pause: Duration::from_millis(millis), attempt: 2, attempts: 8 }
    }

    #[test]
    fn a_wait_names_its_length_and_its_reason() {
        let busy = |status| Problem::Busy { status, wait: None };
        for (problem, millis, expected) in [
            (busy(429), 60_400, "60 s to retry (attempt 2 of 8): the server's rate limit was reached (429)"),
            (busy(503), 400, "0.4 s to retry (attempt 2 of 8): the server is busy or unavailable (503)"),
            (
                Problem::Unreachable("refused".into()),
                2000,
                "2.0 s to retry (attempt 2 of 8): the server cannot be reached: refused",
            ),
        ] {
            assert_eq!(wait(problem, millis).to_string(), format!("Waiting {expected}"));
        }
    }

    #[test]
    fn requests_that_fail_together_are_reported_once() {
        let (reporter, start) = (Reporter::new(), Instant::now());
        let at = |millis| start + Duration::from_millis(millis);
        let mut waits = reporter.subscribe(start);
        for (now, pause) in [(0, 500), (10, 400), (20, 900), (30, 60_000), (40, 60_500), (60_030, 300)] {
            reporter.report(wait(Problem::BrokenOff { missing: 1 }, pause), at(now));
        }
        let reported = std::iter::from_fn(|| waits.next().now_or_never()).map(|wait| wait.pause.as_millis());
        assert_eq!(reported.collect::<Vec<_>>(), [500, 60_000, 300]);
        let first = |now| reporter.subscribe(at(now)).next().now_or_never().map(|wait| wait.pause.as_millis());
        assert_eq!([60_130, 60_330].map(first), [Some(200), None], "a late subscriber learns what is left of a wait");
    }
}
