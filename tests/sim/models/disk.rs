//! The blobs on one machine.

use std::collections::BTreeSet;

use coel_store::internal::Nesting;
use coel_store::{BlobId, ModelId, Precision, Slices};

use super::catalog;

#[derive(Clone, Default)]
pub struct Disk(pub BTreeSet<BlobId>);

impl Disk {
    /// The best precision at which the part is stored. Lower ones can be derived from it.
    pub fn best(&self, part: &Slices) -> Option<Precision> {
        let is_here = |at: &Precision| part.at(*at).unwrap().iter().all(|(_, blob)| self.0.contains(&blob.id));
        Precision::ALL.into_iter().rfind(is_here)
    }

    /// Like [`Self::best`], but for a ladder only the lowest rung counts. It cannot be derived from higher rungs, and
    /// those can be downloaded from the cloud again.
    pub fn kept(&self, model: ModelId, part: &Slices) -> Option<Precision> {
        match model {
            catalog::LADDER => self.provides(Nesting::Separate, part, Precision::Q4).then_some(Precision::Q4),
            _ => self.best(part),
        }
    }

    /// Whether the part is stored at this precision, or can be derived.
    pub fn provides(&self, nesting: Nesting, part: &Slices, precision: Precision) -> bool {
        (nesting.derives() && self.0.contains(&part.exact.id))
            || nesting.blobs(part, precision).unwrap().iter().all(|(_, blob)| self.0.contains(&blob.id))
    }

    pub fn add(&mut self, nesting: Nesting, part: &Slices, precision: Precision) {
        self.0.extend(nesting.blobs(part, precision).unwrap().iter().map(|(_, blob)| blob.id));
    }

    pub fn import(&mut self, model: ModelId) {
        if model == catalog::LADDER {
            return catalog::parts(model).for_each(|part| self.add(Nesting::Separate, part, Precision::Q4));
        }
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
