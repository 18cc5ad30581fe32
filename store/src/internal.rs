//! Items that are public only for coel's other crates. They are unsupported, and may change in any release.

pub use crate::compat::convert::{gather, state_hash, views};
pub use crate::log::admission::stranded_by_leaving;
pub use crate::log::folder::recover::Recovery;
pub use crate::size::Rounded;
pub use crate::state::mesh::{MeshSettings, MeshState, ModelRecord, PrecisionSettings, REPLICAS_MAX};

use crate::log::Log;
use std::sync::Arc;
use tokio::sync::watch;

/// The replicated state, or the part of the model that `log` is limited to. Parts are published before the whole.
pub fn mesh_state(log: &Log) -> watch::Receiver<Arc<MeshState>> {
    log.published().part(log.model())
}
