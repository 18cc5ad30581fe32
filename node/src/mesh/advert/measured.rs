//! The decode speed of the requests that arrive at this node, measured on the present layout. No I/O.

use std::collections::VecDeque;
use std::num::NonZeroU64;
use std::time::Duration;

use coel_store::Epoch;
use serde::{Deserialize, Serialize};

/// The number of latest replies that count.
const REPLIES_MAX: usize = 8;

/// The time that a reply took for some of its tokens, not counting the first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Decoded {
    pub tokens: u32,
    pub time: Duration,
}

/// A node's decode speed, in the gossip format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DecodeAdvert {
    /// The layout that it was measured on.
    pub epoch: Epoch,
    pub token_us: NonZeroU64,
}

/// The latest replies on one layout.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct RecentReplies {
    epoch: Epoch,
    replies: VecDeque<Decoded>,
}

impl RecentReplies {
    pub fn note(&mut self, epoch: Epoch, reply: Decoded) {
        if reply.tokens == 0 {
            return;
        }
        if epoch != self.epoch {
            *self = Self { epoch, replies: VecDeque::new() };
        }
        self.replies.push_front(reply);
        self.replies.truncate(REPLIES_MAX);
    }

    /// The median over the replies' tokens, so that neither a short reply nor one that had to wait decides.
    pub fn advertised(&self) -> Option<DecodeAdvert> {
        let mut each = Vec::from_iter(self.replies.iter().map(|reply| (reply.time / reply.tokens, reply.tokens)));
        each.sort_unstable();
        let total: u64 = each.iter().map(|(_, tokens)| u64::from(*tokens)).sum();
        let mut seen = 0;
        for (token_time, tokens) in each {
            seen += u64::from(tokens);
            if 2 * seen >= total {
                let token_us = NonZeroU64::new(token_time.as_micros() as u64).unwrap_or(NonZeroU64::MIN);
                return Some(DecodeAdvert { epoch: self.epoch, token_us });
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The advertised milliseconds per token after replies of `(epoch, tokens, milliseconds per token)`.
    fn after(replies: &[(u64, u32, u32)]) -> Option<(u64, u64)> {
        let mut recent = RecentReplies::default();
        for &(epoch, tokens, token_ms) in replies {
            recent.note(Epoch(epoch), Decoded { tokens, time: Duration::from_millis(1) * tokens * token_ms });
        }
        recent.advertised().map(|advert| (advert.epoch.0, advert.token_us.get() / 1000))
    }

    #[test]
    fn the_speed_is_the_median_over_the_recent_tokens_of_one_layout() {
        assert_eq!([after(&[]), after(&[(1, 0, 5)])], [None; 2]);
        assert_eq!(after(&[(1, 100, 20), (1, 2, 1), (1, 30, 900)]), Some((1, 20)));
        assert_eq!(after(&[(1, 100, 20), (2, 3, 50)]), Some((2, 50)));
        let mut replies = vec![(1, 10_000, 20)];
        replies.extend([(1, 10, 40); REPLIES_MAX]);
        assert_eq!(after(&replies), Some((1, 40)));
    }
}
