//! How many changes of its load this node has gossiped since it started.

use serde::{Deserialize, Serialize};

use crate::mesh::MeshView;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipStatus {
    pub updates_sent: u64,
    /// Changes that were too small or too brief to send.
    pub updates_suppressed: u64,
}

impl GossipStatus {
    pub(crate) fn of(view: &MeshView) -> Self {
        let counts = view.gossip().update_counts();
        Self { updates_sent: counts.sent, updates_suppressed: counts.suppressed }
    }
}
