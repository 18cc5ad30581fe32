//! Pulls vision towers, embedding models and rerankers to this node.
//!
//! Invariant: an encoder reaches the log only after the files that hold it have matched their published hashes.

use std::sync::Arc;

use coel_api::service::ModelInfo;
use coel_store::{BlobEntry, EncoderEntry, MeshState, ModelId};

use super::download::{Download, TOWER, download_part};
use super::error::DownloadError;
use super::survey::live_blobs;
use super::verify::checked_bytes;
use super::{RECHECKING, known_blobs, source_of};
use crate::catalog::cloud::checkpoint::CloudCheckpoint;
use crate::catalog::encoder_files::FoundEncoder;
use crate::catalog::inventory::succession::predecessor;
use crate::catalog::progress::Phase;
use crate::import::admission::{ImportContext, KnownModel};
use crate::import::encoders::{note_no_tower, note_tower, register_embedder};
use crate::import::identity::Tower;
use crate::import::registration::id_of;
use crate::import::replacement::version_of;
use crate::import::turn::Turn;
use crate::import::{ImportError, Importer};

fn found(source: &CloudCheckpoint) -> Result<&FoundEncoder, DownloadError> {
    source.encoder().ok_or(DownloadError::HeaderChanged)
}

/// The log entry of the encoder that `source` holds for `model`.
fn entry(model: &CloudCheckpoint, source: &CloudCheckpoint, weights: BlobEntry) -> Result<EncoderEntry, ImportError> {
    Ok(EncoderEntry { source: source_of(model), version: version_of(source), ..found(source)?.entry(weights) })
}

/// The weights in `source`, if they were pulled from the same version of its files before and a live member has them.
async fn pulled_before(importer: &Importer, model: &CloudCheckpoint, source: &CloudCheckpoint) -> Option<BlobEntry> {
    let state = importer.view.mesh();
    let found = source.encoder()?;
    let version = version_of(source);
    let bytes = found.part.header().len() as u64 + found.part.data_bytes();
    let described = found.entry(BlobEntry::default());
    // On the Hub, a version is a hash of the content. Elsewhere it is meaningful only at one address. A mirror may
    // list no versions, but the files of one commit do not change.
    let is_same = |entry: &&Arc<EncoderEntry>| {
        let is_from_there = entry.source.is_some() && entry.source == source_of(model);
        let has_version =
            version.is_some() && entry.version == version && (is_from_there || model.location().is_on_hub());
        let has_commit = is_from_there && version.is_none() && model.location().is_pinned();
        let has_same_format = entry.weight_type == described.weight_type && entry.weights.bytes == bytes;
        // These come from a GGUF file's header, which is checked only with the whole file.
        let has_same_header =
            !described.is_gguf || (entry.config == described.config && entry.files == described.files);
        (has_version || has_commit) && has_same_format && has_same_header
    };
    let weights = state.encoders().map(|(_, entry)| entry).find(is_same)?.weights.clone();
    live_blobs(importer, vec![weights.clone()]).await.contains(&weights.id).then_some(weights)
}

/// Downloads and checks an embedding model or an `mmproj` file. Also returns the checkpoint whose header was checked.
async fn download(
    importer: &Importer,
    source: Arc<CloudCheckpoint>,
    what: &str,
    turn: &Turn,
) -> Result<(Arc<CloudCheckpoint>, BlobEntry), ImportError> {
    let name = source.location().model_name();
    let what = Phase::bytes(format!("pulling {what}"));
    let mut downloaded = Download { name, what, ..Download::default() }.run(importer, source, turn).await?;
    Ok((downloaded.checkpoint, downloaded.blobs.remove(0).exact))
}

/// Pulls and registers an embedding model or a reranker.
pub(super) async fn pull_embedder(
    importer: &Importer,
    opened: Arc<CloudCheckpoint>,
    mut context: ImportContext,
    turn: &Turn,
) -> Result<ModelInfo, ImportError> {
    opened.encoder_source().await?;
    context.note_source(&opened);
    let (source, weights) = match pulled_before(importer, &opened, &opened).await {
        Some(weights) => (opened, weights),
        None => {
            check_name(importer, &context, &found(&opened)?.config)?;
            download(importer, opened, "weights", turn).await?
        }
    };
    context.provenance.is_checked = source.weight_files().await?.iter().all(|file| file.sha256.is_some());
    let files = found(&source)?.files.clone();
    let entry = entry(&source, &source, weights)?;
    let frame = crate::import::frame::of_embedder(importer, found(&source)?, &entry, Some(&source), turn).await;
    context.asked = name_to_register(&importer.view.mesh(), id_of(&entry.manifest())?, context.asked.take());
    register_embedder(importer, entry, files, frame, context, turn).await
}

/// Reports a name error before the download of an embedding model with this `config`.
fn check_name(importer: &Importer, context: &ImportContext, config: &str) -> Result<(), ImportError> {
    let state = importer.view.mesh();
    let alike = Vec::from_iter(state.encoders().filter(|(_, entry)| entry.config == config).map(|(id, _)| id));
    let may_be_own_alias = state.aliases.get(&context.called).is_some_and(|id| alike.contains(id));
    if !may_be_own_alias && predecessor(&state, &context.origin).is_none() {
        context.check_name_for(importer, &alike)?;
    }
    Ok(())
}

/// A registered model keeps its name. The pull then adds the `asked` one as an alias.
fn name_to_register(state: &MeshState, id: ModelId, asked: Option<String>) -> Option<String> {
    state.registration(id).map(|model| model.name.clone()).or(asked)
}

/// How a tower that is stored in the model's own files is checked.
pub(super) enum Checked<'a> {
    /// With the model's download, which yielded this blob.
    Already(Result<BlobEntry, ImportError>),
    /// Together with the stored weights of this registered model.
    With(&'a KnownModel),
}

/// Gets the tower of `model` onto the mesh's disks. A failure is only noted, unless it is an outage, after which the
/// pull resumes.
pub(super) async fn pull_tower(
    importer: &Importer,
    model: &Arc<CloudCheckpoint>,
    checked: Checked<'_>,
    turn: &Turn,
) -> Result<Tower, ImportError> {
    match Box::pin(fetch_tower(importer, model, checked, turn)).await {
        Err(why) if !why.is_outage() => {
            note_no_tower(&why, turn);
            Ok(Tower::Unusable)
        }
        pulled => pulled,
    }
}

async fn fetch_tower(
    importer: &Importer,
    model: &Arc<CloudCheckpoint>,
    checked: Checked<'_>,
    turn: &Turn,
) -> Result<Tower, ImportError> {
    let Some(source) = model.encoder_source().await? else { return Ok(Tower::Absent) };
    // A source without a decoder is a projector file, which is downloaded and checked by itself.
    let (source, weights) = match (checked, pulled_before(importer, model, &source).await) {
        (Checked::Already(Ok(weights)), _) | (_, Some(weights)) => (source, weights),
        _ if source.decoder().is_none() => download(importer, source, TOWER, turn).await?,
        (Checked::Already(Err(why)), None) => return Err(why),
        (Checked::With(known), None) => {
            let pulled =
                download_part(importer, importer.pulled.clone(), model, &found(model)?.part, TOWER, 0, turn).await?;
            let is_uncheckable = checked_bytes(&model.weight_files().await?) == 0;
            if is_uncheckable {
                (source, pulled.exact)
            } else {
                // A published hash covers a whole file, so check the tower along with the model's stored weights.
                let name = known.name.clone();
                let what = RECHECKING.clone();
                let id = known.meta.id;
                let known = known_blobs(&known.meta.manifest, model);
                let mut check = Download { name, what, model: Some(id), known, ..Download::default() };
                let downloaded = check.run(importer, source, turn).await?;
                (downloaded.checkpoint, downloaded.tower?)
            }
        }
    };
    let tower = entry(model, &source, weights)?;
    let is_separate = source.decoder().is_none();
    let own_file = if is_separate { source.files().first() } else { None };
    note_tower(&tower, own_file.map(|file| file.name.as_str()), turn);
    Ok(Tower::Found(tower.into()))
}

#[cfg(test)]
mod tests {
    use coel_store::{Model, ModelDetails, Update};

    use super::*;

    #[test]
    fn a_second_name_does_not_make_the_log_refuse_a_known_model() {
        let id = ModelId([1; 32]);
        let mut state = MeshState::default();
        for asked in ["first", "second"] {
            let name = name_to_register(&state, id, Some(asked.into())).unwrap();
            let model = Model { name, ..Model::default() };
            state.apply_update(&Update::RegisterModel { id, model, details: ModelDetails::default() }, None).unwrap();
        }
        assert_eq!(state.named("first"), Some(id));
    }
}
