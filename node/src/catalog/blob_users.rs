//! Which blobs belong to which models. Whatever deletes blobs asks here first, because models may share them.

use std::collections::BTreeSet;
use std::sync::Arc;

use coel_store::internal::MeshState;
use coel_store::manifest::MANIFEST_BYTES_MAX;
use coel_store::{BlobId, Blobs, Manifest, ModelId};

use super::registry::{ModelRegistry, held_manifest};

/// How every encoded manifest begins: a map of five, and its first key.
const MANIFEST_BEGINNING: &[u8] = b"\xa5\x66format";

/// The blobs of some models: their manifests, files, weights and adapters.
#[derive(Debug, Clone, Default)]
pub(crate) struct UsedBlobs {
    pub ids: BTreeSet<BlobId>,
    /// A model whose manifest is missing or damaged here, or that of one of its adapters. Any blob may be one of its own.
    pub unknown: Option<ModelId>,
}

impl UsedBlobs {
    /// The blobs of `models`, whose adapters `state` lists. Reads files.
    pub fn of(
        models: impl IntoIterator<Item = ModelId>,
        state: &MeshState,
        blobs: &Blobs,
        registry: Option<&ModelRegistry>,
    ) -> Self {
        let mut used = Self::default();
        for model in models {
            used.ids.insert(BlobId(model.0));
            match manifest_of(model, blobs, registry) {
                Some(manifest) => used.ids.extend(manifest.blobs().map(|blob| blob.id)),
                None => used.unknown = Some(model),
            }
            for version in state.deployment(model).adapters.values().flatten() {
                used.ids.insert(version.manifest);
                match adapter_layers(version.manifest, blobs) {
                    Some(layers) => used.ids.extend(layers),
                    // Its layers are copied after it.
                    None if blobs.bytes(&version.manifest).is_err() => {}
                    None => used.unknown = Some(model),
                }
            }
        }
        used
    }

    pub fn has(&self, id: &BlobId) -> bool {
        self.ids.contains(id)
    }
}

/// A model's manifest, from the registry or else from the disk.
pub(crate) fn manifest_of(model: ModelId, blobs: &Blobs, registry: Option<&ModelRegistry>) -> Option<Arc<Manifest>> {
    let known = registry.and_then(|registry| registry.get(model)).map(|meta| meta.manifest.clone());
    known.or_else(|| Manifest::decode_as(&held_manifest(blobs, model)?, model).ok().map(Arc::new))
}

/// The blobs of an adapter version's layers, if its manifest is intact on the disk.
pub(crate) fn adapter_layers(version: BlobId, blobs: &Blobs) -> Option<Vec<BlobId>> {
    let manifest = coel_adapters::stored::Manifest::decode(&held_manifest(blobs, ModelId(version.0))?).ok()?;
    Some(manifest.layers.iter().map(|layer| BlobId(layer.hash)).collect())
}

/// The models whose manifests are among the blobs, registered or not. Reads the beginning of every blob.
pub(crate) fn models_on_disk(blobs: &Blobs) -> Vec<(ModelId, Arc<Manifest>)> {
    let could_be = |(id, bytes): &(BlobId, u64)| {
        *bytes <= MANIFEST_BYTES_MAX as u64
            && blobs.read_chunk(id, 0).is_ok_and(|first| first.starts_with(MANIFEST_BEGINNING))
    };
    let found = blobs.list().unwrap_or_default().into_iter().filter(could_be).map(|(id, _)| ModelId(id.0));
    found.filter_map(|model| Some((model, manifest_of(model, blobs, None)?))).collect()
}
