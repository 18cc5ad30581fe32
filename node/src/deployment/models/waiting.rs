//! Decides when a request that waits for its model gives up. Pure.
//!
//! A load has no deadline, since it may include a download of any size. Only the time without progress counts.

use std::fmt;
use std::time::{Duration, Instant};

use coel_api::service::submitted::RequestError;
use coel_api::service::{LOAD_SILENCE, Readiness, ServiceError};

/// The timeout without progress while there is a known problem. It must exceed the 30 s for which an absent host may
/// keep its share of the memory.
const TROUBLED_MAX: Duration = Duration::from_secs(60);
/// A request is refused only once the reason has persisted for this long, because this node learns with a delay that a
/// pin or a training run has ended, or that a voter is back. The period ends well before a response stream begins, so
/// the refusal can still set the HTTP status.
const REFUSAL_GRACE: Duration = Duration::from_secs(LOAD_SILENCE.as_secs() / 2);
/// The timeout without progress while there is no known problem.
const STALLED_MAX: Duration = Duration::from_secs(600);

/// What a request waits for.
#[derive(Debug, Clone)]
pub(super) enum Cause {
    /// This node's own state.
    Own(Readiness),
    /// The state of the leader or of a peer.
    Elsewhere(String),
}

impl Default for Cause {
    fn default() -> Self {
        Self::Elsewhere("the leader has not loaded it".into())
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Own(readiness) => readiness.fmt(f),
            Self::Elsewhere(why) => f.write_str(why),
        }
    }
}

impl From<Cause> for RequestError {
    fn from(cause: Cause) -> Self {
        match cause {
            Cause::Own(readiness) => Self::NotReady(readiness),
            Cause::Elsewhere(why) => ServiceError::NotReady(why).into(),
        }
    }
}

/// The state of a load, as seen by a waiting request.
#[derive(Debug, Clone, Default)]
pub(super) struct Observed {
    pub status: Cause,
    /// Changes whenever the load advances.
    pub progress: u64,
    /// The load waits for running requests, which may take arbitrarily long.
    pub is_behind_requests: bool,
    /// The load has a problem, or a member is down.
    pub is_troubled: bool,
    /// Why the load cannot advance: there is no quorum, or all of its remaining work keeps failing.
    pub blocked: Option<Cause>,
    /// Why the live members cannot hold or obtain the model.
    pub unloadable: Option<String>,
    /// The model is not loaded and no member is down, so a retry would fail with the same `unloadable` reason.
    pub is_refusal_final: bool,
}

/// The timers of one waiting request.
#[derive(Debug, Default)]
pub(super) struct WaitTimers {
    /// The last progress, and when it was first seen.
    progress: Option<(u64, Instant)>,
    troubled_since: Option<Instant>,
    refused_since: Option<Instant>,
}

impl WaitTimers {
    /// Returns an error once the request should stop waiting.
    pub fn check(&mut self, observed: Observed, now: Instant) -> Result<(), RequestError> {
        let Observed { status, progress, is_behind_requests, is_troubled, blocked, unloadable, is_refusal_final } =
            observed;
        let refusal = match (unloadable, blocked) {
            (Some(message), _) if is_refusal_final => {
                Some(ServiceError::Invalid { param: Some("model"), message }.into())
            }
            (Some(why), Some(more)) => Some(ServiceError::NotReady(format!("{why}. Also: {more}")).into()),
            (Some(why), None) => Some(ServiceError::NotReady(why).into()),
            (None, Some(cause)) => Some(RequestError::from(cause)),
            (None, None) => None,
        };
        self.refused_since = refusal.is_some().then(|| self.refused_since.unwrap_or(now));
        if let Some((refusal, since)) = refusal.zip(self.refused_since) {
            return if now - since >= REFUSAL_GRACE { Err(refusal) } else { Ok(()) };
        }
        let advanced_at = match self.progress {
            Some((before, at)) if before == progress && !is_behind_requests => at,
            _ => now,
        };
        self.progress = Some((progress, advanced_at));
        self.troubled_since = is_troubled.then(|| self.troubled_since.unwrap_or(now));
        let is_over = match self.troubled_since {
            Some(since) => now - since.max(advanced_at) >= TROUBLED_MAX,
            None => now - advanced_at >= STALLED_MAX,
        };
        if is_over { Err(status.into()) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    /// The second at which the request fails, within an hour.
    fn fails_at(observe: impl Fn(u64) -> Observed) -> Option<(u64, ServiceError)> {
        let (mut timers, start) = (WaitTimers::default(), Instant::now());
        (0..3600).find_map(|s| Some((s, timers.check(observe(s), start + Duration::from_secs(s)).err()?.into())))
    }

    fn seen() -> Observed {
        Observed { status: Cause::Elsewhere("loading".into()), ..Observed::default() }
    }

    #[test]
    fn only_time_without_progress_counts_towards_the_timeout() {
        let loading = || ServiceError::NotReady("loading".into());
        assert_eq!(fails_at(|s| Observed { progress: s / 20, is_troubled: true, ..seen() }), None);
        assert_eq!(fails_at(|_| Observed { is_behind_requests: true, ..seen() }), None);
        assert_eq!(fails_at(|s| Observed { progress: s.min(5), ..seen() }), Some((605, loading())));
        assert_eq!(fails_at(|s| Observed { is_troubled: s >= 100, ..seen() }), Some((160, loading())));
        assert_eq!(fails_at(|s| Observed { is_troubled: s % 30 > 0, ..seen() }), Some((600, loading())));
    }

    #[test]
    fn a_request_outlasts_the_leaders_wait_for_an_absent_host() {
        assert_eq!(fails_at(|s| Observed { progress: s.saturating_sub(35), is_troubled: true, ..seen() }), None);
    }

    #[test]
    fn a_model_that_does_not_fit_is_refused_without_waiting_for_a_member() {
        let too_large = |is_refusal_final| {
            fails_at(|s| Observed { unloadable: Some("too large".into()), is_refusal_final, progress: s, ..seen() })
        };
        let message = String::from("too large");
        assert_eq!(too_large(false), Some((2, ServiceError::NotReady(message.clone()))));
        assert_eq!(too_large(true), Some((2, ServiceError::Invalid { param: Some("model"), message })));
        let no_quorum =
            fails_at(|s| Observed { blocked: (s > 3).then(|| Cause::Elsewhere("no quorum".into())), ..seen() });
        assert_matches!(no_quorum, Some((6, ServiceError::NotReady(why))) if why.ends_with("no quorum"));
    }

    #[test]
    fn briefly_stale_pin_or_quorum_state_fails_no_request() {
        let at_times = |s: u64| (s % 10 < 2).then(|| "outdated".to_owned());
        assert_eq!(fails_at(|s| Observed { unloadable: at_times(s), progress: s, ..seen() }), None);
        assert_eq!(fails_at(|s| Observed { blocked: at_times(s).map(Cause::Elsewhere), progress: s, ..seen() }), None);
    }
}
