//! Short hashes that identify members and summarize records in gossip messages.
//!
//! They are fast and uniform. They need not be cryptographic, because a malicious member could forge the data itself.

use libp2p::PeerId;

/// The SplitMix64 finalizer.
pub fn mix(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

/// Hashes a sequence of numbers.
pub fn digest(numbers: &[u64]) -> u64 {
    numbers.iter().fold(0x9e37_79b9_7f4a_7c15, |digest, number| mix(digest ^ number).wrapping_add(*number))
}

/// The last four bytes of a peer id (part of the public key), little-endian. One in 9,000 meshes of 1,000 members has a
/// collision.
pub fn tag(peer: &PeerId) -> u32 {
    let hash: &libp2p::multihash::Multihash<64> = peer.as_ref();
    hash.digest().iter().rev().take(4).fold(0, |tag, byte| tag << 8 | u32::from(*byte))
}
