//! Pulls and checks the additional rungs of a ladder.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use coel_base::system::run_blocking;
use coel_cloud::Location;
use coel_store::{ModelId, Rung, Slices};
use coel_weights::checkpoint::Checkpoint;

use super::RECHECKING;
use super::download::{Download, Downloaded};
use super::error::DownloadError;
use super::guesses::Guesses;
use super::likeness::{is_equal, is_like};
use super::sha256::Sha256;
use super::survey::live_blobs;
use crate::catalog::cloud::checkpoint::CloudCheckpoint;
use crate::catalog::inventory::staging::with_weights;
use crate::catalog::progress::Phase;
use crate::import::admission::KnownModel;
use crate::import::files::read_files;
use crate::import::replacement::version_of;
use crate::import::turn::Turn;
use crate::import::{ImportError, Importer};

/// Checks the recorded parts of a complete additional rung against its published SHA-256. If they are damaged, returns
/// the right ones like [`pull_rung`].
pub(in crate::import) async fn recheck_rung(
    importer: &Importer,
    model: ModelId,
    rung: &Rung,
    turn: &Turn,
) -> Result<Option<(Vec<Slices>, Downloaded)>, ImportError> {
    let Some(source) = rung.location.as_ref().and_then(|it| it.parse::<Location>().ok()) else { return Ok(None) };
    let name = format!("rung {}", rung.name);
    let known = Vec::from_iter((0..).map_while(|part| rung.recorded(part).cloned()));
    let live = live_blobs(importer, known.clone()).await;
    // If the live members have every part, the rung still works when the check cannot be completed.
    let is_optional = known.iter().all(|blob| live.contains(&blob.id));
    let mut download = Download {
        name,
        what: RECHECKING.clone(),
        model: Some(model),
        known,
        is_optional,
        is_rung: true,
        ..Download::default()
    };
    let checked = async {
        let checkpoint = importer.cloud.open(&source).await?;
        download.run(importer, checkpoint, turn).await
    }
    .await;
    let name = &download.name;
    match checked {
        Ok(downloaded) if !downloaded.is_checked => {}
        Ok(downloaded) if download.is_known(&downloaded) => turn.note(&format!("{name} matches its published SHA-256")),
        Ok(mut downloaded) => return Ok(Some((std::mem::take(&mut downloaded.blobs), downloaded))),
        Err(why) if is_optional && download.damaged.is_empty() => turn.note(&format!("{name} stays unchecked: {why}")),
        Err(why) => return Err(ImportError::NotRepaired { what: name.clone(), cause: Box::new(why) }),
    }
    Ok(None)
}

/// Pulls a complete additional rung of `model`. Members keep their parts until the second result is dropped.
pub(in crate::import) async fn pull_rung(
    importer: &Importer,
    checkpoint: &Arc<CloudCheckpoint>,
    model: ModelId,
    rung: &str,
    turn: &Turn,
) -> Result<(Vec<Slices>, Downloaded), ImportError> {
    let name = checkpoint.location().model_name();
    let what = Phase::bytes(format!("pulling weights of {rung}"));
    let files = checkpoint.weight_files().await?;
    let ladder = importer.view.mesh().record(model).details.ladder.clone();
    let earlier = ladder.as_ref().and_then(|ladder| ladder.iter().find(|(_, known)| known.name == rung));
    let guesses = earlier.map(|(_, known)| Guesses::of_rung(checkpoint, &files, known)).unwrap_or_default();
    let mut download = Download { name, what, guesses, model: Some(model), is_rung: true, ..Download::default() };
    let mut downloaded = download.run(importer, checkpoint.clone(), turn).await?;
    Ok((std::mem::take(&mut downloaded.blobs), downloaded))
}

/// Whether `model` was pulled from this file, or matches samples of it. This only guides the choice of rungs.
pub(in crate::import) async fn may_be_file_of(
    importer: &Importer,
    file: &CloudCheckpoint,
    model: &KnownModel,
) -> Result<bool, ImportError> {
    let state = importer.view.mesh();
    let record = state.record(model.meta.id);
    if file.location().is_pinned() && record.registration.source == Some(file.location().to_string()) {
        return Ok(true);
    }
    let version = record.details.provenance.as_ref().and_then(|it| it.version);
    let is_same_version = version.is_some() && version == version_of(file);
    if !model.has_files(&read_files(file.headers())?) {
        return Ok(false);
    }
    Ok(is_same_version || is_like(file, &model.meta.manifest).await?)
}

/// Whether `file` is a later commit of `rung`, whose own commit is gone or may have other content.
pub(in crate::import) async fn is_outdated(
    importer: &Importer,
    rung: &Rung,
    file: &CloudCheckpoint,
) -> Result<bool, ImportError> {
    let Some(old) = rung.location.as_ref().and_then(|it| it.parse::<Location>().ok()) else { return Ok(false) };
    if old == *file.location() || old.without_revision() != file.location().without_revision() {
        return Ok(false);
    }
    Ok(!is_file_of(importer, rung, file).await?)
}

/// Whether a commit or the Hub's hashes show that `rung` is read from a file with the content of `file`.
pub(in crate::import) async fn is_file_of(
    importer: &Importer,
    rung: &Rung,
    file: &CloudCheckpoint,
) -> Result<bool, ImportError> {
    let Some(own) = rung.location.as_ref().and_then(|it| it.parse::<Location>().ok()) else { return Ok(false) };
    if own == *file.location() {
        return Ok(true);
    }
    if !own.is_on_hub() || !file.location().is_on_hub() {
        return Ok(false);
    }
    match importer.cloud.open(&own).await.map_err(ImportError::from) {
        Ok(own_file) => Ok(version_of(&own_file).is_some_and(|version| Some(version) == version_of(file))),
        Err(why) if why.is_outage() => Err(why),
        Err(_) => Ok(false),
    }
}

/// Whether whole hashes show that the local `file` is a copy of `rung`, a cloud rung of `model` with the same lengths.
pub(in crate::import) async fn is_copy_of(
    importer: &Importer,
    model: &KnownModel,
    rung: &Rung,
    file: &CloudCheckpoint,
    turn: &Turn,
) -> Result<bool, ImportError> {
    if rung.pending().next().is_none() {
        let manifest = with_weights(&model.meta.manifest, (0..).map_while(|part| rung.recorded(part)));
        return is_equal(file, &manifest, turn).await;
    }
    let Some(path) = file.location().folder().map(Path::to_path_buf) else { return Ok(false) };
    let Some(published) = published_hashes(importer, rung).await else { return Ok(false) };
    let (importing, _guard) = importer.guarded();
    let turn = turn.clone();
    Ok(run_blocking(move || hash_shards(&importing, &path, &turn)).await? == published)
}

/// The SHA-256 of each of a rung's shards, if its source can be reached and publishes them.
async fn published_hashes(importer: &Importer, rung: &Rung) -> Option<Vec<String>> {
    let location = rung.location.as_ref()?.parse::<Location>().ok()?;
    let checkpoint = importer.cloud.open(&location).await.ok()?;
    let files = checkpoint.weight_files().await.ok()?;
    files.into_iter().map(|file| file.sha256).collect()
}

/// The SHA-256 of each shard of a local GGUF file. Blocks.
fn hash_shards(importer: &Importer, path: &Path, turn: &Turn) -> Result<Vec<String>, ImportError> {
    let checkpoint = Checkpoint::open(path)?;
    let mut hashes = Vec::new();
    for shard in checkpoint.weight_files() {
        let failure = |cause: io::Error| ImportError::from(DownloadError::Shard { path: shard.clone(), cause });
        let mut file = File::open(shard).map_err(failure)?;
        let bytes = file.metadata().map_err(failure)?.len();
        let hash = Sha256::new(false).over_range::<ImportError>(0..bytes, |start, buffer| {
            if importer.stopping.is_cancelled() {
                return Err(DownloadError::Interrupted.into());
            }
            turn.set(&Phase::bytes("comparing with the published SHA-256"), start + buffer.len() as u64, bytes);
            file.read_exact(buffer).map_err(failure)
        })?;
        hashes.push(hash.finish());
    }
    Ok(hashes)
}
