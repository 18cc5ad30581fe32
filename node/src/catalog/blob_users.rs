//! Reads manifests from the disk, to find the blobs that models use.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use coel_store::{
    AttachedManifest, BlobEntry, BlobError, BlobId, Blobs, MANIFEST_BYTES_MAX, Manifest, MeshState, ModelDetails,
    ModelId, NodeId, PartKey, import_note,
};

use super::encoders::read_note;
use super::inventory::fate::Fate;
use super::inventory::spare::WeightFile;
pub(crate) use super::inventory::used::{UsedBlobs, manifest_blobs};
use super::registry::{ModelRegistry, held_manifest};
use super::{records, unrecorded};

/// Prefix of every encoded manifest: a CBOR map of five entries, and its first key.
const MANIFEST_PREFIX: &[u8] = b"\xa5\x66format";

impl UsedBlobs {
    /// Collects the blobs of `models` and of their adapters in `state`. Reads from the disk.
    pub(crate) fn of(
        models: impl IntoIterator<Item = ModelId>,
        state: &MeshState,
        blobs: &Blobs,
        registry: Option<&ModelRegistry>,
    ) -> Self {
        let mut used = Self::default();
        for model in models {
            let attached = state.record(model).details.attached;
            used.ids.extend(manifest_blobs(model, attached));
            used.add_logged(&state.record(model).details);
            used.add_ladder(state.record(model).details.ladder.as_deref());
            match manifest_of(model, attached, blobs, registry) {
                Some(manifest) => used.ids.extend(manifest.blobs().map(|blob| blob.id)),
                None if state.is_embedder(model) => {}
                None => used.unknown = Some(model),
            }
            for version in state.deployment(model).adapters.values().flatten() {
                used.ids.insert(version.manifest);
                match adapter_layers(version.manifest, blobs) {
                    Some(layers) => used.ids.extend(layers),
                    // The manifest is absent. Layers are copied after it, so none are here yet.
                    None if blobs.bytes(&version.manifest).is_err() => {}
                    None => used.unknown = Some(model),
                }
            }
        }
        used
    }

    /// Adds the tower, MTP layer, frame and adapters of a model that the log does not list, so that it can be
    /// restored. Reads from the disk.
    pub(crate) fn add_noted(&mut self, data: &Path, blobs: &Blobs, model: ModelId) {
        self.ids.extend(read_note(data, model).map(|entry| entry.weights.id));
        let Some(record) = records::read(data, model) else { return };
        self.ids.extend(record.mtp.iter().chain(&record.frame).map(|blob| blob.id));
        self.ids.extend(record.tower.as_ref().map(|entry| entry.weights.id));
        for version in record.adapters.values().flatten() {
            self.ids.insert(version.manifest);
            self.ids.extend(adapter_layers(version.manifest, blobs).unwrap_or_default());
        }
    }

    /// Adds the blobs of the unlisted models that `node` has a record of and no user has removed. Reads from the disk.
    pub(crate) fn add_restorable(
        &mut self,
        data: &Path,
        blobs: &Blobs,
        log: &MeshState,
        node: NodeId,
        except: Option<ModelId>,
    ) {
        for (id, record, fate) in records::unlisted(data, log, node) {
            if Some(id) != except
                && fate != Fate::Removed
                && let Some(manifest) = manifest_of(id, record.attached, blobs, None)
            {
                self.ids.extend(manifest.blobs().map(|blob| blob.id).chain(manifest_blobs(id, record.attached)));
                self.add_noted(data, blobs, id);
            }
        }
    }

    /// Records the unlisted models of an earlier release for [`Self::add_restorable`], and adds the blobs of those for
    /// which that fails. Reads from the disk.
    pub(crate) fn add_unrecorded(&mut self, data: &Path, blobs: &Blobs, log: &MeshState) {
        for OnDisk { id, attached, manifest } in unrecorded::record(data, blobs, log) {
            self.ids.extend(manifest.blobs().map(|blob| blob.id).chain(manifest_blobs(id, attached)));
            self.add_noted(data, blobs, id);
        }
    }

    /// Replaces the lengths in `pending` with the ids of the ladder ranges that this node has downloaded. `state` must
    /// list every model.
    ///
    /// Otherwise a range whose hash is not in the log yet is recognized only by its length, and an unrelated file of
    /// that length counts as used. The lengths are kept while a local rung is being hashed, or if a manifest or
    /// download record cannot be read.
    pub(crate) fn resolve_pending(&mut self, state: &MeshState, blobs: &Blobs) {
        for (model, record) in &state.models {
            let Some(ladder) = record.details.ladder.as_deref() else { continue };
            self.add_ladder(Some(ladder));
            let is_hashing = ladder.iter().any(|(_, rung)| rung.location.is_none() && rung.pending().next().is_some());
            let Some(manifest) = manifest_of(*model, None, blobs, None) else { return };
            if is_hashing || !ladder.fits(&manifest) {
                return;
            }
            let combined = ladder.combine(&manifest);
            for blob in combined.blobs().filter(|blob| blob.is_pending()) {
                let Ok(note) = import_note(blobs, &blob.id.0) else { return };
                self.ids.extend(note.map(|slices| slices.exact.id));
            }
        }
        self.pending.clear();
    }
}

/// A model's attached manifest, falling back to its source manifest. The registry is tried before the disk. Only a
/// manifest from the registry includes the ladder's rungs.
pub(crate) fn manifest_of(
    model: ModelId,
    attached: Option<AttachedManifest>,
    blobs: &Blobs,
    registry: Option<&ModelRegistry>,
) -> Option<Arc<Manifest>> {
    let held = |id| Manifest::decode_as(&held_manifest(blobs, id)?, id).ok().map(Arc::new);
    let current = registry.and_then(|registry| registry.get_with(model, attached)).map(|meta| meta.manifest.clone());
    current
        .or_else(|| held(attached?.id))
        .or_else(|| Some(registry?.get(model)?.manifest.clone()))
        .or_else(|| held(model))
}

/// The manifest of any model on a stopped node's disk, with the rungs of its ladder.
pub(crate) fn stored_manifest(model: ModelId, details: &ModelDetails, blobs: &Blobs) -> Option<Arc<Manifest>> {
    let embedder = details.embedder.as_ref().map(|entry| Arc::new(entry.manifest()));
    let stored = embedder.or_else(|| manifest_of(model, details.attached, blobs, None))?;
    match &details.ladder {
        Some(ladder) if ladder.fits(&stored) => Some(Arc::new(ladder.combine(&stored))),
        _ => Some(stored),
    }
}

/// The key under which the slices of an exact blob are [noted](Blobs::noted) until a manifest lists them.
pub(crate) fn slices_key(exact: &BlobEntry) -> PartKey {
    BlobId::of(format!("slices {} {}", coel_weights::slices::FORMAT, exact.id).as_bytes()).0
}

/// The blobs of an adapter version's layers, if its manifest is intact on the disk.
pub(crate) fn adapter_layers(version: BlobId, blobs: &Blobs) -> Option<Vec<BlobId>> {
    let manifest = coel_adapters::stored::Manifest::decode(&held_manifest(blobs, ModelId(version.0))?).ok()?;
    Some(manifest.layers.iter().map(|layer| BlobId(layer.hash)).collect())
}

/// The complete and partial files of the blob store.
pub(crate) fn stored_files(blobs: &Blobs) -> Result<Vec<WeightFile>, BlobError> {
    Ok(blobs.files()?.into_iter().map(|(id, bytes)| WeightFile { id, bytes, is_whole: blobs.has(&id) }).collect())
}

/// The size of each model's complete files in the blob store: its weights at every precision, its other files and its
/// adapters. A checkpoint that is read in place adds nothing, and a shared file counts for each model. Reads from the
/// disk.
pub(crate) fn disk_bytes(
    state: &MeshState,
    blobs: &Blobs,
    registry: Option<&ModelRegistry>,
) -> Result<BTreeMap<ModelId, u64>, BlobError> {
    let files = stored_files(blobs)?;
    let mut sizes = BTreeMap::new();
    for &model in state.models.keys() {
        let used = UsedBlobs::of([model], state, blobs, registry);
        let own = files.iter().filter(|file| file.is_whole && used.has(&file.id));
        sizes.insert(model, own.map(|file| file.bytes).sum());
    }
    Ok(sizes)
}

/// Whether any part of the model is on this disk, at any precision.
pub(crate) fn has_weights(manifest: &Manifest, blobs: &Blobs) -> bool {
    manifest.slices().flat_map(|slices| slices.base.iter().chain([&slices.exact])).any(|blob| blobs.has(&blob.id))
}

/// A model whose manifest is in the blob store.
pub(crate) struct OnDisk {
    pub id: ModelId,
    pub attached: Option<AttachedManifest>,
    /// The attached manifest if there is one, otherwise the source manifest.
    pub manifest: Arc<Manifest>,
}

/// Finds all models in the blob store, registered or not. Reads the first chunk of every blob small enough to be a
/// manifest.
pub(crate) fn models_on_disk(blobs: &Blobs) -> Vec<OnDisk> {
    let could_be_manifest = |(id, bytes): &(BlobId, u64)| {
        *bytes <= MANIFEST_BYTES_MAX as u64
            && blobs.read_chunk(id, 0).is_ok_and(|first| first.starts_with(MANIFEST_PREFIX))
    };
    let found: BTreeMap<_, _> = blobs.list().unwrap_or_default().into_iter().filter(could_be_manifest).collect();
    let mut models = BTreeMap::new();
    for (hash, bytes) in found.iter().map(|(blob, bytes)| (ModelId(blob.0), *bytes)) {
        let Some(manifest) = manifest_of(hash, None, blobs, None) else { continue };
        // Models of earlier releases have no source manifest.
        let source = manifest.source().encode().ok().map(|(_, id)| id);
        let id = source.filter(|id| found.contains_key(&BlobId(id.0))).unwrap_or(hash);
        // A manifest that is not the model's source manifest is an attached one, and takes precedence.
        let attached = (id != hash).then_some(AttachedManifest::new(hash, bytes));
        if attached.is_some() || !models.contains_key(&id) {
            models.insert(id, OnDisk { id, attached, manifest });
        }
    }
    models.into_values().collect()
}

#[cfg(test)]
mod tests {
    use coel_store::{EncoderEntry, Model, Update};

    use super::*;

    #[test]
    fn disk_use_counts_only_the_stored_files_of_the_model() {
        let data = tempfile::tempdir().unwrap();
        let blobs = Blobs::open(data.path()).unwrap();
        blobs.put(b"a leftover").unwrap();
        let entry = EncoderEntry { weights: blobs.put(b"weights").unwrap(), ..Default::default() };
        let details = ModelDetails {
            embedder: Some(entry.into()),
            frame: Some(BlobEntry::of(b"a frame on another node").into()),
            ..ModelDetails::default()
        };
        let id = ModelId([1; 32]);
        let mut state = MeshState::default();
        state.apply_update(&Update::RegisterModel { id, model: Model::default(), details }, None).unwrap();
        assert_eq!(disk_bytes(&state, &blobs, None).unwrap(), BTreeMap::from([(id, 7)]));
    }

    #[test]
    fn a_model_of_a_lost_log_still_uses_its_weights_and_manifest() {
        let data = tempfile::tempdir().unwrap();
        let blobs = Blobs::open(data.path()).unwrap();
        let entry = EncoderEntry { weights: blobs.put(b"weights").unwrap(), ..Default::default() };
        let (encoded, id) = entry.manifest().encode().unwrap();
        blobs.put(&encoded).unwrap();
        let mut lost = MeshState::default();
        let update = Update::RegisterModel { id, model: Model::default(), details: ModelDetails::default() };
        lost.apply_update(&update, None).unwrap();
        records::write(data.path(), records::of_state(&lost)).unwrap();
        let mut used = UsedBlobs::default();
        used.add_restorable(data.path(), &blobs, &MeshState::default(), NodeId(1), Some(id));
        assert!(used.ids.is_empty());
        used.add_restorable(data.path(), &blobs, &MeshState::default(), NodeId(1), None);
        assert!(used.has(&entry.weights.id) && used.has(&BlobId(id.0)));
    }
}
