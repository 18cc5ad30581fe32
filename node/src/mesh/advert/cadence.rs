//! Decides which adverts are worth their cost, given that each one reaches every member. No I/O.

use coel_gossip::membership::overlay::FULL_MAX;

/// A node's place in its mesh.
#[derive(Debug, Clone, Copy)]
pub struct Cadence {
    pub is_voter: bool,
    /// The number of members, this node included.
    pub members: usize,
}

impl Cadence {
    /// Whether every log entry causes an advert.
    ///
    /// Peers use the log's progress to detect a disk that was restored from a backup, which is dangerous only on a
    /// voter. The others in a large mesh delay their progress until their next offer.
    pub fn follows_log(self) -> bool {
        self.is_voter || self.members <= FULL_MAX
    }

    /// Whether an advert skips gossip's rate limit for large meshes. `is_awaited` means that a member waits for it. A
    /// voter's always do, because peers detect its rollback by comparing with the progress that it last advertised.
    pub fn is_urgent(self, is_awaited: bool) -> bool {
        self.is_voter || is_awaited
    }
}
