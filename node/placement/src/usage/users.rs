//! Decides whether a node has users, from the tokens of the requests that enter at it. Pure: time is an argument.
//!
//! The hysteresis runs on the node, so that every planner agrees and a change of leader moves nothing.

use std::time::Instant;

use super::written::Written;

/// A node that reports this many tokens has users.
pub(crate) const USERS_TOKENS: f64 = 1000.0;
/// It keeps them until its count has decayed to this, which takes at least 90 minutes.
const USERS_KEPT_TOKENS: f64 = USERS_TOKENS / 8.0;

/// The tokens that a node's own clients have received lately, wherever they were computed.
#[derive(Debug, Clone, Copy, Default)]
pub struct EntryTokens {
    written: Written,
    had_users: bool,
}

impl EntryTokens {
    /// Records a token.
    pub fn note(&mut self, now: Instant) {
        let has_users = self.tokens(now) >= USERS_TOKENS;
        self.written.note(now);
        self.had_users = has_users || self.written.tokens(now) >= USERS_TOKENS;
    }

    /// The decayed count, which stays at the threshold for as long as the node keeps its users.
    pub fn tokens(&self, now: Instant) -> f64 {
        let tokens = self.written.tokens(now);
        if self.had_users && tokens >= USERS_KEPT_TOKENS { tokens.max(USERS_TOKENS) } else { tokens }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn users_outlast_a_break_but_not_a_night() {
        let mut entry = EntryTokens::default();
        let start = Instant::now();
        let at = |minutes: u64| start + Duration::from_secs(60 * minutes);
        (0..999).for_each(|_| entry.note(start));
        assert!(entry.tokens(start) < USERS_TOKENS);
        entry.note(start);
        entry.note(at(60));
        assert_eq!(entry.tokens(at(85)), USERS_TOKENS);
        assert!(entry.tokens(at(95)) < USERS_TOKENS);
        (0..500).for_each(|_| entry.note(at(600)));
        assert!(entry.tokens(at(600)) < USERS_TOKENS);
    }
}
