//! The released [`Recovery`], which shows a stopped node's log as a state and its extensions.

use crate::log::folder::recover;
use crate::{Extensions, LogEnd, LogError, MeshId, NodeId, Peer, Replicated, State};
use std::path::Path;

/// A member's log, opened for recovery. The node must not be running.
pub struct Recovery {
    log: recover::Recovery,
    view: Replicated,
}

impl Recovery {
    /// Reads the log in the data folder `dir`. Changes nothing.
    ///
    /// # Errors
    /// [`LogError`] if the folder belongs to no mesh, is in use, is unreadable, or has an empty log.
    pub async fn open(dir: &Path) -> Result<Self, LogError> {
        let log = recover::Recovery::open(dir).await?;
        Ok(Self { view: Replicated::of(log.state()), log })
    }

    /// This node's id.
    pub fn node(&self) -> NodeId {
        self.log.node()
    }

    /// The position of the log's last entry.
    pub fn last(&self) -> LogEnd {
        self.log.last()
    }

    /// The state of the former mesh, according to this log.
    pub fn state(&self) -> &State {
        &self.view.state
    }

    /// The extensions that go with [`Self::state`].
    pub fn extensions(&self) -> &Extensions {
        &self.view.extensions
    }

    /// Backs up the log, makes this node the sole voter of a new mesh, and returns that mesh's id. `peer` is the
    /// folder's current identity.
    ///
    /// # Errors
    /// [`LogError`]. The folder then holds either the complete former mesh or the complete new one.
    pub async fn commit(self, peer: Peer) -> Result<MeshId, LogError> {
        self.log.commit(peer).await
    }
}
