//! Where the leaves' own ids meet: the only place that converts between them.

use coel_gossip::PeerId;
use coel_store::Peer;

pub use coel_placement::ids::*;

/// The store's opaque form of a peer id.
pub fn peer_key(peer: PeerId) -> Peer {
    Peer(peer.to_bytes())
}

/// The network's form of a replicated peer id; `None` if it never was one.
pub fn peer_id(peer: &Peer) -> Option<PeerId> {
    PeerId::from_bytes(&peer.0).ok()
}
