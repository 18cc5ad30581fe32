//! Imports encoders from local files, and registers embedding models and rerankers.
//!
//! An encoder's weights are one blob, which is neither sliced nor calibrated. A tower that cannot be used never fails
//! the import of its model.

use std::sync::Arc;

use coel_api::service::ModelInfo;
use coel_base::system::run_blocking;
use coel_encoder::text::EmbedderConfig;
use coel_os::process::trim_heap;
use coel_placement::size::Size;
use coel_store::{BlobEntry, EncoderEntry, Model, ModelDetails};
use coel_weights::checkpoint::Checkpoint;
use futures::FutureExt;
use tracing::info;

use super::admission::ImportContext;
use super::ahead::Ahead;
use super::cut::{Cut, CutError};
use super::identity::Tower;
use super::mirrors::update_note;
use super::ollama::{OllamaError, OllamaModel};
use super::registration::{id_of, put, put_manifest};
use super::staging::stage;
use super::turn::Turn;
use super::{ImportError, Importer, names};
use crate::catalog::encoder_files::{EncoderError, Files, FoundEncoder, projector_beside};
use crate::catalog::inventory::succession::predecessor;
use crate::catalog::progress::Phase;

/// Hashes the weights in place. Blocks.
fn hash(importer: &Importer, found: &FoundEncoder, turn: &Turn) -> Result<EncoderEntry, CutError> {
    let hashed = Cut::of_files(&found.paths, vec![found.part.clone()], &importer.blobs)
        .and_then(|cut| cut.run(&Ahead::default(), &mut turn.progress(), &|| importer.stopping.is_cancelled()));
    Ok(found.entry(hashed?.remove(0).exact))
}

/// The tower in the model's own files, or else the one in its projector file. Blocks.
pub(super) fn find_tower(
    model: &Checkpoint,
    ollama: Option<&OllamaModel>,
) -> Result<Option<FoundEncoder>, ImportError> {
    let own = FoundEncoder::tower(model, None);
    if matches!(own, Ok(Some(_))) || !model.is_gguf() {
        return Ok(own?);
    }
    let projector = match ollama {
        Some(ollama) => ollama.projector.clone().transpose().map_err(OllamaError::Layer)?,
        None => projector_beside(model.dir()),
    };
    match projector {
        Some(path) => FoundEncoder::tower(model, Some(&path)).map_err(|cause| ImportError::Projector { path, cause }),
        None => Ok(own?),
    }
}

/// Finds and hashes the model's tower. Blocks.
pub(super) fn import_tower(
    importer: &Importer,
    model: &Checkpoint,
    ollama: Option<&OllamaModel>,
    turn: &Turn,
) -> Tower {
    let import = || {
        let Some(found) = find_tower(model, ollama)? else { return Ok(Tower::Absent) };
        let entry = hash(importer, &found, turn)?;
        let is_separate = ollama.is_none() && found.paths != model.weight_files();
        note_tower(&entry, found.paths[0].to_str().filter(|_| is_separate), turn);
        Ok::<_, ImportError>(Tower::Found(entry.into()))
    };
    import().inspect_err(|why| note_no_tower(why, turn)).unwrap_or(Tower::Unusable)
}

pub(super) fn note_tower(tower: &EncoderEntry, file: Option<&str>, turn: &Turn) {
    let from = file.map(|file| format!(" from {file}")).unwrap_or_default();
    turn.note(&format!("the model takes images, with a vision tower of {}{from}", Size(tower.weights.bytes)));
}

pub(super) fn note_no_tower(why: &ImportError, turn: &Turn) {
    turn.note(&format!("the vision tower, which only images need, is left out: {why}"));
}

/// Imports the embedding model or reranker that `context` has located.
pub(super) async fn import_embedder(
    importer: &Importer,
    found: FoundEncoder,
    context: ImportContext,
    turn: &Turn,
) -> Result<ModelInfo, ImportError> {
    let (importing, _guard) = importer.guarded();
    let shown = turn.clone();
    let (entry, found) = run_blocking(move || hash(&importing, &found, &shown).map(|entry| (entry, found))).await?;
    let frame = super::frame::of_embedder(importer, &found, &entry, None, turn).await;
    register_embedder(importer, entry, found.files, frame, context, turn).await
}

/// Registers an embedding model whose weights are on the mesh's disks, and replaces its previous version.
pub(super) async fn register_embedder(
    importer: &Importer,
    mut entry: EncoderEntry,
    files: Files,
    frame: Option<Arc<BlobEntry>>,
    mut context: ImportContext,
    turn: &Turn,
) -> Result<ModelInfo, ImportError> {
    // Checking a multilingual tokenizer leaves hundreds of megabytes in the heap.
    run_blocking(trim_heap).await;
    let state = importer.view.mesh();
    let manifest = entry.manifest();
    let config = EmbedderConfig::from_json(entry.config.as_bytes()).map_err(EncoderError::from)?;
    let id = id_of(&manifest)?;
    context.provenance.replaces = predecessor(&state, &context.origin);
    let known = state.record(id).details.embedder.as_ref();
    // The version to replace. There is none if this version is already registered.
    let old = context.provenance.replaces.filter(|_| known.is_none());
    if known.is_some() {
        context.check_duplicate(&state, id)?;
    }
    if old.is_some() {
        context.check_room_for_heir(&state)?;
    } else {
        let registered_id = known.map(|_| id);
        context.check_name_for(importer, registered_id.as_slice())?;
    }
    // A local copy of a pulled model leaves its cloud source in place.
    if entry.source.is_none()
        && let Some(known) = known
    {
        entry.clone_from(known);
    }
    let registered_name = state.registration(old.unwrap_or(id)).map(|model| &model.name);
    let name = context.asked.as_ref().or(registered_name).unwrap_or(&context.called).clone();
    let blobs = importer.blobs.clone();
    let listed = manifest.clone();
    let stored = run_blocking(move || {
        files.values().try_for_each(|bytes| put(&blobs, bytes))?;
        put_manifest(&blobs, &listed)
    });
    let manifest_bytes = stored.await?.bytes;
    let source = entry.source.clone();
    let staged = match old {
        Some(old) => stage(importer, old, None, &manifest, turn).boxed().await,
        None => Ok(Vec::new()),
    };
    let _links = staged.map_err(|cause| ImportError::not_updated(&name, cause))?;
    // The log removes the old version at once, unless an alias from another source keeps it.
    if let Some(retired) = old.or(context.merged_into(&state, id))
        && context.heir(&state).is_none()
    {
        turn.set(&Phase::new("waiting for the old version's requests"), 0, 0);
        importer.imports.drain(retired).await;
    }
    let model = Model { name: name.clone(), manifest_bytes, source, ..Model::default() };
    let mut details = ModelDetails {
        embedder: Some(entry.into()),
        provenance: context.provenance_of(importer, id),
        frame,
        ..ModelDetails::default()
    };
    context.drop_foreign_frame(&importer.view.mesh(), id, &mut details);
    let movable = context.movable_alias.clone();
    Box::pin(names::commit_registration(importer, id, model, details, movable, turn)).await?;
    info!(%id, name, "registered");
    let (kind, route, advice) = if config.is_reranker() {
        ("a reranker".into(), "rerank", "")
    } else {
        let kind = format!("an embedding model of {} dimensions", config.dimensions());
        (kind, "embeddings", "; vectors that were stored before may no longer match")
    };
    turn.note(&format!("{name} is {kind}, for inputs of up to {} tokens at /v1/{route}", config.tokens_max));
    if let Some(old) = old {
        turn.note(&(update_note(&name, old, context.heir(&state).as_deref()) + advice));
    }
    importer.view.until_applied_everywhere().await;
    Ok(ModelInfo { id: id.to_string(), name })
}
