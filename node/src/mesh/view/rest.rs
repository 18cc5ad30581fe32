//! Bounds the time that each watcher of the view takes in a large mesh. Pure.
//!
//! Changes come in proportion to the members, and a reaction to one reads all members. A node that is short of CPU would
//! fall behind with its heartbeats, which causes further changes. A watcher therefore rests after each reaction, in
//! proportion to its duration.

use std::time::{Duration, Instant};

/// The time of rest for each unit of work.
const REST_FACTOR: u32 = 30;
/// Watchers of a mesh up to this size never rest. Each further member allows this much more.
const MEMBERS_WITHOUT_REST: usize = 16;
const REST_PER_MEMBER: Duration = Duration::from_millis(100);
const REST_MAX: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Default)]
pub(super) enum WatcherRest {
    #[default]
    None,
    ReactingSince(Instant),
    Until(Instant),
}

impl WatcherRest {
    /// Ends a reaction. Returns the time before which no further one should begin.
    pub fn end(&mut self, now: Instant, members: usize) -> Option<Instant> {
        if let Self::ReactingSince(since) = *self {
            let longest = (REST_PER_MEMBER * members.saturating_sub(MEMBERS_WITHOUT_REST) as u32).min(REST_MAX);
            *self = Self::Until(now + (now - since).saturating_mul(REST_FACTOR).min(longest));
        }
        match *self {
            Self::Until(until) if now < until => Some(until),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_slow_reactions_in_a_large_mesh_cause_a_long_rest() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let until = |took_ms, members| WatcherRest::ReactingSince(start).end(at(took_ms), members);
        assert_eq!([until(500, 16), until(1, 40), until(500, 20)], [None, Some(at(31)), Some(at(900))]);

        let mut rest = WatcherRest::ReactingSince(start);
        assert_eq!([10, 200, 400].map(|ms| rest.end(at(ms), 40)), [Some(at(310)), Some(at(310)), None]);
    }
}
