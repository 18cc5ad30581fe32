//! Advertises the disk of a node that may page a model's experts.

use std::sync::Arc;

use coel_model::internal::disk_rate;
use coel_placement::internal::{AUTO_DISK_BYTES, can_measure_disk};
use coel_store::{Blobs, ModelId, Segment, Slices};
use tracing::{debug, warn};

use super::HostingHandles;
use super::inventory::Found;
use crate::base::system::run_blocking;
use crate::catalog::registry::ModelMeta;

impl HostingHandles {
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

    /// Advertises the disk's read rate: that of real reads once there are enough, and that of a probe until then.
    pub(super) async fn measure_disk(&self, meta: &Arc<ModelMeta>, found: &Found) {
        if self.offer.get().disk_bytes.is_none() || !can_measure_disk(&meta.sizes) {
            return;
        }
        // The writes of a download would slow the probe down.
        let progress = self.loaded.progress();
        let is_quiet = found.is_complete || (progress.bytes_held > 0 && progress.bytes_held >= progress.bytes_assigned);
        if let Some(bytes_s) = disk_rate::observed() {
            self.offer.observe_disk_rate(bytes_s);
        } else if is_quiet {
            let meta = meta.clone();
            let blobs = self.blobs.clone();
            self.offer.probe_disk(run_blocking(move || probe(&meta, &blobs))).await;
        }
    }
}

/// Probes the file of the first expert that is on this node.
fn probe(meta: &ModelMeta, blobs: &Blobs) -> Option<u64> {
    let blob = meta.manifest.experts.values().flat_map(Slices::blobs).find(|blob| blobs.has(&blob.id))?;
    let file = blobs.segments(blob).ok()?.into_iter().find_map(|segment| match segment {
        Segment::File { path, .. } => Some(path),
        Segment::Inline(_) => None,
    })?;
    disk_rate::probe(&file).inspect_err(|error| debug!(%error, "cannot measure the disk")).ok()
}
