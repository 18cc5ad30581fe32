//! Counts an engine's active sessions. An open session may be idle, for example a failover standby.

use std::collections::BTreeMap;

use super::ids::SessionId;

/// A session stays active for this many batches after its request. In a pipeline of n stages, it is in every nth batch.
const BATCHES_REMEMBERED: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct Load {
    batches: u64,
    last_seen: BTreeMap<SessionId, u64>,
}

impl Load {
    /// Records the start of a batch. `asking` are the sessions with open requests.
    pub(super) fn begin_batch(&mut self, asking: impl Iterator<Item = SessionId>) {
        self.batches += 1;
        self.last_seen.extend(asking.map(|session| (session, self.batches)));
        self.last_seen.retain(|_, seen| self.batches - *seen < BATCHES_REMEMBERED);
    }

    pub(super) fn close(&mut self, session: SessionId) {
        self.last_seen.remove(&session);
    }

    pub(super) fn sessions(&self) -> usize {
        self.last_seen.len()
    }
}
