//! Reads a remote checkpoint through the local checkpoint reader.
//!
//! A local folder holds the model's metadata files and a sparse copy of each weight file that contains only the header.
//! The local reader then gives the byte ranges of each part. Weights are downloaded only on demand, and are not
//! verified here.

mod checks;
mod headers;
mod open;
mod reader;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coel_cloud::{File, Location, Repository, bypass_cache, published_sha256};
use coel_encoder::{text, vision};
use coel_store::PartKey;
use coel_weights::checkpoint::{Checkpoint, INDEX};
use coel_weights::input::fault;
use coel_weights::model_files::{FILES, TIKTOKEN, is_extra};
use coel_weights::parts::{Part, PartKind};
use coel_weights::slices::FORMAT;
use coel_weights::slicing::quantized::ExactOnly;
use tokio::sync::OnceCell;

pub(crate) use self::headers::HeaderRead;
pub(super) use self::reader::{Piece, pieces};
use crate::catalog::encoder_files::{EncoderError, FoundEncoder, NOT_A_CHAT_MODEL};

/// An error in reading a remote checkpoint.
#[derive(Debug, thiserror::Error)]
pub enum CloudError {
    /// A request failed.
    #[error(transparent)]
    Cloud(#[from] coel_cloud::Error),
    /// This node's cloud settings are invalid.
    #[error("{0}")]
    Settings(String),
    /// The files are not a supported checkpoint.
    #[error("{location}: {why}")]
    Checkpoint { location: String, why: String },
    /// The headers cannot be stored locally.
    #[error("{}", fault::explain(path, source))]
    Io { path: PathBuf, source: io::Error },
}

/// The embedding model or the tower in a checkpoint's files, or the reason that it is unusable.
type EncoderOutcome = Result<Option<FoundEncoder>, EncoderError>;

/// An open checkpoint in the cloud.
pub struct CloudCheckpoint {
    repository: Repository,
    /// Pinned to a commit, and to the first file of a GGUF model.
    location: Location,
    /// `None` for an embedding model or an `mmproj` file, whose only part is `encoder`. No public function returns those.
    checkpoint: Option<Checkpoint>,
    encoder: EncoderOutcome,
    /// The `mmproj` file of a GGUF model, opened on first use.
    projector: OnceCell<Option<Arc<Self>>>,
    /// Holds the metadata files and the sparse copies.
    folder: PathBuf,
    parts: Vec<Part>,
    /// The index of each part in `parts`.
    positions: BTreeMap<PartKind, usize>,
    exact_only: ExactOnly,
    /// Names of the weight files, by [`TensorRange::file`](coel_weights::parts::TensorRange::file).
    weight_files: Vec<String>,
    /// A stable version tag for each weight file. If the server gives none, a random tag that changes each time the
    /// checkpoint is opened.
    states: Vec<String>,
    /// The path of each weight file in the Hugging Face cache, if it was cached when the checkpoint was opened.
    cached: Vec<Option<PathBuf>>,
    /// The ranges of each weight file that its sparse copy holds.
    header_ranges: Vec<Vec<Range<u64>>>,
    /// The files that belong to the model, weights included.
    files: Vec<File>,
    _folder: Option<TemporaryFolder>,
}

/// A weight file of a remote checkpoint.
pub(crate) struct WeightFile {
    pub name: String,
    pub bytes: u64,
    /// The published hash, in hexadecimal.
    pub sha256: Option<String>,
    pub is_cached: bool,
    /// The file in the Hugging Face cache, or else its sparse copy.
    pub local: PathBuf,
    /// The ranges that `local` holds.
    pub local_ranges: Vec<Range<u64>>,
}

/// A folder that is removed when this is dropped.
struct TemporaryFolder(PathBuf);

impl Drop for TemporaryFolder {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Whether a file other than weights belongs to a model.
pub(crate) fn is_model_file(name: &str) -> bool {
    let lists: [&[&str]; 4] = [&FILES, &[INDEX, TIKTOKEN], &text::FILES, &vision::PROCESSOR_FILES];
    lists.iter().any(|list| list.contains(&name)) || is_extra(name)
}

/// A notice that some of `files` cannot be verified because they have no published hash. `None` if all have one.
pub(crate) fn unchecked_notice(files: &[WeightFile]) -> Option<String> {
    let mut unchecked = files.iter().filter(|file| file.sha256.is_none());
    let first = &unchecked.next()?.name;
    let more = unchecked.count();
    let subject = if more == 0 { format!("{first} is") } else { format!("{first} and {more} more are") };
    Some(format!("{subject} unchecked, because the source publishes no SHA-256"))
}

pub(super) fn io_error(path: &Path) -> impl FnOnce(io::Error) -> CloudError + '_ {
    move |source| CloudError::Io { path: path.to_owned(), source }
}

impl CloudCheckpoint {
    /// The language model, unless these files hold only an encoder.
    pub(crate) fn decoder(&self) -> Option<&Checkpoint> {
        self.checkpoint.as_ref()
    }

    /// The error for a caller that needs a chat model, unless this is one.
    pub(super) fn chat_refusal(&self) -> Option<CloudError> {
        self.decoder().is_none().then(|| self.invalid(NOT_A_CHAT_MODEL))
    }

    fn invalid(&self, why: &str) -> CloudError {
        CloudError::Checkpoint { location: self.location.to_string(), why: why.into() }
    }

    /// The usable embedding model or tower in these files.
    pub(crate) fn encoder(&self) -> Option<&FoundEncoder> {
        self.encoder.as_ref().ok()?.as_ref()
    }

    /// The checkpoint that has this model's [encoder](Self::encoder): this one, or its `mmproj` file. `None` if the model
    /// has no encoder, and an error if it is unusable.
    pub(crate) async fn encoder_source(self: &Arc<Self>) -> Result<Option<Arc<Self>>, CloudError> {
        let projector = self.projector.get_or_try_init(|| Box::pin(self.open_projector())).await?;
        let source = projector.as_ref().unwrap_or(self);
        match &source.encoder {
            Ok(found) => Ok(found.as_ref().map(|_| source.clone())),
            Err(error) => Err(source.invalid(&without_local_path(error, &source.folder))),
        }
    }

    /// The files that belong to the model, weights included.
    pub fn files(&self) -> &[File] {
        &self.files
    }

    pub(crate) fn repository(&self) -> &Repository {
        &self.repository
    }

    /// For each tensor of a part, the file in the Hugging Face cache that holds it. `None` unless all are cached.
    pub(crate) fn cached_files(&self, part: &Part) -> Option<Vec<&Path>> {
        part.tensors.iter().map(|tensor| self.cached[tensor.file].as_deref()).collect()
    }

    /// The paths of the weight files in the Hugging Face cache. `None` unless all are cached.
    pub(crate) fn cached_paths(&self) -> Option<Vec<PathBuf>> {
        self.cached.iter().cloned().collect()
    }

    /// The weight files, in the order of their indices.
    pub(crate) async fn weight_files(&self) -> Result<Vec<WeightFile>, CloudError> {
        let mut files = Vec::new();
        for (index, name) in self.weight_files.iter().enumerate() {
            let bytes = self.files.iter().find(|file| file.name == *name).map_or(0, |file| file.bytes);
            let (local, local_ranges) = match &self.cached[index] {
                Some(path) => (path.clone(), std::iter::once(0..bytes).collect()),
                None => (self.folder.join(name), self.header_ranges[index].clone()),
            };
            let sha256 = published_sha256(&self.repository, name).await?;
            let is_cached = self.cached[index].is_some();
            files.push(WeightFile { name: name.clone(), bytes, sha256, is_cached, local, local_ranges });
        }
        Ok(files)
    }

    /// Stops reading the weight files with these indices from the Hugging Face cache.
    pub(crate) fn bypass_cache(&self, files: &[usize]) {
        for name in files.iter().filter_map(|file| self.weight_files.get(*file)) {
            bypass_cache(&self.repository, name);
        }
    }

    /// The version tag of each weight file, by name.
    pub(crate) fn states(&self) -> BTreeMap<String, String> {
        self.weight_files.iter().cloned().zip(self.states.iter().cloned()).collect()
    }

    /// The location, pinned to the revision that was opened.
    pub fn location(&self) -> &Location {
        &self.location
    }

    /// The parts that get no slices.
    pub(crate) fn exact_only(&self) -> ExactOnly {
        self.exact_only
    }

    /// The path of the first file in the repository, for a GGUF model.
    pub(super) fn gguf_file(&self) -> Option<&str> {
        let is_gguf = self.decoder().is_some_and(Checkpoint::is_gguf);
        if is_gguf { self.weight_files.first().map(String::as_str) } else { None }
    }

    /// The sparse local checkpoint, which has no weights.
    pub fn headers(&self) -> &Checkpoint {
        self.decoder().expect("this checkpoint was opened as a chat model")
    }

    /// The parts, in the same order on every node.
    pub(crate) fn parts(&self) -> &[Part] {
        &self.parts
    }

    /// Looks up a part by its kind. A chat model's vision tower is found too, although it is not among its `parts`.
    pub(crate) fn part(&self, kind: &PartKind) -> Option<&Part> {
        let tower = || Some(&self.encoder()?.part).filter(|part| part.kind == *kind);
        self.positions.get(kind).map(|index| &self.parts[*index]).or_else(tower)
    }

    /// Cache key for a part's blobs in the current slice format. A changed file affects only the keys of its own parts.
    pub(crate) fn part_key(&self, part: &Part) -> PartKey {
        let mut key = blake3::Hasher::new();
        key.update(format!("{FORMAT}\0{}\0{}\0", self.location(), part.kind).as_bytes()).update(&part.header());
        for tensor in &part.tensors {
            let name = &self.weight_files[tensor.file];
            let state = &self.states[tensor.file];
            key.update(format!("{name}\0{state}\0{}\0", tensor.offset).as_bytes());
        }
        *key.finalize().as_bytes()
    }
}

/// Formats a header error without the temporary `folder`, since the user knows only the remote location.
fn without_local_path(error: &dyn std::fmt::Display, folder: &Path) -> String {
    let folder = folder.display().to_string();
    error.to_string().replace(&format!("{folder}/"), "").replace(&folder, "it")
}

#[cfg(test)]
mod tests;
