//! The blobs on one machine.

use std::collections::BTreeSet;

use coel_store::{BlobId, ModelId, Precision, Slices};

use super::catalog;

#[derive(Clone, Default)]
pub struct Disk(pub BTreeSet<BlobId>);

impl Disk {
    /// The best precision at which the part is here. Lower ones can be made from it.
    pub fn best(&self, part: &Slices) -> Option<Precision> {
        let is_here = |at: &Precision| part.at(*at).unwrap().iter().all(|(_, blob)| self.0.contains(&blob.id));
        Precision::ALL.into_iter().rfind(is_here)
    }

    pub fn add(&mut self, part: &Slices, precision: Precision) {
        self.0.extend(part.at(precision).unwrap().iter().map(|(_, blob)| blob.id));
    }

    pub fn import(&mut self, model: ModelId) {
        self.0.extend(catalog::facts(model).manifest.blobs().map(|blob| blob.id));
    }

    pub fn has_all(&self, model: ModelId) -> bool {
        catalog::facts(model).manifest.blobs().all(|blob| self.0.contains(&blob.id))
    }

    pub fn has_any(&self, model: ModelId) -> bool {
        catalog::facts(model).manifest.blobs().any(|blob| self.0.contains(&blob.id))
    }

    pub fn purge(&mut self, model: ModelId) {
        catalog::facts(model).manifest.blobs().for_each(|blob| _ = self.0.remove(&blob.id));
    }
}
