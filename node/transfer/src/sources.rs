//! Blob sources, download priorities and source failures.

use std::fmt;

use coel_gossip::PeerId;
use coel_store::NodeId;

/// A peer or cloud location that a blob can be fetched from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Source {
    /// A member.
    Peer(PeerId),
    /// A cloud location.
    Cloud(Place),
}

/// A process-local id of a cloud location that has a model's blobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Place(pub u32);

impl Place {
    /// The location that the blob's model was imported from.
    pub const ORIGIN: Self = Self(0);
}

/// A source of one blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlobSource {
    /// The peer or cloud location.
    pub source: Source,
    /// Its name, for messages.
    pub name: String,
    /// The evidence that it has the blob.
    pub likelihood: Likelihood,
}

/// The likelihood that a source has a blob, highest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Likelihood {
    /// It serves the blob's part, or advertises the blob.
    Serves,
    /// It has every blob of the model.
    Complete,
    /// It has the exact weights and can derive the slice.
    Derives,
    /// It is reachable, but its holdings are unknown.
    Unknown,
    /// It has every blob, but downloads may cost money.
    Cloud,
}

/// Period after which the designated cloud reader rotates.
const TURN_MS: u64 = 5 * 60 * 1000;

/// Picks, by rendezvous hashing, the one node among `lacking` that downloads `what` from the cloud. The others fetch it
/// from that node. The choice rotates in case that node fails.
pub fn reads_cloud(what: &str, lacking: impl IntoIterator<Item = NodeId>, now_ms: u64) -> Option<NodeId> {
    let rank = |node: &NodeId| *blake3::hash(format!("{what}\0{node}\0{}", now_ms / TURN_MS).as_bytes()).as_bytes();
    lacking.into_iter().min_by_key(rank)
}

/// Download priority, most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// No node serves the blob's part, or this node cannot serve anything without it.
    Unserved,
    /// The placement assigns it to this node.
    Placed,
    /// A precision upgrade of a part that this node already serves.
    Finer,
}

impl Priority {
    /// Whether a fetch fails and is retried later, instead of falling back to the cloud, when a peer of this likelihood
    /// does not respond. An upgrade can wait until that peer responds or is known to be down.
    pub fn waits_for(self, peer: Likelihood) -> bool {
        self == Self::Finer && peer <= Likelihood::Derives
    }
}

/// The reason why a source did not deliver a blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SourceFault {
    /// It does not have the blob.
    NotHeld,
    /// It should have it, but cannot read it.
    Unreadable(String),
    /// Its data does not match the manifest.
    Corrupt(String),
    /// It timed out or the connection failed.
    Unreachable(String),
}

impl fmt::Display for SourceFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotHeld => f.write_str("does not hold it"),
            Self::Unreadable(why) => write!(f, "cannot read its copy ({why})"),
            Self::Corrupt(what) => write!(f, "sent wrong bytes ({what})"),
            Self::Unreachable(why) => write!(f, "did not deliver ({why})"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_cloud_reader_is_agreed_and_varies_by_blob_and_time() {
        let nodes = || (1..=4).map(NodeId);
        let reader = |what: &str, now_ms| reads_cloud(what, nodes(), now_ms).unwrap();
        assert_eq!(reader("3.7", 1), reads_cloud("3.7", nodes().rev(), 2).unwrap(), "all nodes pick the same reader");
        let experts: BTreeSet<_> = (0..64).map(|index| reader(&format!("0.{index}"), 0)).collect();
        let turns: BTreeSet<_> = (0..64).map(|turn| reader("3.7", turn * TURN_MS)).collect();
        assert_eq!((experts.len(), turns.len()), (4, 4));
        assert_eq!(reads_cloud("3.7", [], 0), None);
    }

    #[test]
    fn every_blob_gets_a_cloud_reader_despite_clock_skew() {
        let reads = |node: u64, what: &str, now_ms| reads_cloud(what, [1, 2].map(NodeId), now_ms) == Some(NodeId(node));
        for expert in (0..64).map(|index| format!("0.{index}")) {
            let mut turns = (0..12).map(|turn| turn * TURN_MS);
            assert!(turns.any(|now_ms| reads(1, &expert, now_ms) || reads(2, &expert, now_ms + 100 * TURN_MS)));
        }
    }
}
