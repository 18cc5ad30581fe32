//! Registers a model from the weights on this node's disk after the log was lost or the node has changed mesh.
//!
//! The manifest is itself a blob, so the disk identifies the model and its blobs. The calibration was only in the log,
//! so all experts count as equally popular until the checkpoint is imported again.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use coel_api::service::ModelInfo;
use coel_base::system::run_blocking;
use coel_store::{
    AttachedManifest, Blobs, EncoderEntry, Manifest, MeshState, Model, ModelDetails, ModelId, Preparation, Slices,
    Update,
};
use coel_transfer::exact::ExactBlob;
use tracing::{info, warn};

use super::Importer;
use super::admission::check_fit;
use super::ladder::note::restored;
use super::slices::{SliceBytes, announce, kinds};
use crate::catalog::blob_users::{OnDisk, has_weights, manifest_of, models_on_disk};
use crate::catalog::encoders::{UNKNOWN_GGUF_TOWER, read_note};
use crate::catalog::inventory::fate::Fate;
use crate::catalog::records::{self, Record};
use crate::catalog::registry::{ExtraFilesError, ModelMeta, RegistryError, held_extra_files};
use crate::catalog::unregistered::Unregistered;
use crate::catalog::variants;
use crate::mesh::local::ChangeError;
use crate::mesh::weights::quota::Disk;

/// The name of a model that has no [`Record`].
const NAME: &str = "model";

/// Why no model was restored.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RestoreError {
    #[error(
        "this data folder has no model weights; import its checkpoint (coel model import DIR), or pull it (coel model pull)"
    )]
    NoWeights,
    #[error("this mesh already has its model, '{name}'; nothing has to be restored")]
    HasModel { name: String },
    #[error("this mesh already has its models, '{}'; nothing has to be restored", .names.join("', '"))]
    HasModels { names: Vec<String> },
    #[error(
        "'{name}' is from a former mesh, and this disk does not have all of its weights; pull or import it again, which \
         reuses those that it has"
    )]
    Incomplete { name: String },
    /// The model cannot have its name.
    #[error(transparent)]
    Name(ChangeError),
    #[error(transparent)]
    ExtraFiles(ExtraFilesError),
    #[error("an embedding model on this disk cannot be restored; import it again")]
    NoEncoderEntry,
    #[error(transparent)]
    Metadata(#[from] Box<RegistryError>),
    #[error("the record of '{name}' cannot be written: {cause}")]
    Record { name: String, cause: io::Error },
    #[error("the model could not be registered: {0}")]
    NotRegistered(ChangeError),
}

async fn set_variants_aside(importer: &Importer) {
    let node = importer.clone();
    let saved = run_blocking(move || variants::set_aside(&node.data, &node.blobs, &node.view.mesh()));
    if let Err(error) = saved.await {
        warn!(%error, "cannot save a model whose id the mesh has given to another");
    }
}

/// The names of the models that this node has from another mesh or from a lost log.
pub(crate) async fn brought(importer: &Importer) -> Vec<String> {
    set_variants_aside(importer).await;
    let node = importer.clone();
    run_blocking(move || {
        let mut models = records::unlisted(&node.data, &node.view.mesh(), node.view.node());
        models.retain(|(id, record, fate)| {
            let manifest = manifest_of(*id, record.attached, &node.blobs, None);
            *fate == Fate::Kept && manifest.is_some_and(|manifest| has_weights(&manifest, &node.blobs))
        });
        let aliases = records::brought_names(&node.data, &node.view.mesh());
        let model_names = models.into_iter().map(|(_, record, _)| record.name);
        model_names.chain(aliases.into_iter().map(|(_, name)| name)).collect()
    })
    .await
}

/// Registers every unregistered model on this disk, so that `gc` and the disk quota keep their weights. The model with
/// the most experts on this node gets `name`, and is returned. The command prints `notes`.
///
/// # Errors
/// No model can be restored, or the one that gets `name` cannot. Other failures are only logged.
pub(crate) async fn restore(
    importer: &Importer,
    name: Option<String>,
    notes: &mut Vec<String>,
) -> Result<ModelInfo, RestoreError> {
    set_variants_aside(importer).await;
    let aliased = restore_names(importer, notes).await;
    // A restored alias counts as success if there is no model to restore.
    if let Some(aliased) = aliased
        && restorable(importer, &importer.view.mesh()).await.is_empty()
    {
        return Ok(aliased);
    }
    let mut tried = BTreeSet::new();
    let mut outcome = restore_next(importer, name.clone(), &mut tried, notes).await;
    if outcome.is_err() && name.is_some() {
        return outcome;
    }
    // A damaged model must not keep the others from being restored.
    while restorable(importer, &importer.view.mesh()).await.iter().any(|model| !tried.contains(&model.id)) {
        let mut other = restore_next(importer, None, &mut tried, notes).await;
        // Return the first success, and report every other result as a note.
        if outcome.is_err() && other.is_ok() {
            std::mem::swap(&mut outcome, &mut other);
        }
        match other {
            Ok(model) => notes.push(format!("also restored '{}'.", model.name)),
            Err(why) => {
                warn!("cannot restore another model on this disk: {why}");
                notes.push(format!("cannot restore another model on this disk: {why}"));
            }
        }
    }
    outcome
}

/// Registers the model that had `name`, if this disk has all of its parts. The other models stay unlisted.
pub(crate) async fn restore_whole(
    importer: &Importer,
    name: &str,
    notes: &mut Vec<String>,
) -> Result<ModelInfo, RestoreError> {
    set_variants_aside(importer).await;
    let data = importer.data.clone();
    let asked = name.to_owned();
    let wanted = run_blocking(move || records::named(&data, &asked)).await.map(|(id, _)| id);
    let found = restorable(importer, &importer.view.mesh()).await;
    if !found.iter().any(|model| Some(model.id) == wanted && model.is_whole()) {
        return Err(RestoreError::Incomplete { name: name.to_owned() });
    }
    let mut others = found.iter().map(|model| model.id).filter(|id| Some(*id) != wanted).collect();
    restore_next(importer, None, &mut others, notes).await
}

/// Makes aliases of the names that listed models had in another mesh, and returns one of them.
async fn restore_names(importer: &Importer, notes: &mut Vec<String>) -> Option<ModelInfo> {
    let node = importer.clone();
    let names = run_blocking(move || records::brought_names(&node.data, &node.view.mesh())).await;
    let mut restored = None;
    for (id, name) in names {
        match importer.view.update_or_local(Update::Alias { name: name.clone(), model: Some(id) }).await {
            Ok(_) => {
                notes.push(format!("the mesh already has the weights of '{name}', so that is now an alias."));
                restored = Some(ModelInfo { id: id.to_string(), name });
            }
            Err(why) => notes.push(format!("cannot restore the name '{name}': {why}")),
        }
    }
    restored
}

/// The models of [`find`] that are neither registered nor about to be purged.
async fn restorable(importer: &Importer, log: &MeshState) -> Vec<Found> {
    let blobs = importer.blobs.clone();
    let mut found = run_blocking(move || find(&blobs)).await;
    let is_mesh_empty = log.models.is_empty();
    let node = importer.view.node();
    let disk = Disk::of(&importer.view, importer.blobs.clone(), importer.fetcher.clone());
    let mut purged = Vec::new();
    for (id, removed) in &log.removed {
        if removed.awaits(node) && disk.may_delete(records::fate_of(&importer.data, log, node, *id)).await {
            purged.push(*id);
        }
    }
    found.retain(|model| {
        let is_purged = purged.contains(&model.id);
        let is_registered = log.ids().any(|(id, _)| id == model.id || model.attached.is_some_and(|it| it.id == id));
        let has_parts = model.experts + model.trunk > 0;
        !is_registered && !is_purged && (is_mesh_empty || has_parts)
    });
    found
}

/// Registers one model that is not in `tried`, and adds it to that set even if it fails.
async fn restore_next(
    importer: &Importer,
    name: Option<String>,
    tried: &mut BTreeSet<ModelId>,
    notes: &mut Vec<String>,
) -> Result<ModelInfo, RestoreError> {
    let log = importer.view.mesh();
    let mut found = restorable(importer, &log).await;
    found.retain(|model| !tried.contains(&model.id));
    // The last model has the most experts on this node.
    let Some(Found { id, attached, manifest, manifest_bytes, experts, .. }) = found.pop() else {
        let mut names: Vec<_> = log.registrations().map(|(_, model)| model.name.clone()).collect();
        return Err(match names.len() {
            0 => RestoreError::NoWeights,
            1 => RestoreError::HasModel { name: names.remove(0) },
            _ => RestoreError::HasModels { names },
        });
    };
    tried.insert(id);
    let record = records::read(&importer.data, id);
    let recorded_name = record.as_ref().map_or(NAME, |record| record.name.as_str());
    let name = name.unwrap_or_else(|| free_name(&log, id, recorded_name));
    let allowed = log.check_registration(id, &name);
    allowed.map_err(|refusal| RestoreError::Name(ChangeError::Refused(refusal)))?;
    let _tracker = importer.blobs.track();
    importer.blobs.mark_used(manifest.blobs().map(|blob| blob.id));
    let data = importer.data.clone();
    let registered_manifest = manifest.clone();
    let mut details = ModelDetails::default();
    let (files, ladder, noted_encoder) = run_blocking(move || {
        (held_extra_files(&data, id), restored(&data, id, &registered_manifest), read_note(&data, id))
    })
    .await;
    // Prefer the record, because replaying another mesh's log may have replaced the encoder's note.
    let encoder = record.as_ref().and_then(|record| record.tower.as_deref().cloned()).or(noted_encoder);
    let source = ladder.as_ref().and_then(|ladder| ladder.rung(ladder.registered())?.location.clone());
    let mut model = Model { name: name.clone(), manifest_bytes, source, ..Model::default() };
    if let Some(record) = &record {
        details.mtp = record.mtp.clone().filter(|blob| importer.blobs.has(&blob.id));
        details.frame = record.frame.clone().filter(|blob| importer.blobs.has(&blob.id));
        // The provenance of a local import names a node of the former mesh.
        if record.source.is_some() {
            model.source.clone_from(&record.source);
            details.provenance.clone_from(&record.provenance);
            if let Some(provenance) = &mut details.provenance {
                provenance.replaces = None;
            }
        }
    }
    details.files = files.map_err(RestoreError::ExtraFiles)?;
    details.attached = attached.filter(|_| ladder.is_none());
    details.ladder = ladder.map(Arc::new);
    if manifest.architecture == EncoderEntry::PART {
        details.embedder = Some(encoder.ok_or(RestoreError::NoEncoderEntry)?.into());
    } else {
        details.tower = encoder.map(Arc::new);
        prepare_chat_model(importer, id, &model, &mut details, notes).await?;
    }
    if let Some(record) = &record {
        // The log lists the model before its adapters, which must not make a variant of it.
        let adopted = Record { mesh: log.mesh, ..record.clone() };
        let data = importer.data.clone();
        let written = run_blocking(move || records::write(&data, [(id, adopted)].into())).await;
        written.map_err(|cause| RestoreError::Record { name: name.clone(), cause })?;
    }
    let registered = importer.view.update_or_local(Update::RegisterModel { id, model, details }).await;
    registered.map_err(RestoreError::NotRegistered)?;
    if let Some(record) = record {
        restore_aliases_and_adapters(importer, id, record, notes).await;
    }
    importer.view.until_applied_everywhere().await;
    info!(%id, name, held = experts, of = manifest.experts.len(), "restored from the weights on this disk");
    Ok(ModelInfo { id: id.to_string(), name })
}

/// `wanted`, with the same suffix as an import without a quorum gets if that name is taken.
fn free_name(state: &MeshState, id: ModelId, wanted: &str) -> String {
    let model = Model { name: wanted.into(), ..Model::default() };
    let details = ModelDetails::default();
    Unregistered { id, model, details, aliases: [].into(), imported_ms: 0, is_attachment: false }.name_in(state)
}

/// Adds the aliases that are free, and the adapter versions that are on this disk.
async fn restore_aliases_and_adapters(importer: &Importer, model: ModelId, record: Record, notes: &mut Vec<String>) {
    let mut updates = Vec::new();
    for name in record.aliases {
        if importer.view.mesh().find(&name).is_none() {
            updates.push((format!("the alias '{name}'"), Update::Alias { name, model: Some(model) }));
        }
    }
    for (name, mut versions) in record.adapters {
        versions.retain(|version| importer.blobs.has(&version.manifest));
        if versions.is_empty() {
            notes.push(format!("the adapter '{name}' is not on this disk."));
            continue;
        }
        updates.push((format!("the adapter '{name}'"), Update::Adapter { model, name, expect: Vec::new(), versions }));
    }
    for (what, update) in updates {
        if let Err(why) = importer.view.update_or_local(update).await {
            notes.push(format!("cannot restore {what}: {why}"));
        }
    }
}

/// Reads the model's files, and announces its missing slices in `details`.
async fn prepare_chat_model(
    importer: &Importer,
    id: ModelId,
    model: &Model,
    details: &mut ModelDetails,
    notes: &mut Vec<String>,
) -> Result<(), RestoreError> {
    let meta = importer.registry.obtain_with(id, model, details, &[]).await.map_err(Box::new)?;
    if details.tower.is_none() && meta.sizes.spec().is_gguf() {
        warn!(model = model.name, "{UNKNOWN_GGUF_TOWER}");
        notes.push(format!("'{}': {UNKNOWN_GGUF_TOWER}.", model.name));
    }
    let blobs = importer.blobs.clone();
    let seen = meta.clone();
    if let Some(announced) = run_blocking(move || missing_slices(&blobs, &seen)).await {
        details.preparation = Some(Preparation::new(importer.view.node(), &announced).into());
        importer.registry.obtain_with(id, model, details, &[]).await.map_err(Box::new)?;
    }
    let node = importer.clone();
    let name = model.name.clone();
    // Restore the model even if it does not fit: nothing has to be downloaded, and registering it protects its weights
    // from deletion.
    if let Err(why) = run_blocking(move || check_fit(&node, &name, &meta.sizes, true)).await {
        warn!("{why}");
        notes.push(why.to_string());
    }
    Ok(())
}

/// The lengths of the missing slices, if the log was lost before the model was sliced and all its exact weights are on
/// this disk.
fn missing_slices(blobs: &Blobs, meta: &ModelMeta) -> Option<Vec<SliceBytes>> {
    let is_sliced = meta.manifest.slices().any(|slices| slices.base.is_some());
    if meta.manifest.format != coel_store::MANIFEST_FORMAT || is_sliced {
        return None;
    }
    let each = kinds(&meta.manifest).into_iter().zip(meta.manifest.slices());
    let parts = each.map(|(kind, slices)| ExactBlob::open(blobs, &slices.exact).ok()?.part(kind).ok());
    let parts = parts.collect::<Option<Vec<_>>>()?;
    let announced = announce(meta.sizes.spec(), &parts);
    announced.iter().any(Option::is_some).then_some(announced)
}

/// A model on this disk, and how many of its parts are here.
struct Found {
    id: ModelId,
    attached: Option<AttachedManifest>,
    manifest: Arc<Manifest>,
    manifest_bytes: u64,
    experts: usize,
    trunk: usize,
}

impl Found {
    fn is_whole(&self) -> bool {
        self.experts == self.manifest.experts.len() && self.trunk == self.manifest.trunk.len()
    }
}

/// The models on this disk, in ascending order of local experts and then of local trunk parts.
fn find(blobs: &Blobs) -> Vec<Found> {
    let count = |OnDisk { id, attached, manifest }| {
        let trunk = manifest.trunk.iter().filter(|part| is_held(blobs, &part.slices)).count();
        let experts = manifest.experts.values().filter(|slices| is_held(blobs, slices)).count();
        Some(Found {
            id,
            attached,
            manifest,
            manifest_bytes: blobs.bytes(&coel_store::BlobId(id.0)).ok()?,
            experts,
            trunk,
        })
    };
    let mut found: Vec<_> = models_on_disk(blobs).into_iter().filter_map(count).collect();
    found.sort_by_key(|model| (model.experts, model.trunk, model.id));
    found
}

/// Whether a part is on this disk at any precision.
fn is_held(blobs: &Blobs, slices: &Slices) -> bool {
    blobs.has(&slices.exact.id) || slices.base.as_ref().is_some_and(|base| blobs.has(&base.id))
}
