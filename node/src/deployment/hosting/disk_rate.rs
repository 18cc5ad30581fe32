//! Advertises the read rate of a disk that may page experts: that of real reads once there are enough, and that of a
//! probe until then.

use std::sync::Arc;
use std::time::Duration;

use coel_base::system::run_blocking;
use coel_model::offload::disk::probe::{PROBED_EXPERTS_MAX, StoredExpert, probe};
use coel_model::offload::disk::rate::observed;
use coel_placement::budget::disk_rate::can_measure_disk;
use coel_store::{Blobs, ExpertId, Precision, Segment};
use tracing::debug;

use super::keeping::RECHECK;
use super::{HeldExperts, ModelHosting, WantedPart};
use crate::catalog::registry::ModelMeta;

/// The time between the end of a load and the probe. In it the node writes to its log that it is ready, and a request
/// that has waited for the load begins.
const PROBE_DELAY: Duration = Duration::from_millis(300);

impl ModelHosting {
    /// Updates the advertised rate. A probe runs in the background, so that no start waits for it.
    pub(super) fn measure_disk(&self, meta: &Arc<ModelMeta>) {
        if self.offer.get().disk_bytes.is_none() || !can_measure_disk(&meta.sizes) {
            return;
        }
        if let Some(bytes_s) = observed() {
            self.offer.observe_disk_rate(bytes_s);
        } else if self.offer.disk_bytes_s().is_none() && self.may_have_to_page(meta) {
            let node = self.clone();
            let meta = meta.clone();
            tokio::spawn(async move {
                if node.finishes_loading().await {
                    node.offer.probe_disk(node.probe_disk(meta)).await;
                }
            });
        }
    }

    /// Waits until the node has loaded its part, but only until the next inventory is due.
    async fn finishes_loading(&self) -> bool {
        let mut progress = self.loaded.progress_changes();
        let loaded = progress.wait_for(|it| it.bytes_assigned > 0 && it.bytes_held >= it.bytes_assigned);
        matches!(tokio::time::timeout(RECHECK, loaded).await, Ok(Ok(_)))
    }

    /// Whether the node's memory alone does not hold the model. Otherwise no plan depends on its disk.
    fn may_have_to_page(&self, meta: &ModelMeta) -> bool {
        let offer = self.offer.get();
        let room_bytes = meta.sizes.offered_memory(&offer).unwrap_or(0);
        room_bytes < meta.sizes.experts_bytes(offer.accepts.lowest())
    }

    /// Whether the node's part is loaded and idle. A probe and a download, a load or a request would slow each other.
    fn is_disk_quiet(&self) -> bool {
        let progress = self.loaded.progress();
        let is_loaded = !self.loaded.held().is_empty() && progress.bytes_held >= progress.bytes_assigned;
        is_loaded && !self.loaded.engines().iter().any(|model| model.engine.is_busy())
    }

    /// `None` if the probe has failed or was disturbed. The next inventory then tries again.
    async fn probe_disk(&self, meta: Arc<ModelMeta>) -> Option<u64> {
        tokio::time::sleep(PROBE_DELAY).await;
        if !self.is_disk_quiet() {
            return None;
        }
        let sample = spread_sample(&self.loaded.held());
        let blobs = self.blobs.clone();
        let probed = run_blocking(move || {
            let stored = sample.into_iter().filter_map(|(expert, precision)| locate(&meta, &blobs, expert, precision));
            probe(&Vec::from_iter(stored), meta.sizes.experts_per_token())
        });
        let bytes_s = probed.await.inspect_err(|error| debug!(%error, "cannot measure the disk")).ok()?;
        self.is_disk_quiet().then_some(bytes_s)
    }
}

/// The experts to probe, spread evenly over those that the node holds.
fn spread_sample(held: &HeldExperts) -> Vec<(ExpertId, Precision)> {
    let step = held.len().div_ceil(PROBED_EXPERTS_MAX).max(1);
    held.iter().step_by(step).map(|(expert, precision)| (*expert, *precision)).collect()
}

/// `None` if the expert is not on the disk.
fn locate(meta: &ModelMeta, blobs: &Blobs, expert: ExpertId, precision: Precision) -> Option<StoredExpert> {
    let mut stored = StoredExpert::new();
    for (_, entry) in WantedPart::expert(meta, expert, precision).ok()?.blobs().ok()? {
        for segment in blobs.segments(entry).ok()? {
            if let Segment::File { path, offset, bytes } = segment {
                stored.push((path, offset..offset.saturating_add(bytes)));
            }
        }
    }
    Some(stored)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sample_is_bounded_and_reaches_every_layer() {
        let experts = (0..40).flat_map(|layer| (0..256).map(move |index| ExpertId::new(layer, index)));
        let sample = spread_sample(&experts.map(|expert| (expert, Precision::Exact)).collect());
        assert_eq!(sample.len(), PROBED_EXPERTS_MAX);
        assert!((0..40).all(|layer| sample.iter().any(|(expert, _)| expert.layer == layer)));
        assert_eq!(spread_sample(&HeldExperts::new()), []);
    }
}
