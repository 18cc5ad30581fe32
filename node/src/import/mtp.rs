//! Adds a checkpoint's MTP layer to its model, as one blob outside the manifest. A failure never fails the import.

use std::sync::Arc;

use coel_placement::size::Size;
use coel_store::{Attachment, BlobEntry, ModelDetails, ModelId};
use coel_weights::checkpoint::Checkpoint;
use coel_weights::parts::Part;
use tracing::warn;

use super::ahead::Ahead;
use super::cut::Cut;
use super::pull::download::download_part;
use super::turn::Turn;
use super::{ImportError, Importer};
use crate::catalog::cloud::checkpoint::CloudCheckpoint;

pub(super) const LAYER: &str = "the multi-token prediction layer";
const LEFT_OUT: &str = "the multi-token prediction layer is left out";

fn blob_bytes(part: &Part) -> u64 {
    part.header().len() as u64 + part.data_bytes()
}

pub(super) fn part_of(checkpoint: &Checkpoint) -> Option<Part> {
    let part = checkpoint.mtp_part()?;
    if blob_bytes(&part) > ModelDetails::MTP_BYTES_MAX {
        warn!("{LEFT_OUT}: it is larger than {}", Size(ModelDetails::MTP_BYTES_MAX));
        return None;
    }
    Some(part)
}

/// Hashes the layer in place. Blocks.
pub(super) fn hash(importer: &Importer, checkpoint: &Checkpoint) -> Option<Arc<BlobEntry>> {
    let part = part_of(checkpoint)?;
    let hashed = Cut::of_files(checkpoint.weight_files(), vec![part], &importer.blobs)
        .and_then(|cut| cut.run(&Ahead::default(), &mut |_, _, _| (), &|| importer.stopping.is_cancelled()));
    let slices = hashed.inspect_err(|error| warn!("{LEFT_OUT}: {error}")).ok()?.pop()?;
    Some(slices.exact.into())
}

/// Downloads a registered model's MTP layer to this node, unless a live member already has it.
pub(super) async fn pull(importer: &Importer, checkpoint: &Arc<CloudCheckpoint>, model: ModelId, turn: &Turn) {
    let Some(part) = part_of(checkpoint.headers()) else { return };
    let known = importer.view.mesh().record(model).details.mtp.as_ref().map(|blob| blob.id);
    let noted = importer.blobs.noted(&checkpoint.part_key(&part)).ok().flatten().map(|slices| slices.exact.id);
    // If the downloaded blob differs from the registered one, this pull has repaired the layer and must attach it.
    if let Some(id) = known
        && noted.is_none_or(|noted| noted == id)
        && (importer.blobs.has(&id) || importer.disk().held_by_peers(&[id]).await.values().any(|it| it.contains(&id)))
    {
        return;
    }
    let pulled = async {
        let blobs = download_part(importer, importer.pulled.clone(), checkpoint, &part, LAYER, 0, turn).await?;
        if noted.is_none() && checkpoint.location().is_on_hub() && checkpoint.cached_files(&part).is_none() {
            turn.note("the multi-token prediction layer is unchecked, because it was downloaded on its own");
        }
        importer.attach(model, Attachment::Mtp(blobs.exact.into())).await.map_err(ImportError::Change)
    };
    if let Err(why) = pulled.await {
        turn.note(&format!("{LEFT_OUT}: {why}"));
    }
}
