//! Registers a model again whose weights lie on this node's disk, where the log that knew of it is lost.
//!
//! The manifest is a blob like others, so the disk says which model it is and which blobs belong to it. What was measured on the model was in
//! the log only: without it all experts count as equally popular. A later import of the checkpoint measures them.

use coel_store::{BlobId, Blobs, Manifest, Model, ModelDetails, ModelId, Slices, Update};
use tracing::info;

use super::Importer;
use crate::base::system::run_blocking;
use crate::catalog::registry::{held_extra_files, held_manifest};
use crate::placement::model_to_serve;
use coel_api::service::ModelInfo;

/// How every encoded manifest begins.
const BEGINNING: &[u8] = b"\xa5\x66format";
const NAME: &str = "model";

/// Registers the model of which this node has most experts, under `name`.
///
/// # Errors
/// In words: why there is none, or why the mesh does not take it, and what to do.
pub async fn restore(importer: &Importer, name: Option<String>) -> Result<ModelInfo, String> {
    importer.view.quorum_lost().map_or(Ok(()), Err)?;
    if let Some((_, model)) = model_to_serve(&importer.view.state()) {
        return Err(format!("this mesh has its model, '{}'; nothing has to be restored", model.name));
    }
    let blobs = importer.blobs.clone();
    let found = run_blocking(move || find(&blobs)).await;
    let (id, manifest_bytes, manifest) = found.ok_or(
        "this data folder has no model weights; import its checkpoint (coel model import DIR), or pull it (coel \
         model pull)",
    )?;
    let held = manifest.experts.values().filter(|slices| is_held(&importer.blobs, slices)).count();
    let name = name.unwrap_or_else(|| NAME.into());
    let model = Model { name: name.clone(), manifest_bytes, ..Model::default() };
    let (data, mut details) = (importer.data.clone(), ModelDetails::default());
    details.files = run_blocking(move || held_extra_files(&data, id)).await?;
    importer.registry.obtain_with(id, &model, &details.files, &[]).await.map_err(|error| error.to_string())?;
    let registered = importer.view.update(Update::RegisterModel { id, model, details }).await;
    registered.map_err(|error| format!("the model could not be registered: {error}"))?;
    info!(%id, name, held, of = manifest.experts.len(), "restored from the weights on this disk");
    Ok(ModelInfo { id: id.to_string(), name })
}

/// The model of which most experts are here, or else most trunk parts, with its manifest and the length of that.
fn find(blobs: &Blobs) -> Option<(ModelId, u64, Manifest)> {
    let could_be = |blob: &BlobId| blobs.read_chunk(blob, 0).is_ok_and(|chunk| chunk.starts_with(BEGINNING));
    let manifests = blobs.list().ok()?.into_iter().filter(|(blob, _)| could_be(blob)).filter_map(|(blob, bytes)| {
        let id = ModelId(blob.0);
        Some((id, bytes, Manifest::decode_as(&held_manifest(blobs, id)?, id).ok()?))
    });
    manifests.max_by_key(|(id, _, manifest)| {
        let trunk = manifest.trunk.iter().filter(|part| is_held(blobs, &part.slices)).count();
        (manifest.experts.values().filter(|slices| is_held(blobs, slices)).count(), trunk, *id)
    })
}

/// Whether a part lies here at any precision.
fn is_held(blobs: &Blobs, slices: &Slices) -> bool {
    blobs.has(&slices.exact.id) || slices.base.as_ref().is_some_and(|base| blobs.has(&base.id))
}
