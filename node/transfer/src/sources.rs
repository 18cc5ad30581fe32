//! Where a blob may be had: from peers, or from the cloud. Pure.

use std::fmt;

use coel_gossip::PeerId;
use coel_store::NodeId;

/// Whom to ask.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Source {
    /// A member.
    Peer(PeerId),
    /// A place in the cloud.
    Cloud(Place),
}

/// A place in the cloud that has blobs of a model, by a number that this process gave it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Place(pub u32);

impl Place {
    /// Where the models that have the blob came from.
    pub const ORIGIN: Self = Self(0);
}

/// A source of one blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlobSource {
    /// Whom to ask.
    pub source: Source,
    /// Its name, for messages.
    pub name: String,
    /// Whether it has the blob.
    pub likelihood: Likelihood,
}

/// How likely a source has a blob; the likeliest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Likelihood {
    /// It serves what the blob is part of, or says that the blob lies on its disk.
    Serves,
    /// It has every blob of the model.
    Complete,
    /// It has exact weights, and makes the slice that is asked for.
    Derives,
    /// It is there; what it has is not known.
    Unknown,
    /// It has everything, at a price.
    Cloud,
}

/// How long a node stays the one that reads something from the cloud for all.
const TURN_MS: u64 = 5 * 60 * 1000;

/// Of the nodes that lack `what`, the one that gets it from the cloud; the others get it from that one. In case it cannot, it is another
/// one's turn after a while.
pub fn reads_cloud(what: &str, lacking: impl IntoIterator<Item = NodeId>, now_ms: u64) -> Option<NodeId> {
    let rank = |node: &NodeId| *blake3::hash(format!("{what}\0{node}\0{}", now_ms / TURN_MS).as_bytes()).as_bytes();
    lacking.into_iter().min_by_key(rank)
}

/// How much hangs on a blob; the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// Nobody serves what it is part of, or this node cannot serve at all without it.
    Unserved,
    /// This node was assigned it.
    Placed,
    /// What it is part of is served here already, at another precision.
    Finer,
}

impl Priority {
    /// Whether a fetch fails, to be tried again, rather than go to the cloud when a peer of this likelihood does not respond. An
    /// upgrade can wait until that peer responds or is known to be down.
    pub fn waits_for(self, peer: Likelihood) -> bool {
        self == Self::Finer && peer <= Likelihood::Derives
    }
}

/// What was wrong with one source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SourceFault {
    /// It does not have it.
    NotHeld,
    /// It should have it, but cannot read it.
    Unreadable(String),
    /// What it sent does not match the manifest.
    Corrupt(String),
    /// It did not answer, or broke off.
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
    fn one_node_reads_the_cloud_for_all_and_it_is_not_the_same_for_everything_or_for_ever() {
        let nodes = || (1..=4).map(NodeId);
        let reader = |what: &str, now_ms| reads_cloud(what, nodes(), now_ms).unwrap();
        assert_eq!(reader("3.7", 1), reads_cloud("3.7", nodes().rev(), 2).unwrap(), "every node comes to the same");
        let experts: BTreeSet<_> = (0..64).map(|index| reader(&format!("0.{index}"), 0)).collect();
        let turns: BTreeSet<_> = (0..64).map(|turn| reader("3.7", turn * TURN_MS)).collect();
        assert_eq!((experts.len(), turns.len()), (4, 4));
        assert_eq!(reads_cloud("3.7", [], 0), None);
    }

    #[test]
    fn nodes_whose_clocks_differ_read_everything_in_the_end() {
        let reads = |node: u64, what: &str, now_ms| reads_cloud(what, [1, 2].map(NodeId), now_ms) == Some(NodeId(node));
        for expert in (0..64).map(|index| format!("0.{index}")) {
            let mut turns = (0..12).map(|turn| turn * TURN_MS);
            assert!(turns.any(|now_ms| reads(1, &expert, now_ms) || reads(2, &expert, now_ms + 100 * TURN_MS)));
        }
    }
}
