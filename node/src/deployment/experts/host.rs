//! Serves the expert calls of other nodes with this node's engines and adapters.

use std::ops::Range;
use std::sync::Arc;

use coel_base::metrics::Metrics;
use coel_calls::driver::host::{AdapterLoadError, AdapterSource, Host, HostNode, HostedModel};
use coel_calls::wire::model_tag;
use coel_gossip::Incoming;
use coel_model::nn::adapter::RowAdapter;
use coel_model::serve::engine::Engine;
use coel_store::{BlobId, ExpertId, ModelId};
use coel_transfer::uploads::Uploads;
use futures::future::BoxFuture;

use super::shares::SpareCpu;
use crate::deployment::adapters::AdapterError;
use crate::deployment::hosting::Loaded;

/// The node handles for serving expert calls.
#[derive(Clone)]
pub(crate) struct Hosts {
    /// Looks up a model by its [tag](model_tag).
    pub find: Arc<dyn Fn(u32) -> Option<Loaded> + Send + Sync>,
    pub metrics: Arc<Metrics>,
    pub uploads: Uploads,
    /// `None` if the node shares no matmuls.
    pub spare_cpu: Option<SpareCpu>,
}

/// Serves expert calls until the swarm stops.
pub(crate) async fn serve_models(incoming: Incoming, handles: Hosts) {
    let metrics = handles.metrics.clone();
    let uploads = handles.uploads.clone();
    coel_calls::driver::host::serve(incoming, Host { node: Arc::new(handles), metrics, uploads }).await;
}

impl HostNode for Hosts {
    fn model(&self, tag: u32, layer: u16) -> Option<HostedModel> {
        let loaded = (self.find)(tag)?;
        let serving = loaded.engine_for(ExpertId { layer, index: 0 })?;
        if model_tag(serving.meta.id) != tag {
            return None;
        }
        Some(HostedModel { engine: serving.engine, held: loaded.held(), adapters: Box::new(AdaptersOf(loaded)) })
    }

    fn spare_engine(&self, tag: u32) -> Option<(ModelId, Engine)> {
        self.spare_cpu.as_ref().filter(|spare| spare.is_available())?;
        let whole = (self.find)(tag)?.whole()?;
        Some((whole.meta.id, whole.engine))
    }
}

struct AdaptersOf(Loaded);

impl AdapterSource for AdaptersOf {
    fn load(&self, version: BlobId, layers: Range<usize>) -> BoxFuture<'_, Result<RowAdapter, AdapterLoadError>> {
        Box::pin(async move {
            match self.0.adapters().load(version, layers).await {
                Ok(adapter) => Ok(Some(adapter)),
                Err(AdapterError::Unavailable(why)) => Err(AdapterLoadError::Unavailable(why)),
                Err(error) => Err(AdapterLoadError::Refused(error.to_string())),
            }
        })
    }
}
