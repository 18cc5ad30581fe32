//! Uniform access to a checkpoint or a sliced model folder.
//!
//! A [`ModelFolder`] loads tensors on demand at a requested precision. A checkpoint returns exact tensors in place, and
//! quantizes while loading for other precisions; a sliced folder returns its stored slices. Invariant: both give
//! identical bits at Q4 and at Q8.

use std::path::{Path, PathBuf};

use crate::{
    checkpoint::{Checkpoint, beside::read_model_files, folder_of},
    config::ModelSpec,
    error::LoadError,
    layout::ExpertId,
    slices::Precision,
    slicing::sliced_folder::SlicedFolder,
    tensors::Tensors,
};

/// An open model folder.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "a process opens few folders")]
pub enum ModelFolder {
    Checkpoint(Checkpoint),
    Sliced(SlicedFolder),
}

impl ModelFolder {
    /// Opens `dir`: a folder of slices if it has a `slices.json`, otherwise a checkpoint or a GGUF file.
    pub fn open(dir: &Path) -> Result<Self, LoadError> {
        let dir = folder_of(dir);
        if SlicedFolder::is_one(dir) {
            SlicedFolder::open(dir).map(Self::Sliced)
        } else {
            Checkpoint::open(dir).map(Self::Checkpoint)
        }
    }

    /// The full description of the model.
    pub fn spec(&self) -> &ModelSpec {
        match self {
            Self::Checkpoint(checkpoint) => checkpoint.spec(),
            Self::Sliced(folder) => folder.spec(),
        }
    }

    /// The files other than weights, as (name, path). A GGUF file has none: see [`read_files`](Self::read_files).
    pub fn files(&self) -> Vec<(String, PathBuf)> {
        match self {
            Self::Checkpoint(checkpoint) => checkpoint.files(),
            Self::Sliced(folder) => folder.files(),
        }
    }

    /// The files other than weights, as (name, content), whether they are on disk or generated from a GGUF file.
    pub fn read_files(&self) -> Result<Vec<(String, Vec<u8>)>, LoadError> {
        match self {
            Self::Checkpoint(checkpoint) => checkpoint.read_files(),
            Self::Sliced(folder) => read_model_files(folder.files()),
        }
    }

    /// See [`Checkpoint::source_type`]; `None` for slices.
    pub fn source_type(&self) -> Option<String> {
        match self {
            Self::Checkpoint(checkpoint) => checkpoint.source_type(),
            Self::Sliced(_) => None,
        }
    }

    /// See [`Checkpoint::notices`].
    pub fn notices(&self) -> Vec<String> {
        match self {
            Self::Checkpoint(checkpoint) => checkpoint.notices(),
            Self::Sliced(_) => Vec::new(),
        }
    }

    /// Verifies the checksums of slices, since nothing else would reveal a flipped bit. A checkpoint has no checksums
    /// and is not verified.
    pub fn verify(&self, trunk: Precision, experts: Precision) -> Result<(), LoadError> {
        match self {
            Self::Checkpoint(_) => Ok(()),
            Self::Sliced(folder) => folder.verify(trunk, experts),
        }
    }

    /// The trunk's tensors at `precision`.
    pub fn trunk(&self, precision: Precision) -> Result<Tensors, LoadError> {
        match self {
            Self::Checkpoint(checkpoint) => checkpoint.trunk().sliced(precision),
            Self::Sliced(folder) => folder.trunk(precision),
        }
    }

    /// One expert's tensors at `precision`; empty for an expert the model does not have.
    pub fn expert(&self, id: ExpertId, precision: Precision) -> Result<Tensors, LoadError> {
        match self {
            Self::Checkpoint(checkpoint) => checkpoint.expert(id).sliced(precision),
            Self::Sliced(folder) => folder.expert(id, precision),
        }
    }

    /// One expert's file-backed tensors, for disk offload; `None` if this precision is only produced while loading.
    pub fn expert_on_disk(&self, id: ExpertId, precision: Precision) -> Result<Option<Tensors>, LoadError> {
        match self {
            Self::Checkpoint(checkpoint) => Ok((precision == Precision::Exact).then(|| checkpoint.expert(id))),
            Self::Sliced(folder) => folder.expert_on_disk(id, precision).map(Some),
        }
    }
}
