//! Computes a blob's hash from the hashes of its chunks.
//!
//! BLAKE3 is a Merkle tree, and each chunk is one of its subtrees. A subtree's chaining value verifies the chunk's
//! content and position, and the values combine to the blob's hash, so the data is hashed only once.

use super::CHUNK_BYTES;
use crate::ids::BlobId;
use blake3::hazmat::{HasherExt, Mode, left_subtree_len, merge_subtrees_non_root, merge_subtrees_root};

/// A chunk's chaining value, or the blob's hash if there is only one chunk.
pub type ChunkValue = [u8; 32];

/// A hasher for chunk `index` of a blob.
pub fn hasher(index: u32) -> blake3::Hasher {
    let mut hasher = blake3::Hasher::new();
    hasher.set_input_offset(u64::from(index) * CHUNK_BYTES as u64);
    hasher
}

/// The chaining value of chunk `index` in a multi-chunk blob.
pub fn value(index: u32, bytes: &[u8]) -> ChunkValue {
    hasher(index).update(bytes).finalize_non_root()
}

/// The id of a blob of this size, given one value per chunk.
pub fn root(bytes: u64, values: &[ChunkValue]) -> BlobId {
    match values {
        [] => BlobId::of(&[]),
        [only] => BlobId(*only),
        _ => {
            let (left, right) = halves(bytes, values);
            BlobId(*merge_subtrees_root(&left, &right, Mode::Hash).as_bytes())
        }
    }
}

fn halves(bytes: u64, values: &[ChunkValue]) -> (ChunkValue, ChunkValue) {
    let left_bytes = left_subtree_len(bytes);
    let (left, right) = values.split_at((left_bytes / CHUNK_BYTES as u64) as usize);
    (merged(left_bytes, left), merged(bytes - left_bytes, right))
}

fn merged(bytes: u64, values: &[ChunkValue]) -> ChunkValue {
    if let [value] = values {
        return *value;
    }
    let (left, right) = halves(bytes, values);
    merge_subtrees_non_root(&left, &right, Mode::Hash)
}
