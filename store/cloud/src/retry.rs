//! The retry policy: exponential backoff with jitter, and support for `Retry-After`. Pure.

use crate::error::{Kind, Problem};
use std::time::{Duration, SystemTime};

/// A client's concurrency limit, retry policy and timeouts.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Maximum concurrent requests and open bodies, across all repositories.
    pub parallel: usize,
    /// Maximum consecutive attempts without progress.
    pub attempts: u32,
    /// The delay before the first retry. It doubles with each retry.
    pub first_pause: Duration,
    /// The cap on that delay.
    pub longest_pause: Duration,
    /// The longest delay that a server may request. A longer one returns the error to the caller.
    pub longest_wait: Duration,
    /// The stall timeout: the maximum wait for a response, or for the next 16 KiB of its body.
    pub silence: Duration,
    /// The connect timeout.
    pub connect: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            parallel: 8,
            attempts: 8,
            first_pause: Duration::from_millis(500),
            longest_pause: Duration::from_secs(30),
            // Hugging Face counts requests in windows of five minutes.
            longest_wait: Duration::from_secs(330),
            silence: Duration::from_secs(30),
            connect: Duration::from_secs(10),
        }
    }
}

/// An attempt that receives this many bytes resets the retry count.
const PROGRESS_BYTES: u64 = 1 << 20;

/// The retry state of one operation.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    failed: u32,
    bytes: u64,
}

impl Attempts {
    /// Records received bytes.
    pub(crate) fn record_received(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
    }

    /// Whether an earlier attempt failed.
    pub(crate) fn is_retry(&self) -> bool {
        self.failed > 0
    }

    /// The number of the next attempt, counted from 1.
    pub(crate) fn next_number(&self) -> u32 {
        self.failed + 1
    }

    /// The delay before the next attempt, or `None` to give up. `random` is between 0 and 1.
    pub(crate) fn pause(&mut self, problem: &Problem, limits: &Limits, random: f64) -> Option<Duration> {
        if std::mem::take(&mut self.bytes) >= PROGRESS_BYTES {
            self.failed = 0;
        }
        self.failed += 1;
        if problem.kind() != Kind::Retryable || self.failed >= limits.attempts {
            return None;
        }
        let doubled = limits.first_pause.saturating_mul(1 << (self.failed - 1).min(16)).min(limits.longest_pause);
        // Jitter half of the delay, so that clients that failed together do not retry together.
        let own = doubled.mul_f64(0.5 + 0.5 * random);
        match problem {
            Problem::Busy { wait: Some(wait), .. } if *wait > limits.longest_wait => None,
            Problem::Busy { wait: Some(wait), .. } => Some(*wait + own.min(Duration::from_secs(1))),
            _ => Some(own),
        }
    }
}

/// Parses `Retry-After`, which is seconds or a date. A date is compared with the server's `Date` header if present, so
/// that clock skew does not matter.
pub(crate) fn retry_after(value: &str, date: Option<&str>, now: SystemTime) -> Option<Duration> {
    let value = value.trim();
    if let Ok(seconds) = value.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let until = httpdate::parse_http_date(value).ok()?;
    let now = date.and_then(|date| httpdate::parse_http_date(date).ok()).unwrap_or(now);
    Some(until.duration_since(now).unwrap_or_default())
}

/// The time until every used-up quota of `RateLimit` is renewed. `None` if each has requests left, since then its
/// window is not why the server refused. In `"resolvers";r=0;t=55`, no requests remain for 55 seconds.
pub(crate) fn rate_limit_reset(value: &str) -> Option<Duration> {
    let reset = |quota: &str| {
        let number = |key: &str| quota.split(';').find_map(|part| part.trim().strip_prefix(key)?.parse::<u64>().ok());
        if number("r=")? == 0 { number("t=") } else { None }
    };
    value.split(',').filter_map(reset).max().map(Duration::from_secs)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn busy(wait: Option<u64>) -> Problem {
        Problem::Busy { status: 429, wait: wait.map(Duration::from_secs) }
    }

    #[test]
    fn backoff_doubles_up_to_its_cap_and_gives_up() {
        let limits = Limits { attempts: 9, ..Limits::default() };
        let mut attempts = Attempts::default();
        let pauses: Vec<_> = std::iter::from_fn(|| attempts.pause(&busy(None), &limits, 1.0)).collect();
        assert_eq!(
            pauses.iter().map(Duration::as_millis).collect::<Vec<_>>(),
            [500, 1000, 2000, 4000, 8000, 16000, 30000, 30000]
        );
        assert_eq!(Attempts::default().pause(&busy(None), &limits, 0.0), Some(Duration::from_millis(250)));
    }

    #[test]
    fn permanent_errors_are_not_retried() {
        for problem in [Problem::Missing, Problem::Gated, Problem::NoRanges, Problem::Denied { status: 403 }] {
            assert_eq!(Attempts::default().pause(&problem, &Limits::default(), 0.5), None, "{problem}");
        }
    }

    #[test]
    fn retry_after_is_honoured_up_to_a_limit() {
        let pause = |seconds| Attempts::default().pause(&busy(Some(seconds)), &Limits::default(), 1.0);
        assert_eq!(pause(60), Some(Duration::from_millis(60_500)));
        assert_eq!(pause(86_400), None);
        assert_eq!(pause(u64::MAX), None);
    }

    #[test]
    fn progress_resets_the_attempt_count() {
        let limits = Limits { attempts: 2, ..Limits::default() };
        let mut attempts = Attempts::default();
        for _ in 0..10 {
            attempts.record_received(PROGRESS_BYTES as usize);
            assert!(attempts.pause(&Problem::BrokenOff { missing: 1 }, &limits, 0.0).is_some());
        }
        attempts.record_received(10);
        assert_eq!(attempts.pause(&Problem::BrokenOff { missing: 1 }, &limits, 0.0), None);
    }

    #[test]
    fn retry_after_is_read_as_seconds_or_by_the_servers_clock() {
        let date = "Fri, 18 Dec 2026 01:00:00 GMT";
        let later = "Fri, 18 Dec 2026 01:02:00 GMT";
        let wrong_clock = SystemTime::UNIX_EPOCH;
        assert_eq!(retry_after(" 7 ", None, wrong_clock), Some(Duration::from_secs(7)));
        assert_eq!(retry_after(later, Some(date), wrong_clock), Some(Duration::from_secs(120)));
        assert_eq!(retry_after(date, Some(later), wrong_clock), Some(Duration::ZERO));
        let now = httpdate::parse_http_date(date).unwrap();
        assert_eq!(retry_after(later, None, now), Some(Duration::from_secs(120)));
        assert_eq!(retry_after("soon", None, now), None);
    }

    #[test]
    fn only_the_window_of_a_used_up_quota_is_waited_for() {
        for (header, seconds) in [
            (r#""resolvers";r=0;t=55"#, Some(55)),
            (r#""api";r=480;t=240"#, None),
            (r#""api";r=480;t=240, "burst"; t=5; r=0"#, Some(5)),
            (r#""burst";r=0;t=5, "api";r=0;t=240"#, Some(240)),
            ("nonsense", None),
        ] {
            assert_eq!(rate_limit_reset(header), seconds.map(Duration::from_secs), "{header}");
        }
    }
}
