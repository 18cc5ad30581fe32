//! Items that are public only for coel's other crates. They are unsupported, and may change in any release.

pub use crate::state::mesh::{MeshSettings, MeshState, ModelRecord, PrecisionSettings};

use crate::log::Log;
use std::sync::Arc;
use tokio::sync::watch;

/// The whole replicated state, whichever model `log` is limited to. It is published after the views of the same entry.
pub fn mesh_state(log: &Log) -> watch::Receiver<Arc<MeshState>> {
    log.published().state.clone()
}
