//! Resolves a model argument to a local checkpoint, downloading it or only its headers if necessary.

use std::path::{Path, PathBuf};

use coel_cloud::{Location, LocationError};
use coel_weights::checkpoint::folder_of;
use coel_weights::folder::ModelFolder;
use coel_weights::input::path;

use super::print::Progress;
use super::{Failure, block_on, console, paths};
use crate::catalog::cloud::standalone;
use crate::catalog::encoder_files::{NOT_A_CHAT_MODEL, is_embedder};
use crate::catalog::progress::Phase;

/// The remote checkpoint that a model argument names; `None` for a path.
fn remote(model: &Path) -> Result<Option<Location>, Failure> {
    let Some(text) = model.to_str() else { return Ok(None) };
    if paths::is_local(model) {
        return Ok(None);
    }
    match text.parse::<Location>() {
        Ok(location) => Ok(Some(location).filter(|location| location.folder().is_none())),
        Err(LocationError::Unknown(_)) if !text.contains("://") => Ok(None),
        Err(error) => Err(Failure::usage(error)),
    }
}

/// Refuses a local embedding model or reranker.
fn chat_model(path: PathBuf) -> Result<PathBuf, Failure> {
    if is_embedder(&path) { Err(Failure::new(format!("{}: {NOT_A_CHAT_MODEL}", path.display()))) } else { Ok(path) }
}

/// Resolves a model argument to a local directory or GGUF file. The result is the argument itself, a file in Ollama's
/// store, or a cached copy of a remote model, which is downloaded if necessary.
pub fn model_dir(model: &Path) -> Result<PathBuf, Failure> {
    if let Some(found) = paths::in_ollama(model)? {
        return chat_model(found.file);
    }
    let mut dir = folder_of(model).to_owned();
    let Some(location) = remote(model)? else { return chat_model(dir) };
    if !location.is_on_hub() && location.gguf().is_none() {
        return Err(Failure::usage(format!(
            "{location}: give a folder or a Hub name, or the address of a GGUF file; `coel model pull` reads other sources"
        )));
    }
    let mut progress = Progress::new();
    block_on(async {
        dir = standalone::download(&location, |done, total| progress.set(&Phase::bytes("downloading"), done, total))
            .await?;
        Ok(())
    })?;
    let names_one_file = location.gguf().is_some() && !location.is_ladder();
    if let Some(file) = dir.file_name()
        && !names_one_file
        && dir.is_file()
    {
        console::note(format_args!("Using {}; {}:TAG chooses another quantization.", file.display(), location.name()));
    }
    Ok(dir)
}

/// Opens a model argument for its configuration and sizes. For a remote checkpoint, only the headers are read.
pub async fn open_headers(model: &Path) -> Result<ModelFolder, Failure> {
    let model = &path::clean(model).map_err(|error| Failure::usage(format!("{}: {error}", model.display())))?;
    let model = &paths::in_ollama(model)?.map_or_else(|| model.clone(), |found| found.file);
    Ok(match remote(model)? {
        Some(location) => ModelFolder::Checkpoint(standalone::headers(&location).await?.headers().clone()),
        None => ModelFolder::open(&chat_model(model.clone())?)?,
    })
}

/// Fails if the model in `dir` is dense. `what` names the command or flag that needs experts.
pub fn require_experts(dir: &Path, what: &str) -> Result<(), Failure> {
    match ModelFolder::open(dir)?.spec().sparse_layers().next() {
        Some(_) => Ok(()),
        None => Err(Failure::usage(format!("{what} needs a model with experts, and {} is dense", dir.display()))),
    }
}
