//! Puts a node's `--split` into the log, where it applies to the whole mesh.

use std::time::Duration;

use coel_store::{Split, Update};
use tracing::{debug, info};

use crate::mesh::MeshView;

const RETRY: Duration = Duration::from_millis(200);

/// Sets the mesh's split once this node is a member and knows a leader, retrying while there is no quorum.
pub(crate) async fn set(view: MeshView, split: Split) {
    loop {
        if view.is_member(&view.mesh()) && view.leader().is_some() {
            if view.mesh().settings.split == split {
                return;
            }
            match view.update(Update::Split(split)).await {
                Ok(()) => return info!(%split, "changed how the mesh divides the model"),
                Err(error) => debug!(%error, "cannot record --split yet; retrying"),
            }
        }
        tokio::time::sleep(RETRY).await;
    }
}
