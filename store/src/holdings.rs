//! A bitmap of the weight blobs on a node's disk, for gossip.

use serde::{Deserialize, Serialize};

use crate::ids::{BlobId, ModelId};
use crate::manifest::{Manifest, Slice, Slices};

/// Maximum bitmap size, enough for 65,536 experts and small enough that two bitmaps fit in a gossip advert. A larger
/// model is assumed to be available everywhere.
const BITS_BYTES_MAX: usize = 24 << 10;
const SLICES: [Slice; 3] = [Slice::Exact, Slice::Base, Slice::Refine];

/// The expert and trunk blobs of one model that a node stores.
///
/// A damaged blob still counts. It was not evicted, so it should be reported as a fault rather than change the plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holdings {
    model: ModelId,
    /// Three bits for each expert in the order of the manifest: exact, base, refine.
    #[serde(with = "serde_bytes")]
    bits: Vec<u8>,
    /// The same for each part of the trunk.
    #[serde(default, with = "serde_bytes")]
    trunk: Vec<u8>,
}

impl Holdings {
    /// Builds the bitmap from `has`. Returns `None` if it would be too large to gossip.
    pub fn of(model: ModelId, manifest: &Manifest, has: impl Fn(&BlobId) -> bool) -> Option<Self> {
        let fits = SLICES.len() * manifest.experts.len() <= 8 * BITS_BYTES_MAX;
        fits.then(|| Self {
            model,
            bits: bits_of(manifest.experts.values(), &has),
            trunk: bits_of(manifest.trunk.iter().map(|part| &part.slices), &has),
        })
    }

    /// The model whose experts these are.
    pub fn model(&self) -> ModelId {
        self.model
    }

    /// Whether the node holds this slice of the expert at `index` in the order of the manifest.
    pub fn has(&self, index: usize, slice: Slice) -> bool {
        is_set(&self.bits, index, slice)
    }

    /// Whether the node holds this slice of the trunk part at `index` in the order of the manifest.
    pub fn has_trunk(&self, index: usize, slice: Slice) -> bool {
        is_set(&self.trunk, index, slice)
    }
}

fn bits_of<'a>(parts: impl ExactSizeIterator<Item = &'a Slices>, has: impl Fn(&BlobId) -> bool) -> Vec<u8> {
    let mut bits = vec![0u8; (SLICES.len() * parts.len()).div_ceil(8)];
    let blobs = parts.flat_map(|slices| [Some(&slices.exact), slices.base.as_ref(), slices.refine.as_ref()]);
    for (at, blob) in blobs.enumerate() {
        let is_held = blob.is_some_and(|blob| has(&blob.id));
        bits[at / 8] |= u8::from(is_held) << (at % 8);
    }
    bits
}

fn is_set(bits: &[u8], index: usize, slice: Slice) -> bool {
    let at = SLICES.len() * index + SLICES.iter().position(|one| *one == slice).unwrap_or(0);
    bits.get(at / 8).is_some_and(|byte| byte >> (at % 8) & 1 == 1)
}
