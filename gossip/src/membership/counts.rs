//! Counters of the status updates that a node has sent and suppressed.

/// Counts of this node's status changes, by outcome. Each counts once, however many peers receive it. One that waits
/// for the rate limit is not counted yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UpdateCounts {
    pub sent: u64,
    /// Changes that stayed below the threshold, or that a newer one replaced while they waited.
    pub suppressed: u64,
}
