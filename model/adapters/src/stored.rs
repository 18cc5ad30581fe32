//! The stored format, version 1: a JSON manifest and one blob per layer, so that a stage fetches only its own layers.
//!
//! Blobs and manifests are named by their BLAKE3 hash, as in the blob store. The manifest lists the hashes of the
//! blobs, so its own hash identifies a version of an adapter. `docs/design/adapter-format.md` specifies the bytes.

mod blob;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    ops::{Bound, RangeBounds},
};

use serde::{Deserialize, Serialize};

use crate::{Adapter, AdapterError, BaseModel, LayerAdapter, Metadata, error::invalid};

/// The version of the format that this code writes.
pub(crate) const VERSION: u32 = 1;

/// The largest manifest. Token counts for 128 layers of 1024 experts take under 3 MiB.
pub const MANIFEST_BYTES_MAX: usize = 4 << 20;

/// The largest blob of a layer.
pub const LAYER_BYTES_MAX: u64 = 4 << 30;

/// Describes a stored adapter and lists its blobs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Manifest {
    version: u32,
    pub base: BaseModel,
    pub metadata: Metadata,
    /// The layers that have updates, in ascending order.
    pub layers: Vec<LayerEntry>,
}

/// The blob of one layer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerEntry {
    /// The layer's index in the model.
    pub layer: usize,
    /// BLAKE3 of the blob.
    #[serde(with = "hex")]
    pub hash: [u8; 32],
    /// The size of the blob, which is also close to the layer's size in memory.
    pub bytes: u64,
    /// The routed experts that have updates, in ascending order.
    pub experts: Vec<u16>,
}

impl Adapter {
    /// The manifest, and the blobs in the order of its `layers`. Equal adapters give equal bytes.
    pub fn encode(&self) -> (Manifest, Vec<Vec<u8>>) {
        let mut layers = Vec::new();
        let mut blobs = Vec::new();
        for (index, layer) in self.layers.iter().filter(|(_, layer)| !layer.is_empty()) {
            let blob = layer.encode();
            let mut experts: Vec<_> = layer.pairs().filter_map(|(target, _)| target.expert()).collect();
            experts.dedup();
            layers.push(LayerEntry { layer: *index, hash: hash(&blob), bytes: blob.len() as u64, experts });
            blobs.push(blob);
        }
        (Manifest { version: VERSION, base: self.base.clone(), metadata: self.metadata.storable(), layers }, blobs)
    }
}

impl Metadata {
    /// A copy without non-finite numbers, which JSON cannot hold.
    pub(crate) fn storable(&self) -> Self {
        let mut metadata = self.clone();
        metadata.figures.retain(|_, value| value.is_finite());
        metadata.alpha = if self.alpha.is_finite() { self.alpha } else { 0.0 };
        metadata
    }
}

impl Manifest {
    /// The bytes to store. Their [`hash`] is the id of this version of the adapter.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a manifest has only string and integer keys")
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, AdapterError> {
        #[derive(Deserialize)]
        struct Versioned {
            version: u32,
        }
        if bytes.len() > MANIFEST_BYTES_MAX {
            return Err(invalid(format!("its manifest has {} bytes; the limit is {MANIFEST_BYTES_MAX}", bytes.len())));
        }
        let malformed = |error| invalid(format!("malformed manifest: {error}"));
        // Check the version first, since another version may have other fields.
        let Versioned { version } = serde_json::from_slice(bytes).map_err(malformed)?;
        check_version(version)?;
        let manifest: Self = serde_json::from_slice(bytes).map_err(malformed)?;
        if !manifest.layers.is_sorted_by(|a, b| a.layer < b.layer) {
            return Err(invalid("its manifest lists layers twice or out of order"));
        }
        for LayerEntry { layer, bytes, .. } in &manifest.layers {
            if *layer >= manifest.base.layers {
                return Err(invalid(format!("its manifest lists layer {layer} of {}", manifest.base)));
            }
            if *bytes > LAYER_BYTES_MAX {
                return Err(invalid(format!("layer {layer} has {bytes} bytes; the limit is {LAYER_BYTES_MAX}")));
            }
        }
        Ok(manifest)
    }

    /// The total size of the layers' blobs.
    pub fn bytes(&self) -> u64 {
        self.layers.iter().map(|entry| entry.bytes).sum()
    }

    /// Assembles the adapter's layers within `layers` (`..` for all) from the blobs that `read` returns.
    ///
    /// Each blob is verified against its hash. Call [`Adapter::check`] before using the result with a model.
    pub fn load<B: AsRef<[u8]>, E: From<AdapterError>>(
        &self,
        layers: impl RangeBounds<usize>,
        mut read: impl FnMut(&LayerEntry) -> Result<B, E>,
    ) -> Result<Adapter, E> {
        let start = match layers.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match layers.end_bound() {
            Bound::Included(last) => last.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => usize::MAX,
        };
        let range = start..end.min(self.base.layers);
        let mut loaded = BTreeMap::new();
        for entry in self.layers.iter().filter(|entry| range.contains(&entry.layer)) {
            loaded.insert(entry.layer, entry.decode(read(entry)?.as_ref())?);
        }
        Ok(Adapter { base: self.base.clone(), range, metadata: self.metadata.clone(), layers: loaded })
    }
}

impl LayerEntry {
    /// Verifies the blob against this entry, and decodes it.
    pub fn decode(&self, blob: &[u8]) -> Result<LayerAdapter, AdapterError> {
        if blob.len() as u64 != self.bytes || hash(blob) != self.hash {
            return Err(invalid(format!("the blob of layer {} does not match its manifest", self.layer)));
        }
        LayerAdapter::decode(blob)
    }
}

/// The hash that names a blob or an encoded manifest.
pub fn hash(bytes: &[u8]) -> [u8; 32] {
    blake3::hash(bytes).into()
}

fn check_version(version: u32) -> Result<(), AdapterError> {
    match version {
        VERSION => Ok(()),
        _ => Err(AdapterError::Unsupported(format!(
            "it is stored in format version {version}, and this version of coel reads version {VERSION}"
        ))),
    }
}

mod hex {
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub fn serialize<S: Serializer>(hash: &[u8; 32], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&blake3::Hash::from(*hash).to_hex())
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<[u8; 32], D::Error> {
        blake3::Hash::from_hex(String::deserialize(deserializer)?).map(Into::into).map_err(D::Error::custom)
    }
}
