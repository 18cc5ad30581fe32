//! Advertises the disk of a node that may page a model's experts.

use coel_base::system::run_blocking;
use coel_placement::budget::AUTO_DISK_BYTES;
use coel_store::ModelId;
use tracing::warn;

use super::ModelHosting;
use crate::catalog::registry::ModelMeta;

impl ModelHosting {
    /// Offers the disk for paging the model's experts, if the node allows that without `--disk`.
    pub(super) fn offer_paging(&self, meta: &ModelMeta) {
        if self.offer.has_auto_paging() && !meta.sizes.is_dense() {
            self.offer.set_disk(Some(AUTO_DISK_BYTES));
        }
    }

    /// Brings the model's disk budget up to date, before the node offers its memory.
    pub(super) async fn offer_disk(&self, model: ModelId) {
        if !self.offer.has_auto_paging() {
            return self.offer.set_disk(self.disk().offered_bytes(model).await);
        }
        let facts = self.view.model_inputs();
        let name = facts.state.record(model).registration.name.clone();
        if let Some(forecast) = run_blocking(move || facts.paging_forecast_of(model)).await {
            warn!(model = name, "the model does not fit in memory, so its experts are paged from disk: {forecast}");
        }
    }
}
