//! How far loading is, for people and for the metrics.

use tokio::time::sleep;

use super::super::blobs::trunk_parts;
use super::super::{COUNT_PERIOD, steps};
use super::Driver;

impl Driver {
    /// Counts what arrives while `work` runs.
    pub(super) async fn counting<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        self.count();
        let before = self.node.loaded.progress().bytes_held;
        loop {
            tokio::select! {
                done = &mut work => {
                    self.count();
                    return done;
                }
                () = sleep(COUNT_PERIOD) => self.count(),
            }
            // An earlier failure is no problem while weights arrive.
            if self.node.loaded.progress().bytes_held > before {
                self.node.loaded.set_problem(None);
            }
        }
    }

    /// Notes how many of the assigned bytes are loaded, on the disk or received.
    pub(super) fn count(&self) {
        let (node, held, Ok(meta)) = (&self.node, self.node.loaded.held(), self.meta()) else { return };
        // The manifest and the files are here, or nothing of this would be known.
        let files = meta.manifest_bytes + meta.manifest.files.iter().map(|file| file.blob.bytes).sum::<u64>();
        let (mut all, mut here) = (files, files);
        for model in self.engines() {
            let (serves, parts) =
                (node.loaded.stage(model.device).is_some(), trunk_parts(&meta, &model.role, model.trunk));
            for (_, blob) in parts.iter().flat_map(|part| part.blobs().unwrap_or_default()) {
                all += blob.bytes;
                here += if serves || node.blobs.has(&blob.id) { blob.bytes } else { node.arrived(&blob.id) };
            }
        }
        for (expert, precision) in &steps::assigned_to(&node.view.mesh(), meta.id, node.view.node()).unwrap_or_default()
        {
            let bytes = meta.sizes.expert_bytes(*expert, *precision);
            all += bytes;
            here += if held.get(expert) == Some(precision) {
                bytes
            } else {
                let blobs = meta.manifest.experts.get(expert).and_then(|slices| slices.at(*precision));
                blobs.into_iter().flatten().map(|(_, blob)| node.arrived(&blob.id)).sum()
            };
        }
        node.loaded.set_bytes(all, here);
    }
}
