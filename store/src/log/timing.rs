//! The log's timeouts and retention limits. The defaults suit machines under heavy load, whereas openraft's assume idle
//! servers.

use super::error::LogError;
use super::rollback::history::History;
use openraft::SnapshotPolicy;
use std::sync::Arc;
use std::time::Duration;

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
            // Elections are triggered by `voting::election` instead. openraft's minimum timeout is then unused, and its
            // maximum timeout acts as the leader lease.
            enable_elect: false,
            election_timeout_min: self.lease_ms() - 1,
            election_timeout_max: self.lease_ms(),
            install_snapshot_timeout: self.snapshot_chunk_ms,
            max_payload_entries: 64,
            // A member further behind gets the snapshot. The threshold must exceed the entries kept, or a snapshot
            // would not help.
            replication_lag_threshold: self.snapshot_after + self.entries_kept,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_after),
            snapshot_max_chunk_size: 1 << 20,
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
