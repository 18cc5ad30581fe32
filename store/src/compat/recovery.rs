//! The released [`Recovery`], which shows a stopped node's log as a state and its extensions.

use crate::log::folder::recover;
use crate::{Extensions, LogEnd, LogError, MeshId, NodeId, Peer, Replicated, State};
use std::path::Path;

/// A member's log, opened to begin a new mesh from it. The node must not run.
pub struct Recovery {
    log: recover::Recovery,
    view: Replicated,
}

impl Recovery {
    /// Reads the log in the data folder `dir`. Changes nothing.
    ///
    /// # Errors
    /// [`LogError`]: where the folder belongs to no mesh, is in use, cannot be read, or has nothing to go on from.
    pub async fn open(dir: &Path) -> Result<Self, LogError> {
        let log = recover::Recovery::open(dir).await?;
        Ok(Self { view: Replicated::of(log.state()), log })
    }

    /// This node's id.
    pub fn node(&self) -> NodeId {
        self.log.node()
    }

    /// Where this node's log ends.
    pub fn last(&self) -> LogEnd {
        self.log.last()
    }

    /// What this node knows of the mesh that is to be recovered.
    pub fn state(&self) -> &State {
        &self.view.state
    }

    /// The extensions that go with [`Self::state`].
    pub fn extensions(&self) -> &Extensions {
        &self.view.extensions
    }

    /// Keeps a copy of the former log beside it, and makes the folder that of the only voter of a new mesh, whose id it returns. `peer` is
    /// the identity that the folder has now.
    ///
    /// # Errors
    /// [`LogError`]; the folder holds the former mesh or the new one then, whole.
    pub async fn commit(self, peer: Peer) -> Result<MeshId, LogError> {
        self.log.commit(peer).await
    }
}
