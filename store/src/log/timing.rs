//! The log's timeouts and retention limits. The defaults suit machines under heavy load, whereas openraft's assume idle
//! servers.

use super::error::LogError;
use super::rollback::history::History;
use openraft::SnapshotPolicy;
use std::sync::Arc;
use std::time::Duration;

/// openraft's leader lease, in milliseconds. A leader refuses writes unless a quorum has acknowledged a message that is
/// younger, so it must exceed any round trip. Votes are subject to [`Timing::lease_ms`] instead.
const WRITE_LEASE_MS: u64 = 3_600_000;

/// The log's timeouts and retention limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Period of the leader's heartbeats, in milliseconds.
    pub heartbeat_ms: u64,
    /// Minimum election timeout. Must exceed `heartbeat_ms`.
    pub election_min_ms: u64,
    /// Maximum election timeout. Must exceed `election_min_ms`.
    pub election_max_ms: u64,
    /// Timeout for one snapshot chunk, in addition to its transfer time.
    pub snapshot_chunk_ms: u64,
    /// A snapshot is taken, and the log before it dropped, after this many entries.
    pub snapshot_after: u64,
    /// Entries kept before a snapshot, for members that lag slightly.
    pub entries_kept: u64,
    /// Number of entry digests kept for comparing logs, at most 4,096. A member that is further behind is compared with
    /// the digests recorded at its last known position.
    pub digests_kept: usize,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat_ms: 250,
            election_min_ms: 1500,
            election_max_ms: 3000,
            snapshot_chunk_ms: 10_000,
            snapshot_after: 500,
            entries_kept: 100,
            digests_kept: History::MAX,
        }
    }
}

/// The time allowed for sending `bytes`, at 16 KiB/s: an eighth of a 1 Mbit/s link, which other members and weights
/// share.
pub(super) fn transfer_time(bytes: usize) -> Duration {
    Duration::from_millis(bytes as u64 * 1000 / (16 << 10))
}

impl Timing {
    pub(crate) fn heartbeat(&self) -> Duration {
        Duration::from_millis(self.heartbeat_ms)
    }

    pub(crate) fn election_max(&self) -> Duration {
        Duration::from_millis(self.election_max_ms)
    }

    /// The leader lease: after hearing a leader, a node grants no other vote for this long. It is the minimum failover
    /// time.
    pub(crate) fn lease_ms(&self) -> u64 {
        (2 * self.heartbeat_ms).max(self.election_min_ms / 3)
    }

    /// Validates the settings and builds openraft's configuration.
    pub(crate) fn config(&self) -> Result<Arc<openraft::Config>, LogError> {
        let Self { heartbeat_ms, election_min_ms, election_max_ms, .. } = *self;
        if !(heartbeat_ms < election_min_ms && election_min_ms < election_max_ms) {
            return Err(LogError::Timing(format!(
                "a heartbeat every {heartbeat_ms} ms, elections after {election_min_ms} to {election_max_ms} ms of silence"
            )));
        }
        let config = openraft::Config {
            cluster_name: "coel".into(),
            heartbeat_interval: self.heartbeat_ms,
            // `raft::heartbeats` triggers the heartbeats, and `voting::elections` the elections, also after a restart.
            enable_tick: false,
            enable_elect: false,
            enable_leader_restore: Some(false),
            election_timeout_min: WRITE_LEASE_MS - 1,
            election_timeout_max: WRITE_LEASE_MS,
            // A member that has lost its log, or whose disk was put back, is sent what it lacks.
            allow_log_reversion: Some(true),
            // In a burst of writes, each append is replicated before the next one waits for the disk.
            broadcast_submitted_on_append: Some(true),
            max_payload_entries: 64,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_after),
            max_in_snapshot_log_to_keep: self.entries_kept,
            ..openraft::Config::default()
        };
        config.validate().map(Arc::new).map_err(|error| LogError::Timing(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inconsistent_timeouts_are_reported() {
        assert!(Timing::default().config().is_ok());
        let timing = Timing { heartbeat_ms: 2000, ..Timing::default() };
        let message = timing.config().unwrap_err().to_string();
        assert!(message.contains("2000") && message.contains("1500"), "{message}");
    }
}
