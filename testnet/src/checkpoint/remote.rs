//! Resolves a model argument that names a Hub repository or a bucket, and computes its size and download limit.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::Result;
use coel_cloud::{Location, LocationError};
use coel_node::catalog::cloud::checkpoint::CloudCheckpoint;
use coel_node::catalog::cloud::standalone;
use coel_weights::checkpoint::folder_of;
use coel_weights::hub_cache;

use super::bundled;
use crate::progress::Progress;
use crate::system::process::HUB_VARIABLES;

/// Upper bound on the header bytes that a node reads per weight file, for common checkpoints.
const HEADER_BYTES: u64 = 1 << 20;
/// The same for a GGUF file, whose header has the tokenizer.
const GGUF_HEADER_BYTES: u64 = 32 << 20;

/// A remote checkpoint whose headers have been read.
pub(crate) struct Remote(CloudCheckpoint);

/// The remote checkpoint that a model argument names, or `None` for a local path. An existing folder takes precedence.
pub(crate) fn location(model: &Path) -> Result<Option<Location>> {
    let Some(text) = model.to_str() else { return Ok(None) };
    if coel_node::cli::paths::is_local(model) {
        return Ok(None);
    }
    match Location::from_argument(text) {
        Ok(location) if location.folder().is_some() => Ok(None),
        Ok(location) => Ok(Some(location)),
        Err(LocationError::Unknown(_)) if !text.contains("://") => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// The local folder of a model argument, or of the bundled model if there is none. A remote model is first downloaded
/// into the Hugging Face cache.
pub(crate) async fn folder(model: Option<&Path>, progress: &mut Progress) -> Result<PathBuf> {
    let Some(model) = model else { return bundled::model() };
    let Some(location) = location(model)? else { return Ok(hub_cache::checkpoint(folder_of(model))) };
    progress.step(format!("downloading {}", location.name()));
    let folder = standalone::download(&location, |done, total| progress.count("files, bytes", done, total)).await?;
    progress.done(&format!("{} is in the Hugging Face cache", location.name()));
    Ok(folder)
}

/// This process's [`HUB_VARIABLES`].
pub(crate) fn hub_variables() -> Vec<(OsString, OsString)> {
    HUB_VARIABLES.into_iter().filter_map(|name| Some((name.into(), std::env::var_os(name)?))).collect()
}

impl Remote {
    pub(crate) async fn open(location: &Location) -> Result<Self> {
        Ok(Self(standalone::headers(location).await?))
    }

    /// Its address, pinned to a commit.
    pub(crate) fn location(&self) -> &Location {
        self.0.location()
    }

    /// A folder with its configuration and headers.
    pub(crate) fn headers(&self) -> &Path {
        self.0.headers().dir()
    }

    /// The size of one copy.
    pub(crate) fn bytes(&self) -> u64 {
        self.0.files().iter().map(|file| file.bytes).sum()
    }

    /// Limit on the total downloads of `nodes` nodes: one copy, 5 % for spot checks, and each node's tokenizer and
    /// headers.
    pub(crate) fn download_limit(&self, nodes: usize) -> u64 {
        let per_node = self.0.files().iter().map(|file| {
            if file.name.ends_with(".safetensors") {
                HEADER_BYTES
            } else if self.0.headers().is_gguf() {
                GGUF_HEADER_BYTES.min(file.bytes)
            } else {
                file.bytes
            }
        });
        // If the checkpoint stores a copy of its tied embeddings, the pull downloads it to compare the two.
        let compared = self.0.headers().copied_head().map_or(0, |[head, _]| head.bytes.len() as u64);
        self.bytes() + self.bytes() / 20 + compared + nodes as u64 * per_node.sum::<u64>()
    }
}
