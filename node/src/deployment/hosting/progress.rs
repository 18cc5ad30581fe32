//! How far loading is, for people and for the metrics.

use std::convert::Infallible;

use coel_store::{BlobId, Precision, State};
use tokio::time::sleep;

use super::{COUNT_PERIOD, HeldExperts, Hosting};
use crate::catalog::registry::ModelMeta;
use crate::placement::model_to_serve;

impl Hosting {
    /// Counts what arrives while a pass is under way.
    pub(super) async fn keep_count(&self, state: &State) -> Infallible {
        loop {
            sleep(COUNT_PERIOD).await;
            let Some(meta) = model_to_serve(state).and_then(|(id, _)| self.node.registry.get(id)) else { continue };
            let placement = state.placement.as_ref().filter(|placement| placement.model == meta.id);
            let own = placement.into_iter().flat_map(|placement| placement.of(self.node.view.node()));
            self.count(&meta, &own.map(|(expert, replica)| (expert, replica.precision)).collect());
            if self.stuck.is_some_and(|(blob, before)| self.arrived(&blob) > before) {
                self.node.loaded.set_problem(None);
            }
        }
    }

    /// Verified bytes that have come of a blob.
    pub(super) fn arrived(&self, blob: &BlobId) -> u64 {
        self.node.fetcher.watch().arrived(blob).unwrap_or(0)
    }

    /// Notes how far the node is: what is loaded as wanted, or lies here, or has arrived of it.
    pub(super) fn count(&self, meta: &ModelMeta, assigned: &HeldExperts) {
        let (loaded, held) = (&self.node.loaded, self.node.loaded.held());
        // The manifest is here, or nothing of this would be known.
        let (mut all, mut here) = (meta.manifest_bytes, meta.manifest_bytes);
        let serves = loaded.model().is_some();
        for blob in meta.fixed_blobs(self.node.offer.trunk().unwrap_or(Precision::Exact)) {
            all += blob.bytes;
            here += if serves || self.node.blobs.has(&blob.id) { blob.bytes } else { self.arrived(&blob.id) };
        }
        for (expert, precision) in assigned {
            let bytes = meta.sizes.expert_bytes(*expert, *precision);
            all += bytes;
            here += if held.get(expert) == Some(precision) {
                bytes
            } else {
                let blobs = meta.manifest.experts.get(expert).and_then(|slices| slices.at(*precision));
                blobs.into_iter().flatten().map(|(_, blob)| self.arrived(&blob.id)).sum()
            };
        }
        loaded.set_bytes(all, here);
        let each = held.iter().map(|(&expert, &precision)| (precision, meta.sizes.expert_bytes(expert, precision)));
        self.node.metrics.note_experts(each);
    }
}
