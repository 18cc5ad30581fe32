//! Limits concurrent admission handshakes.
//!
//! There are [`SLOTS`] slots, at most one per peer. When all are taken, a new peer evicts the oldest, so idle peers
//! cannot lock others out.

use std::collections::VecDeque;

use coel_gossip::PeerId;
use tokio_util::sync::CancellationToken;

/// Bounds the resources that unauthenticated peers can hold.
const SLOTS: usize = 16;

/// Occupied slots, oldest first.
#[derive(Debug, Default)]
pub struct Slots(VecDeque<(PeerId, CancellationToken)>);

impl Slots {
    /// Takes a slot. The returned token is cancelled if the peer is evicted.
    pub fn take(&mut self, peer: PeerId) -> CancellationToken {
        let own = self.0.iter().position(|(other, _)| *other == peer);
        let oldest_if_full = (self.0.len() >= SLOTS).then_some(0);
        if let Some((_, evicted)) = own.or(oldest_if_full).and_then(|index| self.0.remove(index)) {
            evicted.cancel();
        }
        let slot = CancellationToken::new();
        self.0.push_back((peer, slot.clone()));
        slot
    }

    /// Frees the peer's slot, unless it has already been evicted from it.
    pub fn release(&mut self, peer: PeerId, slot: &CancellationToken) {
        if !slot.is_cancelled() {
            self.0.retain(|(other, _)| *other != peer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_peer_evicts_the_oldest() {
        let mut slots = Slots::default();
        let peers: Vec<_> = (0..SLOTS).map(|_| PeerId::random()).collect();
        let taken: Vec<_> = peers.iter().map(|peer| slots.take(*peer)).collect();
        let lost = |taken: &[CancellationToken]| taken.iter().filter(|slot| slot.is_cancelled()).count();
        assert_eq!(lost(&taken), 0);

        slots.take(PeerId::random());
        assert!(taken[0].is_cancelled(), "the first");
        assert_eq!(lost(&taken), 1);

        let again = slots.take(peers[5]);
        assert!(taken[5].is_cancelled(), "a peer has at most one slot");
        slots.release(peers[5], &taken[5]);
        slots.release(peers[9], &taken[9]);
        slots.take(PeerId::random());
        assert_eq!(lost(&taken), 2, "one slot was free");
        assert!(!again.is_cancelled(), "an evicted peer's slot is not freed twice");
    }
}
