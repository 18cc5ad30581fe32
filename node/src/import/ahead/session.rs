//! The time for which an import's weights stay preloaded on a node.

use std::collections::BTreeSet;
use std::time::Duration;

use coel_base::system::run_blocking;
use coel_os::process::trim_heap;
use coel_store::{ModelId, Preload, PreloadGuard};
use tokio::runtime::Handle;

use crate::import::Importer;
use crate::mesh::MeshView;

/// The time in which a new model must begin to load. Hosting then keeps its preloaded weights until it is ready.
const LOAD_WITHIN: Duration = Duration::from_secs(15);

/// Enables preloading during an import. Dropping it frees the weights, unless a model was registered meanwhile.
pub(super) struct Session {
    pub preload: Preload,
    guard: Option<PreloadGuard>,
    view: MeshView,
    earlier_models: BTreeSet<ModelId>,
}

impl Session {
    pub fn begin(node: &Importer) -> Self {
        let preload = Preload::of(&node.blobs).clone();
        let earlier_models = node.view.mesh().chat_models().collect();
        Self { guard: Some(preload.enable()), preload, view: node.view.clone(), earlier_models }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let Ok(runtime) = Handle::try_current() else { return };
        let is_registered = self.view.mesh().chat_models().any(|id| !self.earlier_models.contains(&id));
        let guard = self.guard.take();
        runtime.spawn(async move {
            if is_registered {
                tokio::time::sleep(LOAD_WITHIN).await;
            }
            run_blocking(move || drop(guard)).await;
            run_blocking(trim_heap).await;
        });
    }
}
