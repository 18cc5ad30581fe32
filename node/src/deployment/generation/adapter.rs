//! Pins one adapter version for a request, from its admission to its last token.

use std::sync::Arc;

use coel_api::service::{AdapterUsage, ServiceError};
use coel_base::system::run_blocking;
use coel_model::nn::adapter::LoadedAdapter;
use coel_store::{AdapterVersion, BlobId, Pinned};

use crate::catalog::registry::ModelMeta;
use crate::deployment::adapters::{Adapted, AdapterError, Adapters};
use crate::deployment::hosting::LoadedModel;

/// A pinned adapter version, shared by the completions of one request.
pub(super) struct RequestAdapter {
    pub id: BlobId,
    pub usage: AdapterUsage,
    adapters: Adapters,
    _pinned: Pinned,
}

impl RequestAdapter {
    pub fn new(adapters: &Adapters, name: &str, version: &AdapterVersion) -> Result<Arc<Self>, ServiceError> {
        let id = version.manifest;
        let usage = AdapterUsage::new(name, version);
        Ok(Arc::new(Self { id, usage, adapters: adapters.clone(), _pinned: adapters.pin(id).map_err(refusal)? }))
    }

    /// The model's metadata with this adapter version's chat templates applied.
    pub async fn adapt(&self, meta: Arc<ModelMeta>) -> Result<Adapted, ServiceError> {
        let manifest = self.adapters.registry().map_err(refusal)?.manifest(self.id).await.map_err(refusal)?;
        run_blocking(move || Adapted::new(meta, &manifest)).await.map_err(refusal)
    }

    /// The weights for a session of `model`.
    pub async fn load(&self, model: &LoadedModel) -> Result<Arc<LoadedAdapter>, ServiceError> {
        self.adapters.load(self.id, model.engine.layers()).await.map_err(refusal)
    }
}

fn refusal(error: AdapterError) -> ServiceError {
    match error {
        AdapterError::Unavailable(why) | AdapterError::Memory(why) => ServiceError::NotReady(why),
        AdapterError::Unusable(why) => ServiceError::Internal(why),
    }
}
