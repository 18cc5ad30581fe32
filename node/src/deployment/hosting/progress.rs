//! How far loading is, for people and for the metrics.

use std::convert::Infallible;

use coel_store::{BlobId, Precision};
use tokio::time::sleep;

use super::{COUNT_PERIOD, Hosting, steps, trunk};
use crate::catalog::registry::ModelMeta;
use crate::placement::model_to_serve;

impl Hosting {
    /// Counts what arrives while a pass is under way.
    pub(super) async fn keep_count(&self) -> Infallible {
        loop {
            sleep(COUNT_PERIOD).await;
            let state = self.node.view.state();
            let Some(meta) = model_to_serve(&state).and_then(|(id, _)| self.node.registry.get(id)) else { continue };
            self.count(&meta);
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
    pub(super) fn count(&self, meta: &ModelMeta) {
        let (loaded, held) = (&self.node.loaded, self.node.loaded.held());
        // The manifest and the files are here, or nothing of this would be known.
        let files = meta.manifest_bytes + meta.manifest.files.iter().map(|file| file.blob.bytes).sum::<u64>();
        let (mut all, mut here, roles) = (files, files, self.roles.borrow().clone());
        for (device, role) in (0..).zip(&roles) {
            let serves = loaded.stage(device).is_some();
            let parts = trunk::parts(meta, role, self.planned_trunk(meta, device, role).unwrap_or(Precision::Exact));
            for (_, blob) in parts.iter().flat_map(|part| part.blobs().unwrap_or_default()) {
                all += blob.bytes;
                here += if serves || self.node.blobs.has(&blob.id) { blob.bytes } else { self.arrived(&blob.id) };
            }
        }
        let view = &self.node.view;
        for (expert, precision) in &steps::assigned(&view.state(), meta.id, view.node()).unwrap_or_default() {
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
    }
}
