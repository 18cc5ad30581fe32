//! Released functions that take or return a [`ModelConfig`].

use std::sync::Arc;

use crate::{
    checkpoint::Checkpoint,
    config::{ModelConfig, ModelSpec},
    folder::ModelFolder,
    layout::TensorSpec,
    parts::{PartKind, part_kinds},
    slicing::sliced_folder::SlicedFolder,
};

impl Checkpoint {
    /// See [`ModelSpec::config`].
    pub fn config(&self) -> &Arc<ModelConfig> {
        self.spec().config()
    }
}

impl ModelFolder {
    /// See [`ModelSpec::config`].
    pub fn config(&self) -> &Arc<ModelConfig> {
        self.spec().config()
    }
}

impl SlicedFolder {
    /// See [`ModelSpec::config`].
    pub fn config(&self) -> &Arc<ModelConfig> {
        self.spec().config()
    }
}

/// Like [`part_kinds`], for a model that a [`ModelConfig`] fully describes.
pub fn kinds(config: &ModelConfig) -> Vec<(PartKind, Vec<TensorSpec>)> {
    part_kinds(&ModelSpec::from(Arc::new(config.clone())))
}
