//! The blobs that a set of models uses. Models may share blobs, so every deletion checks here first.

use std::collections::BTreeSet;

use coel_store::{AttachedManifest, BlobId, Ladder, Manifest, ModelDetails, ModelId};

/// The blobs of some models: their manifests, files, weights and adapters.
#[derive(Debug, Clone, Default)]
pub struct UsedBlobs {
    pub ids: BTreeSet<BlobId>,
    /// A model whose manifest is missing or damaged on this node, or that has a damaged adapter manifest. If set, any
    /// blob may be in use.
    pub unknown: Option<ModelId>,
    /// Sizes in bytes of the ladder ranges whose hashes are not in the log yet.
    pub pending: BTreeSet<u64>,
}

impl UsedBlobs {
    pub fn has(&self, id: &BlobId) -> bool {
        self.ids.contains(id)
    }

    /// Adds the blobs that the log itself lists: the MTP layer, the frame, and a tower or an embedding model.
    pub(crate) fn add_logged(&mut self, details: &ModelDetails) {
        self.ids.extend(details.encoder().into_iter().flat_map(|it| it.blobs()).map(|blob| blob.id));
        self.ids.extend(details.mtp.as_ref().map(|blob| blob.id));
        self.ids.extend(details.frame.as_ref().map(|blob| blob.id));
    }

    /// Adds the blobs of a ladder's other rungs, which the registered manifest does not list.
    pub(crate) fn add_ladder(&mut self, ladder: Option<&Ladder>) {
        for (_, rung) in ladder.into_iter().flat_map(Ladder::iter).filter(|(_, rung)| !rung.is_registered) {
            for (part, &bytes) in (0..).zip(rung.lengths()) {
                match rung.recorded(part) {
                    Some(range) => self.ids.insert(range.id),
                    None => self.pending.insert(bytes),
                };
            }
        }
    }

    /// Whether a file is a used blob, or may be a range whose hash is not in the log yet. Any other file is garbage.
    pub(crate) fn may_have(&self, id: &BlobId, bytes: u64) -> bool {
        self.has(id) || self.pending.contains(&bytes)
    }

    /// Adds the blobs of `model` that `manifest` does not list: the manifests themselves, its attachments and other
    /// ladder ranges. `details` may be newer than `manifest`, and so have more ranges.
    pub(crate) fn add_unlisted(&mut self, model: ModelId, manifest: &Manifest, details: &ModelDetails) {
        let mut ranges = Self::default();
        ranges.add_ladder(details.ladder.as_deref());
        for blob in manifest.blobs() {
            ranges.ids.remove(&blob.id);
        }
        self.ids.extend(ranges.ids.into_iter().chain(manifest_blobs(model, details.attached)));
        self.pending.extend(ranges.pending);
        self.add_logged(details);
    }

    /// The blobs of a removed model to delete, in two steps. Manifests go last, so that a purge can be resumed.
    ///
    /// # Errors
    /// The id of a remaining model whose manifest is unavailable, so that the shared blobs cannot be determined.
    pub fn purge_order(
        &self,
        contents: BTreeSet<BlobId>,
        manifests: BTreeSet<BlobId>,
    ) -> Result<[Vec<BlobId>; 2], ModelId> {
        match self.unknown {
            Some(model) if !contents.is_empty() => Err(model),
            _ => Ok([contents, manifests].map(|ids| ids.into_iter().filter(|id| !self.has(id)).collect())),
        }
    }
}

/// The ids of a model's manifests.
pub(crate) fn manifest_blobs(model: ModelId, attached: Option<AttachedManifest>) -> impl Iterator<Item = BlobId> {
    attached.map(|attached| attached.id).into_iter().chain([model]).map(|id| BlobId(id.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::inventory::ranges::tests::three_rungs;

    #[test]
    fn pending_and_recorded_ranges_count_as_used() {
        let mut used = UsedBlobs::default();
        used.add_ladder(Some(&three_rungs().1));
        let stays = |content: &str| used.may_have(&BlobId::of(content.as_bytes()), content.len() as u64);
        assert_eq!(["layer.0 highest", "1.1 highest", "layer.9 highest"].map(stays), [true, true, false]);
    }

    #[test]
    fn a_purge_spares_shared_blobs_and_waits_for_unknown_models() {
        let [own, shared, manifest] = [1, 2, 3].map(|byte| BlobId([byte; 32]));
        let order = |unknown| {
            UsedBlobs { ids: [shared].into(), unknown, ..UsedBlobs::default() }
                .purge_order([own, shared].into(), [manifest].into())
        };
        assert_eq!(order(None), Ok([vec![own], vec![manifest]]));
        assert_eq!(order(Some(ModelId([4; 32]))), Err(ModelId([4; 32])));
    }
}
