//! Orders the processes that share a node's identity, and proves that two of them are alive.
//!
//! Copying or restoring a data folder while the original runs gives two live processes one identity. [`Process`] orders
//! the processes, [`Incarnation`] orders their records, and [`Sighting`] is the proof.
//!
//! Every start draws a nonce, so no two processes are equal whatever their clocks say. Only a holder of the node's key
//! can sign a sighting. A sighting contains the other process's nonce, which proves that the signer was alive after
//! that process started. The `state` module distributes sightings and acts on them.

use libp2p::identity::PublicKey;

use super::hash::digest;
use crate::identity::Identity;

pub(crate) const SIGNATURE_BYTES: usize = 64;

/// One run of a node, ordered by start time and then by nonce.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Process {
    /// Start time in Unix milliseconds, by its own clock.
    pub started_ms: u64,
    /// Random, drawn at start.
    pub nonce: u64,
}

/// Orders the records of one node: the greater one is newer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Incarnation {
    /// The process's start time, or one more than the rank of a record that it had to supersede.
    pub rank: u64,
    /// The process that wrote the record.
    pub process: Process,
}

impl Incarnation {
    pub fn first(process: Process) -> Incarnation {
        Incarnation { rank: process.started_ms, process }
    }

    /// A hash of the incarnation.
    pub(crate) fn mark(self) -> u64 {
        digest(&[self.rank, self.process.started_ms, self.process.nonce])
    }

    /// The lowest-ranked incarnation of `process` that outranks this one. `None` if the rank would overflow.
    pub(crate) fn outranked_by(self, process: Process) -> Option<Incarnation> {
        Some(Incarnation { rank: self.rank.checked_add(1)?, process })
    }
}

/// A process's signed statement that it has seen another process with the same identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sighting {
    pub of: Process,
    pub signature: [u8; SIGNATURE_BYTES],
}

impl Sighting {
    /// Signs that process `by` has seen process `of`.
    pub(crate) fn sign(identity: &Identity, by: Process, of: Process) -> Sighting {
        let signature = identity.keypair().sign(&signed(by, of)).expect("ed25519 signs anything");
        Sighting { of, signature: signature.try_into().expect("an ed25519 signature has 64 bytes") }
    }

    /// Verifies that process `by` of the node with this key signed the sighting.
    pub(crate) fn is_of(&self, key: &PublicKey, by: Process) -> bool {
        key.verify(&signed(by, self.of), &self.signature)
    }
}

/// The signed bytes. The prefix separates them from transport signatures, which use the same key.
fn signed(by: Process, of: Process) -> Vec<u8> {
    let numbers = [by.started_ms, by.nonce, of.started_ms, of.nonce];
    let mut bytes = b"coel: this process has heard of that one\0".to_vec();
    bytes.extend(numbers.iter().flat_map(|number| number.to_le_bytes()));
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sighting_is_bound_to_key_and_both_processes() {
        let (identity, other) = (Identity::generate(), Identity::generate());
        let [a, b] = [5, 6].map(|started_ms| Process { started_ms, nonce: 9 });
        let sighting = Sighting::sign(&identity, a, b);
        let key = identity.keypair().public();
        assert!(sighting.is_of(&key, a));
        assert!(!sighting.is_of(&key, b) && !sighting.is_of(&other.keypair().public(), a));
        assert!(!Sighting { of: a, ..sighting }.is_of(&key, a));
    }

    #[test]
    fn outranking_overrides_start_time() {
        let [early, late] = [5, 60].map(|started_ms| Process { started_ms, nonce: 1 });
        let remembered = Incarnation::first(late);
        let jumped = remembered.outranked_by(early).expect("not the end of the range");
        assert!(jumped > remembered && early < late && Incarnation::first(early) < remembered);
        assert_eq!(Incarnation { rank: u64::MAX, process: late }.outranked_by(early), None);
    }
}
