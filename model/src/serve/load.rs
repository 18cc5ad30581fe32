//! Which sessions compete for an engine. An open session may be idle, as a standby is.

use std::collections::BTreeMap;

use super::ids::SessionId;

/// A session counts for this many batches after its request. On a pipeline, it is in one batch of as many as there are stages.
const BATCHES_REMEMBERED: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct Load {
    batches: u64,
    last_seen: BTreeMap<SessionId, u64>,
}

impl Load {
    /// A batch begins while the sessions `asking` have requests.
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
