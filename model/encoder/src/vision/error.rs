//! The reasons to refuse a vision tower. Each message includes its cause.

use coel_weights::gguf::KeyError;

use crate::{SettingsError, SpecError};

/// A configuration that is invalid or unsupported, or that does not match the tower's tensors or its language model.
#[derive(Debug, thiserror::Error)]
pub enum TowerConfigError {
    #[error(transparent)]
    Settings(#[from] SettingsError),
    #[error("coel does not support the vision tower of {0:?} models")]
    ModelType(String),

    /// A GGUF key of the wrong type.
    #[error(transparent)]
    Metadata(KeyError),
    #[error("metadata key {key} is missing or not positive")]
    MissingSize { key: String },
    #[error("metadata key {key} has a negative value")]
    NegativeValue { key: String },
    #[error("coel does not support a vision tower of type {projector:?} on a {architecture:?} model")]
    Projector { projector: String, architecture: String },
    #[error("the vision tower belongs to another model: {0}")]
    OtherModel(Mismatch),

    #[error("the vision tower's configuration is malformed: {0}")]
    Json(serde_json::Error),
    #[error("the vision tower: {0}")]
    Spec(SpecError),
    #[error("the vision tower's {name} is {value}, and must be between 1 and {max}")]
    OutOfRange { name: &'static str, value: usize, max: usize },
    #[error("the vision tower's tile size does not fit its positions and its scale factor")]
    TileSize,
    #[error("the vision tower's head size must be a multiple of 4")]
    HeadSize,
    #[error("the vision tower's deepstack layers must exist, and be in ascending order")]
    DeepstackLayers,
    #[error("the vision tower's image_std and rope_theta must be positive")]
    NotPositive,
    #[error("the vision tower's image_mean must be finite")]
    MeanNotFinite,

    #[error("the vision tower has the tensor {0}, which coel does not support")]
    UnsupportedTensor(&'static str),
    #[error("the vision tower's tensor {0} is missing")]
    MissingTensor(String),
    #[error("tensor {name} has shape {found:?}, and the vision tower needs {expected:?}")]
    Shape { name: String, found: Vec<usize>, expected: Vec<usize> },
}

/// The difference between a tower's outputs and a language model's inputs.
#[derive(Debug, thiserror::Error)]
pub enum Mismatch {
    #[error("its rows have {tower} values, and the model's have {model}")]
    Width { tower: usize, model: usize },
    #[error("it has {tower} deepstack outputs, and the model takes {model}")]
    Deepstack { tower: usize, model: usize },
    #[error("the vocabulary has no {0} token")]
    Placeholder(&'static str),
}
