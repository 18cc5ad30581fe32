//! Advertises the disk of a node that may page a model's experts.

use std::sync::Arc;

use coel_model::internal::disk_rate;
use coel_store::{Blobs, Precision, Segment, Slices};
use tracing::debug;

use super::HostingHandles;
use super::inventory::Found;
use crate::base::system::run_blocking;
use crate::catalog::registry::ModelMeta;

/// Reading a model with fewer bytes of experts measures the disk's latency and caches instead of its rate.
const MEASURED_BYTES_MIN: u64 = 256 << 20;

impl HostingHandles {
    /// Advertises the disk's read rate: that of real reads once there are enough, and that of a probe until then.
    pub(super) async fn measure_disk(&self, meta: &Arc<ModelMeta>, found: &Found) {
        if self.offer.get().disk_bytes.is_none() || meta.sizes.experts_bytes(Precision::Exact) < MEASURED_BYTES_MIN {
            return;
        }
        let mut measured = disk_rate::observed();
        // The writes of a download would slow the probe down.
        let progress = self.loaded.progress();
        let is_quiet = found.is_complete || (progress.bytes_held > 0 && progress.bytes_held >= progress.bytes_assigned);
        if measured.is_none() && self.offer.disk_bytes_s().is_none() && is_quiet {
            let meta = meta.clone();
            let blobs = self.blobs.clone();
            measured = run_blocking(move || probe(&meta, &blobs)).await;
        }
        if let Some(bytes_s) = measured {
            self.offer.observe_disk_rate(bytes_s);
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
