//! Compares a remote checkpoint with known blobs by their chunk hashes. A sample can only show that they differ.

use std::collections::BTreeSet;

use coel_store::{BlobEntry, CHUNK_BYTES, Manifest};
use coel_weights::layout::tables::table_layer;
use coel_weights::parts::Part;

use super::error::DownloadError;
use crate::catalog::cloud::checkpoint::CloudCheckpoint;
use crate::catalog::progress::Phase;
use crate::import::ImportError;
use crate::import::cut::{are_parts_of, slices_in};
use crate::import::turn::Turn;

/// Maximum number of parts from which a random chunk is compared.
const COMPARED: usize = 16;
/// The limit for a local folder, where sampling costs no download.
const COMPARED_LOCALLY: usize = 256;

/// Whether a checkpoint appears to be the model of `manifest`: its parts have the same lengths, and all sampled chunks
/// match.
pub(super) async fn is_like(checkpoint: &CloudCheckpoint, manifest: &Manifest) -> Result<bool, ImportError> {
    let parts = checkpoint.parts();
    if !are_parts_of(manifest, parts) {
        return Ok(false);
    }
    let is_local = checkpoint.location().folder().is_some();
    let exact = |part: &Part| Some(&slices_in(manifest, &part.kind)?.exact);
    let compared_max = if is_local { COMPARED_LOCALLY } else { COMPARED };
    for part in parts.iter().step_by(parts.len().div_ceil(compared_max)) {
        let blob = exact(part).ok_or(DownloadError::InconsistentManifest)?;
        if !has_chunk_of(checkpoint, part, blob).await? {
            return Ok(false);
        }
    }
    // A merged adapter changes only a few tensors of each layer, or the head, which random chunks often miss.
    let is_adaptable = |part: &&Part| part.expert().is_none() && table_layer(&part.kind.to_string()).is_none();
    let trunk: Vec<_> = parts.iter().filter(is_adaptable).collect();
    let is_sampled = |index: &usize| is_local || [trunk.len() / 2, trunk.len() - 1].contains(index);
    for part in (0..trunk.len()).filter(is_sampled).map(|index| trunk[index]) {
        for chunk in first_chunks(part) {
            let blob = exact(part).ok_or(DownloadError::InconsistentManifest)?;
            if !has_chunk(checkpoint, part, blob, chunk).await? {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// The chunks of the part's blob in which a tensor starts.
fn first_chunks(part: &Part) -> BTreeSet<u32> {
    let mut chunks = BTreeSet::new();
    let mut offset = part.header().len() as u64;
    for tensor in &part.tensors {
        chunks.insert((offset / CHUNK_BYTES as u64) as u32);
        offset += tensor.bytes;
    }
    chunks
}

/// Whether every chunk of the checkpoint matches `manifest`. This reads all weights, so it is for local folders.
pub(super) async fn is_equal(
    checkpoint: &CloudCheckpoint,
    manifest: &Manifest,
    turn: &Turn,
) -> Result<bool, ImportError> {
    let total = checkpoint.parts().iter().map(Part::data_bytes).sum();
    let mut done = 0;
    for part in checkpoint.parts() {
        let Some(slices) = slices_in(manifest, &part.kind) else { return Ok(false) };
        for chunk in 0..slices.exact.chunks.len() as u32 {
            if !has_chunk(checkpoint, part, &slices.exact, chunk).await? {
                return Ok(false);
            }
        }
        done += part.data_bytes();
        turn.set(&Phase::bytes("hashing weights"), done, total);
    }
    Ok(true)
}

/// Whether a random chunk of the remote part matches `exact`.
pub(super) async fn has_chunk_of(
    checkpoint: &CloudCheckpoint,
    part: &Part,
    exact: &BlobEntry,
) -> Result<bool, ImportError> {
    has_chunk(checkpoint, part, exact, rand::random_range(0..exact.chunks.len().max(1)) as u32).await
}

async fn has_chunk(
    checkpoint: &CloudCheckpoint,
    part: &Part,
    exact: &BlobEntry,
    chunk: u32,
) -> Result<bool, ImportError> {
    let Some(bytes) = exact.chunk_bytes(chunk) else { return Ok(true) };
    let start = u64::from(chunk) * CHUNK_BYTES as u64;
    let read = checkpoint.read_whole(part, start..start + bytes as u64).await?;
    Ok(exact.chunk_matches(chunk, &read))
}
