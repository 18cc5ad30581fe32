//! Downloads a remote checkpoint across the mesh's nodes, one copy in total, and registers it.
//!
//! The node that received the command (the puller) divides the parts into `batches`, and assigns them to download
//! `lanes` on itself and on each helping `member`. [`part`] downloads a batch, [`helper`] serves another member's pull,
//! and [`wire`] is the protocol between puller and helper. Meanwhile `verify` hashes the files, and `download` fetches
//! damaged files again.
//!
//! Invariants: every intact file is pulled once; an interrupted pull resumes with the parts on any of the nodes;
//! nothing is registered before all parts have arrived and every published hash has matched.

mod batches;
pub(super) mod download;
mod encoders;
mod guesses;
pub mod helper;
mod lanes;
mod likeness;
mod member;
pub mod part;
mod sha256;
mod spot_checks;
mod verify;
pub mod wire;

use std::sync::Arc;
use std::time::Instant;

use coel_cloud::Location;
use coel_model::text::model::TextModel;
use coel_store::internal::{Provenance, Rung};
use coel_store::{BlobEntry, Manifest, Model, ModelDetails, ModelId, Slices, Update};
use tracing::{debug, instrument, warn};

use super::admission::{ImportContext, KnownModel};
use super::cut::{are_parts_of, slices_in};
use super::encoders::{NO_LADDER, note_no_tower};
use super::files::Files;
use super::registration::{add_source_alias, update_extra_files};
use super::source::default_name;
use super::turn::Turn;
use super::{Hashed, ImportError, ImportProgress, Importer, Until, ladder, load_text, read_files, register};
use crate::base::system::run_blocking;
use crate::catalog::cloud::checkpoint::{CloudCheckpoint, HeaderRead, unchecked_notice};
use crate::catalog::truncated::lacks_last_layer;
use crate::mesh::consensus::updates::UpdateError;
use coel_api::service::ModelInfo;
use download::{Download, Downloaded, Slicing};
use encoders::{Checked, attach_tower, pull_embedder, pull_tower};
use guesses::Guesses;
use likeness::is_like;

const RECHECKING: &str = "pulling weights to check them, bytes";

/// Pulls and registers the model at `location`, and returns once it is sliced and calibrated. Without a `name`, a known
/// model keeps its name, and a new one is named after `location`.
///
/// # Errors
/// A message that gives the problem with the checkpoint, the cloud, the budget or the mesh, and the remedy. Downloaded
/// parts are kept.
pub async fn pull(
    importer: &Importer,
    location: &Location,
    name: Option<String>,
    progress: impl FnMut(&str, u64, u64) + Send + 'static,
) -> Result<ModelInfo, String> {
    Ok(pull_until(importer, location, name, Until::Complete, progress).await?)
}

#[instrument(name = "pull", skip(importer, until, progress), fields(%location))]
pub(crate) async fn pull_until(
    importer: &Importer,
    location: &Location,
    name: Option<String>,
    until: Until,
    progress: impl FnMut(&str, u64, u64) + Send + 'static,
) -> Result<ModelInfo, ImportError> {
    let turn = &Turn::begin(&importer.imports, &location.to_string(), progress).await?;
    let (importer, _guard) = &importer.guarded();
    importer.cloud.forget(location);
    let began = Instant::now();
    let checkpoint = importer.cloud.open_any(location, HeaderRead::Ahead).await?;
    debug!(after = ?began.elapsed(), "read the headers");
    let show = |same: &ImportProgress| turn.set(&same.what, same.done, same.total);
    importer.imports.while_helping(&checkpoint.location().to_string(), show).await;
    let _tracker = importer.blobs.track();
    let called = name.clone().or_else(|| default_name(location.folder()?));
    let called = called.unwrap_or_else(|| location.model_name());
    // The member that this node has just helped may have registered the model.
    importer.view.catch_up().await;
    let mut context = ImportContext::new(importer, name.clone(), called).await;
    context.locate(importer, location, &checkpoint);
    let model = match location.is_ladder() {
        true if checkpoint.decoder().is_none() => return Err(format!("{location}: {NO_LADDER}").into()),
        false if checkpoint.decoder().is_none() => Box::pin(pull_embedder(importer, checkpoint, context, turn)).await?,
        true => Box::pin(ladder::pull(importer, location, checkpoint, context, until, turn)).await?,
        false => pull_checkpoint(importer, location, checkpoint, context, until, turn).await?,
    };
    debug!(after = ?began.elapsed(), "the model is registered");
    if name.is_none() && location.is_on_hub() {
        add_source_alias(importer, &model, location.to_string().trim_start_matches("hf://")).await;
    }
    Ok(model)
}

/// Pulls and registers the checkpoint that `location` resolved to.
pub(super) async fn pull_checkpoint(
    importer: &Importer,
    location: &Location,
    checkpoint: Arc<CloudCheckpoint>,
    context: ImportContext,
    until: Until,
    turn: &Turn,
) -> Result<ModelInfo, ImportError> {
    let model = Box::pin(pull_model(importer, location, checkpoint.clone(), context, until, turn)).await?;
    if let Ok(id) = model.id.parse() {
        super::mtp::pull(importer, &checkpoint, id, turn).await;
    }
    Ok(model)
}

async fn pull_model(
    importer: &Importer,
    location: &Location,
    checkpoint: Arc<CloudCheckpoint>,
    mut context: ImportContext,
    until: Until,
    turn: &Turn,
) -> Result<ModelInfo, ImportError> {
    let source = source_of(&checkpoint);
    let is_changed = context.note_version(importer, &checkpoint);
    let is_predecessor = |model: &KnownModel| Some(model.meta.id) == context.provenance.replaces;
    let is_meant = |model: &KnownModel| context.may_mean(model) && !is_changed;
    let state = importer.view.mesh();
    let is_from_there = |model: &&KnownModel| {
        let registered = state.registration(model.meta.id);
        source.is_some() && registered.is_some_and(|registered| registered.source == source)
    };
    let is_enough = |model: &&KnownModel| {
        let details = &state.record(model.meta.id).details;
        until != Until::Complete || !(details.awaits_slices() || details.awaits_calibration())
    };
    let is_pinned = checkpoint.location().is_pinned();
    if let Some(model) = context
        .known
        .iter()
        .filter(is_from_there)
        .filter(is_enough)
        .find(|model| is_pinned || (is_meant(model) && !is_predecessor(model)))
    {
        return Box::pin(recheck(importer, model, &checkpoint, context.clone(), until, turn)).await;
    }
    let files = read_files(checkpoint.headers())?;
    let candidates = candidates(&checkpoint, &context, &files).await?;
    // Report tokenizer and name errors before a download that may take hours.
    let text = load_text(checkpoint.headers().config(), &files, false);
    let text = text.map_err(|error| format!("{location}: {error}"))?;
    // Samples cannot show that two files are equal. On the Hub, a version is a hash of the whole files.
    let has_version = |model: &KnownModel| {
        let (known, now) = (state.record(model.meta.id).details.provenance.as_ref(), &context.provenance);
        let known = known.filter(|known| location.is_on_hub() || known.place == now.place);
        now.version.is_some() && known.is_some_and(|known| known.version == now.version)
    };
    for model in candidates.iter().filter(|model| is_meant(model) && is_enough(model) && has_version(model)) {
        let (fetcher, meta) = (importer.fetcher.clone(), model.meta.clone());
        if is_from_there(&model)
            || importer.view.others(meta.id).1
            || run_blocking(move || fetcher.inventory(meta.id, &meta.manifest).0).await
        {
            if is_predecessor(model) {
                update_extra_files(importer, model.meta.id, &files).await?;
            }
            return Box::pin(recheck(importer, model, &checkpoint, context.clone(), until, turn)).await;
        }
    }
    context.check_name(importer, &candidates)?;
    let is_cached = checkpoint.parts().iter().all(|part| checkpoint.cached_files(part).is_some());
    if candidates.is_empty() {
        let advice = match context.ladder {
            None => ladder::listing::suggestion(importer, location, &checkpoint).await,
            Some(_) => None,
        };
        let (importer, checkpoint, context) = (importer.clone(), checkpoint.clone(), context.clone());
        match (run_blocking(move || context.check_new(&importer, checkpoint.headers(), is_cached)).await, advice) {
            (Err(why), Some(advice)) => return Err(format!("{why}. {advice}").into()),
            (Ok(()), Some(advice)) => turn.note(&advice),
            (checked, None) => checked?,
        }
    }
    checkpoint.check_ngram_hash().await?;
    checkpoint.check_head().await?;
    let changed = importer.cloud.changed(&checkpoint).await.join(" and ");
    let mut what = if is_cached { "reading cached weights, bytes" } else { "pulling weights, bytes" }.to_owned();
    if let Some(file) = checkpoint.location().gguf().filter(|file| location.gguf() != Some(file)) {
        let name = file.rsplit('/').next().unwrap_or(file).replace(',', " ");
        what = what.replacen("weights", &format!("weights of {name}"), 1);
    }
    if !changed.is_empty() {
        warn!(files = changed, "files changed since the last pull; their weights are pulled again");
        what = format!("pulling weights of changed files again ({changed}), bytes");
    }
    if let Some(old) = context.provenance.replaces {
        super::staging::warn_of_small_disks(importer, old, turn).await;
    }
    let slicing = match until {
        _ if !candidates.is_empty() => Slicing::Now,
        Until::Exact => Slicing::Later,
        Until::Complete if context.ladder.is_none() => Slicing::Now,
        _ => Slicing::IfShared,
    };
    let (name, is_familiar) = (context.called.clone(), !candidates.is_empty() && !is_changed);
    let ahead = (candidates.is_empty() && context.predecessor().is_none()).then_some(until);
    let weight_files = checkpoint.weight_files().await?;
    let guesses = match candidates.first() {
        Some(model) => Guesses::of_model(importer, &checkpoint, &weight_files, model).await,
        None => Guesses::by_file(importer, &checkpoint, &weight_files, &context.known).await?,
    };
    let mut download = Download { name, what, guesses, slicing, ahead, is_familiar, ..Download::default() };
    let downloaded = download.run(importer, checkpoint, turn).await?;
    // Load the tokenizer again if a file was damaged: a GGUF model's tokenizer is in the header, which may have been
    // affected.
    let text = download.damaged.is_empty().then_some(text);
    finish(importer, downloaded, text, context, until, turn).await
}

/// The location to record. `None` for a local path, because other machines cannot read it.
fn source_of(checkpoint: &CloudCheckpoint) -> Option<String> {
    Some(checkpoint.location()).filter(|location| location.folder().is_none()).map(ToString::to_string)
}

/// Registers downloaded weights.
async fn finish(
    importer: &Importer,
    mut downloaded: Downloaded,
    text: Option<TextModel>,
    mut context: ImportContext,
    until: Until,
    turn: &Turn,
) -> Result<ModelInfo, ImportError> {
    context.provenance.is_checked = downloaded.is_checked;
    let (checkpoint, blobs) = (downloaded.checkpoint.clone(), std::mem::take(&mut downloaded.blobs));
    let tower = match Box::pin(pull_tower(importer, &checkpoint, Checked::Already(downloaded.tower), turn)).await {
        // The pull resumes after an outage, like that of any other file.
        Err(why) if why.is_outage => return Err(why),
        pulled => pulled.inspect_err(|why| note_no_tower(&why.message, turn)).unwrap_or_default(),
    };
    let (importing, mut progress) = (importer.clone(), turn.progress());
    let assembled = run_blocking(move || {
        let (headers, files) = (checkpoint.headers(), read_files(checkpoint.headers())?);
        let text = text.map_or_else(|| load_text(headers.config(), &files, false), Ok)?;
        Hashed::new(headers.spec(), checkpoint.parts(), blobs, files, text).assemble(
            &importing,
            &context,
            until,
            &mut progress,
        )
    });
    let mut assembled = assembled.await.map_err(|why| format!("{}: {why}", downloaded.checkpoint.location()))?;
    debug!("assembled the model");
    (assembled.model.source, assembled.details.tower) = (source_of(&downloaded.checkpoint), tower);
    assembled.details.mtp = downloaded.mtp.take().map(Arc::new);
    Ok(register(importer, assembled, turn).await?)
}

/// Completes the pull of a model that is already registered: checks its weights, and adds its tower.
pub(super) async fn recheck(
    importer: &Importer,
    model: &KnownModel,
    opened: &Arc<CloudCheckpoint>,
    context: ImportContext,
    until: Until,
    turn: &Turn,
) -> Result<ModelInfo, ImportError> {
    let info = Box::pin(recheck_weights(importer, model, opened, context, until, turn)).await?;
    if info.id == model.meta.id.to_string() {
        Box::pin(attach_tower(importer, model, opened, turn)).await;
    }
    Ok(info)
}

/// The exact blob of each part of `checkpoint`. Empty if `manifest` has other parts.
fn known_blobs(manifest: &Manifest, checkpoint: &CloudCheckpoint) -> Vec<BlobEntry> {
    let parts = if are_parts_of(manifest, checkpoint.parts()) { checkpoint.parts() } else { &[] };
    parts.iter().filter_map(|part| Some(slices_in(manifest, &part.kind)?.exact.clone())).collect()
}

/// Like [`present`], but first verifies the published SHA-256 if the model was pulled from the same source as `opened`
/// and has never been verified. A damaged model is replaced by a new download of the revision that it was pulled from.
async fn recheck_weights(
    importer: &Importer,
    model: &KnownModel,
    opened: &Arc<CloudCheckpoint>,
    mut context: ImportContext,
    until: Until,
    turn: &Turn,
) -> Result<ModelInfo, ImportError> {
    let (info, state, id) = (present(importer, model)?, importer.view.mesh(), model.meta.id);
    let (manifest, provenance) = (&model.meta.manifest, state.record(id).details.provenance.as_deref());
    let source = state.record(id).registration.source.as_ref().and_then(|source| source.parse::<Location>().ok());
    let source = source.filter(|source| source.without_revision() == opened.location().without_revision());
    let Some(source) = source else { return Ok(info) };
    // Parts may differ from the manifest simply because the source has a new version. They indicate a misread file only
    // if the source is pinned or the model lacks its last layer. An earlier release left that layer out.
    let is_same_file = source.is_pinned() || lacks_last_layer(model.meta.sizes.spec(), opened.headers().spec());
    let is_misread = is_same_file && source == *opened.location() && !are_parts_of(manifest, opened.parts());
    if !is_misread && provenance.is_some_and(|it| it.is_checked) {
        return Ok(info);
    }
    let (name, what) = (model.name.clone(), RECHECKING.into());
    let mut download = Download { name, what, model: Some(id), ..Download::default() };
    let checked = async {
        let checkpoint = match source == *opened.location() {
            true => opened.clone(),
            false => importer.cloud.open(&source).await?,
        };
        let files = checkpoint.weight_files().await?;
        if let Some(notice) = unchecked_notice(&files).filter(|_| !is_misread) {
            turn.note(&notice);
            return Ok(None);
        }
        download.known = known_blobs(manifest, &checkpoint);
        download.run(importer, checkpoint, turn).await.map(Some)
    }
    .await;
    let downloaded = match checked {
        Ok(Some(downloaded)) => downloaded,
        Ok(None) => return Ok(info),
        Err(why) if download.damaged.is_empty() && !is_misread => {
            turn.note(&format!("{} stays unchecked: {why}", model.name));
            return Ok(info);
        }
        Err(why) => {
            let message = format!("model '{}' is damaged, and was not repaired: {why}", model.name);
            return Err(ImportError { message, ..why });
        }
    };
    let provenance =
        Provenance { is_checked: true, replaces: None, ..provenance.unwrap_or(&context.provenance).clone() };
    if !download.is_known(&downloaded) || !model.has_files(&read_files(downloaded.checkpoint.headers())?) {
        (context.asked, context.provenance) = (None, Provenance { replaces: Some(id), ..provenance });
        context.is_repair = true;
        return finish(importer, downloaded, None, context, until, turn).await;
    }
    // Check that the model was not removed meanwhile, because registering it again would bring it back.
    present(importer, model)?;
    let (registered, mut details) =
        (Model::clone(&importer.view.mesh().record(id).registration), ModelDetails::default());
    details.provenance = Some(provenance.into());
    importer.view.update_or_local(Update::RegisterModel { id, model: registered, details }).await?;
    turn.note(&format!("{} matches its published SHA-256", model.name));
    Ok(info)
}

/// Checks the recorded parts of a complete additional rung against its published SHA-256. If they are damaged, returns
/// the right ones like [`pull_rung`].
pub(super) async fn recheck_rung(
    importer: &Importer,
    model: ModelId,
    rung: &Rung,
    turn: &Turn,
) -> Result<Option<(Vec<Slices>, Downloaded)>, ImportError> {
    let Some(source) = rung.location.as_ref().and_then(|it| it.parse::<Location>().ok()) else { return Ok(None) };
    let (name, known) = (format!("rung {}", rung.name), (0..).map_while(|part| rung.recorded(part).cloned()).collect());
    let mut download =
        Download { name, what: RECHECKING.into(), model: Some(model), known, is_rung: true, ..Download::default() };
    let checked = async { download.run(importer, importer.cloud.open(&source).await?, turn).await }.await;
    let name = &download.name;
    match checked {
        Ok(it) if !it.is_checked => {}
        Ok(it) if download.is_known(&it) => turn.note(&format!("{name} matches its published SHA-256")),
        Err(why) if download.damaged.is_empty() => turn.note(&format!("{name} stays unchecked: {why}")),
        Ok(mut it) => return Ok(Some((std::mem::take(&mut it.blobs), it))),
        Err(why) => {
            return Err(ImportError { message: format!("{name} is damaged, and was not repaired: {why}"), ..why });
        }
    }
    Ok(None)
}

/// Pulls a complete additional rung of `model`. Members keep their parts until the second result is dropped.
pub(super) async fn pull_rung(
    importer: &Importer,
    checkpoint: &Arc<CloudCheckpoint>,
    model: ModelId,
    rung: &str,
    turn: &Turn,
) -> Result<(Vec<Slices>, Downloaded), ImportError> {
    let (name, what) = (checkpoint.location().model_name(), format!("pulling weights of {rung}, bytes"));
    let mut download = Download { name, what, model: Some(model), is_rung: true, ..Download::default() };
    let mut downloaded = download.run(importer, checkpoint.clone(), turn).await?;
    Ok((std::mem::take(&mut downloaded.blobs), downloaded))
}

/// Whether `model` was pulled from this exact file, or matches samples of it.
pub(super) async fn is_file_of(
    importer: &Importer,
    file: &CloudCheckpoint,
    model: &KnownModel,
) -> Result<bool, ImportError> {
    let source = importer.view.mesh().record(model.meta.id).registration.source.clone();
    if file.location().is_pinned() && source == Some(file.location().to_string()) {
        return Ok(true);
    }
    Ok(model.has_files(&read_files(file.headers())?) && is_like(file, &model.meta.manifest).await?)
}

/// The registered model whose metadata files and sampled weights match the checkpoint at `location`. Changes nothing.
/// Finds no embedding model, and no model that lacks the checkpoint's tower, so that those are imported again.
pub(crate) async fn registered_as(importer: &Importer, location: &Location) -> Result<Option<ModelInfo>, String> {
    importer.cloud.forget(location);
    let checkpoint = importer.cloud.open_any(location, HeaderRead::Ahead).await.map_err(|error| error.to_string())?;
    if checkpoint.decoder().is_none() {
        return Ok(None);
    }
    let has_tower = matches!(checkpoint.encoder_source().await, Ok(Some(_)));
    let is_complete =
        |model: &&KnownModel| !has_tower || importer.view.mesh().record(model.meta.id).details.tower.is_some();
    let context = ImportContext::new(importer, None, location.model_name()).await;
    let alike = candidates(&checkpoint, &context, &read_files(checkpoint.headers())?).await?;
    alike.first().filter(is_complete).map(|model| present(importer, model)).transpose()
}

/// The registered models that match the checkpoint's files and samples.
async fn candidates(
    checkpoint: &CloudCheckpoint,
    context: &ImportContext,
    files: &Files,
) -> Result<Vec<KnownModel>, ImportError> {
    let mut alike = Vec::new();
    for model in &context.known {
        if model.has_files(files) && is_like(checkpoint, &model.meta.manifest).await? {
            alike.push(model.clone());
        }
    }
    Ok(alike)
}

/// The result of pulling an already registered model. Fails if the model is being removed.
pub(super) fn present(importer: &Importer, model: &KnownModel) -> Result<ModelInfo, String> {
    let (log, id) = (importer.view.mesh(), model.meta.id);
    if !log.models.contains_key(&id) {
        return Err("the mesh has just removed this model; pull it again".into());
    }
    let allowed = log.check_registration(id, &model.name);
    allowed.map_err(|refusal| UpdateError::Refused(refusal).to_string())?;
    Ok(ModelInfo { id: id.to_string(), name: model.name.clone() })
}
