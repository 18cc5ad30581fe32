//! Limits concurrent admission handshakes.
//!
//! There are [`PLACES`] slots, at most one per peer. When all are taken, a new peer evicts the oldest, so idle peers
//! cannot lock others out.

use std::collections::VecDeque;

use coel_gossip::PeerId;
use tokio_util::sync::CancellationToken;

/// Bounds the resources that unauthenticated peers can hold.
const PLACES: usize = 16;

/// Occupied slots, oldest first.
#[derive(Debug, Default)]
pub struct Places(VecDeque<(PeerId, CancellationToken)>);

impl Places {
    /// Takes a slot. The returned token is cancelled if the peer is evicted.
    pub fn take(&mut self, stranger: PeerId) -> CancellationToken {
        let own = self.0.iter().position(|(other, _)| *other == stranger);
        let longest = (self.0.len() >= PLACES).then_some(0);
        if let Some((_, lost)) = own.or(longest).and_then(|index| self.0.remove(index)) {
            lost.cancel();
        }
        let place = CancellationToken::new();
        self.0.push_back((stranger, place.clone()));
        place
    }

    /// Frees the peer's slot, unless it has already been evicted from it.
    pub fn give_back(&mut self, stranger: PeerId, place: &CancellationToken) {
        if !place.is_cancelled() {
            self.0.retain(|(other, _)| *other != stranger);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_comes_last_has_a_place_and_who_came_first_loses_its_own() {
        let mut places = Places::default();
        let strangers: Vec<_> = (0..PLACES).map(|_| PeerId::random()).collect();
        let taken: Vec<_> = strangers.iter().map(|stranger| places.take(*stranger)).collect();
        let lost = |taken: &[CancellationToken]| taken.iter().filter(|place| place.is_cancelled()).count();
        assert_eq!(lost(&taken), 0);

        places.take(PeerId::random());
        assert!(taken[0].is_cancelled(), "the first");
        assert_eq!(lost(&taken), 1);

        let again = places.take(strangers[5]);
        assert!(taken[5].is_cancelled(), "a stranger has one place");
        places.give_back(strangers[5], &taken[5]);
        places.give_back(strangers[9], &taken[9]);
        places.take(PeerId::random());
        assert_eq!(lost(&taken), 2, "one place was free");
        assert!(!again.is_cancelled(), "what was lost is not given back twice");
    }
}
