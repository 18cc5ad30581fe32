//! Converts between gossip's peer ids and the store's. No other module does.

use coel_gossip::PeerId;
use coel_store::Peer;

/// Converts a peer id to the store's opaque form.
pub fn peer_key(peer: PeerId) -> Peer {
    Peer(peer.to_bytes())
}

/// Parses a peer id from the log; `None` if it is invalid.
pub fn peer_id(peer: &Peer) -> Option<PeerId> {
    PeerId::from_bytes(&peer.0).ok()
}
