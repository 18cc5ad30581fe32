//! Errors from loading weights.

use crate::{
    config::ConfigError,
    input::fault,
    memory::ReadError,
    slices::{FORMAT, SliceError},
};

/// A failure to load a checkpoint or blob. Messages name the file or blob, and the tensor if there is one.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("{}", fault::explain(file.as_ref(), source))]
    Io { file: String, source: std::io::Error },
    #[error("{file}: {source}")]
    Config { file: String, source: ConfigError },
    #[error("{dir}: no {file} here; a checkpoint folder needs config.json and model.safetensors (or its shards)")]
    NotACheckpoint { dir: String, file: &'static str },
    #[error(
        "{dir} has its weights in {file}, which coel does not read: such a file can run programs. Use the repository's \
         safetensors, or convert it (load it with transformers, then save_pretrained)"
    )]
    Pickled { dir: String, file: &'static str },
    #[error(
        "{file} is not {name} but a Git LFS pointer to it: run `git lfs install` and `git lfs pull` in its folder, or fetch the \
         model with `coel model pull`"
    )]
    Pointer { file: String, name: String },
    #[error(
        "{file}: tensor lm_head.weight differs from model.embed_tokens.weight (in {other}), although config.json ties them; if \
         the model has its own output head, set tie_word_embeddings to false in config.json"
    )]
    Untied { file: String, other: String },
    #[error("{file}: the safetensors header is malformed: {why}; fetch the file again")]
    Header { file: String, why: String },
    #[error("{file}: its header names something that this version of coel does not know: {why}")]
    Unknown { file: String, why: String },
    #[error("{file}: truncated or padded: its header describes {expected} bytes, the file has {found}; fetch it again")]
    Length { file: String, expected: u64, found: u64 },
    #[error(
        "{file}: its content is not what was written when the model was sliced; slice the checkpoint again into this folder \
         (coel model slice): only damaged files are written again"
    )]
    Corrupt { file: String },
    #[error(
        "{file}: {why}; slice the checkpoint again into this folder (coel model slice): only damaged files are written again"
    )]
    Damaged { file: String, why: String },
    #[error("{file}: tensor {tensor} is missing")]
    Missing { file: String, tensor: String },
    #[error("{file}: tensor {tensor} is not part of this model; does config.json belong to this checkpoint?")]
    Unused { file: String, tensor: String },
    #[error("{file}: tensor {tensor} appears twice (also in {other})")]
    Duplicate { file: String, tensor: String, other: String },
    #[error("{file}: tensor {tensor} has shape {found:?}, config.json implies {expected:?}")]
    Shape { file: String, tensor: String, expected: Vec<usize>, found: Vec<usize> },
    #[error("{file}: tensor {tensor} has type {found}; coel reads {accepted}")]
    Type { file: String, tensor: String, found: String, accepted: &'static str },
    #[error("{file} is missing, but the shard index (model.safetensors.index.json) names it; fetch it again")]
    NoShard { file: String },
    #[error("{file}: the shard index is malformed: {why}")]
    Index { file: String, why: String },
    #[error("{file}: its slices have format {found:?}; this coel reads {FORMAT}: slice the checkpoint again")]
    Format { file: String, found: String },
    #[error("{file}: the refine slice does not go with {base}: {why}; fetch both from the same model")]
    Refine { file: String, base: String, why: String },
    #[error("{file}: {why}; remove that folder and slice the checkpoint again (coel model slice)")]
    SlicesFile { file: String, why: String },
    #[error(
        "{dir} holds slices, not the exact weights; compute with q4 or q8 (--precision q8), or name the checkpoint that \
         was sliced"
    )]
    NoExact { dir: String },
    #[error("{file}: {source}")]
    Slice { file: String, source: SliceError },
    #[error(transparent)]
    Read(#[from] ReadError),
}

impl LoadError {
    /// An error in the content of `file` that no other variant describes.
    pub(crate) fn invalid(file: &str, why: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self::Io { file: file.to_owned(), source: std::io::Error::new(std::io::ErrorKind::InvalidData, why) }
    }

    /// Whether the message names `path`, or a file in that folder.
    pub fn names(&self, path: &std::path::Path) -> bool {
        // A `file` field is a label for messages, so it is compared as text.
        let path = path.display().to_string();
        match self {
            Self::NotACheckpoint { dir, .. } | Self::Pickled { dir, .. } | Self::NoExact { dir } => {
                dir.starts_with(&path)
            }
            Self::Untied { file, other }
            | Self::Duplicate { file, other, .. }
            | Self::Refine { file, base: other, .. } => file.starts_with(&path) || other.starts_with(&path),
            Self::Io { file, .. }
            | Self::Config { file, .. }
            | Self::Pointer { file, .. }
            | Self::Header { file, .. }
            | Self::Unknown { file, .. }
            | Self::Length { file, .. }
            | Self::Corrupt { file }
            | Self::Damaged { file, .. }
            | Self::Missing { file, .. }
            | Self::Unused { file, .. }
            | Self::Shape { file, .. }
            | Self::Type { file, .. }
            | Self::NoShard { file }
            | Self::Index { file, .. }
            | Self::Format { file, .. }
            | Self::SlicesFile { file, .. }
            | Self::Slice { file, .. } => file.starts_with(&path),
            Self::Read(
                ReadError::Io { file, .. }
                | ReadError::Truncated { file, .. }
                | ReadError::Lost { file }
                | ReadError::Corrupt { file }
                | ReadError::Changed { file },
            ) => file.starts_with(&path),
            Self::Read(ReadError::NotInAFile { .. } | ReadError::Abandoned) => false,
        }
    }
}
