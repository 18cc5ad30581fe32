//! The handles of a running node that the weight tools use.

use coel_store::BlobId;
use tokio::sync::mpsc;

use crate::deployment::LocalDeployments;
use crate::deployment::hosting::PartStore;
use crate::import::Importer;
use crate::mesh::MeshView;

#[derive(Clone)]
pub(crate) struct ToolHandles {
    pub view: MeshView,
    pub deployments: LocalDeployments,
    /// Has the blob store, and knows whether an import is running.
    pub importer: Importer,
    /// Model parts, derived locally or fetched.
    pub parts: PartStore,
    /// Queues a blob for verification after it was found damaged.
    pub complain: mpsc::Sender<BlobId>,
}
