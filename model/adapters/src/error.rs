//! The crate's error type.

use std::{fmt::Display, io, path::PathBuf};

use crate::Target;

/// Why an adapter could not be read, written, merged or used with a model.
#[derive(Debug, thiserror::Error)]
pub enum AdapterError {
    #[error("the adapter was made for a different model: {0}")]
    WrongModel(String),
    /// No longer returned.
    #[error("fine-tuning and adapters are not supported for {0} models")]
    Family(&'static str),
    #[error("{}", no_such_target(.target, *.layer))]
    NoSuchTarget { layer: usize, target: Target },
    /// Shapes are `[outputs, inputs]`.
    #[error("{}", wrong_shape(.target, *.layer, *.found, *.expected))]
    Shape { layer: usize, target: Target, found: [usize; 2], expected: [usize; 2] },
    #[error("the adapter has NaN or infinite values in {target} of layer {layer}")]
    NotFinite { layer: usize, target: Target },
    #[error("invalid adapter: {0}")]
    Invalid(String),
    #[error("unsupported adapter: {0}")]
    Unsupported(String),
    #[error("invalid adapter name {name:?}: {why}")]
    Name { name: String, why: &'static str },
    #[error("cannot merge: {0}")]
    Merge(String),
    /// A folder or file that cannot be used as it is.
    #[error("{}: {why}", path.display())]
    Path { path: PathBuf, why: String },
    #[error("{} already holds an adapter; choose another folder, or delete that adapter first", .0.display())]
    Exists(PathBuf),
    /// The message names the path.
    #[error("{0}")]
    Io(io::Error),
}

/// The message of [`AdapterError::NoSuchTarget`], with any name for the target.
pub(crate) fn no_such_target(target: impl Display, layer: usize) -> String {
    format!("the adapter has weights for {target} of layer {layer}, which the model does not have")
}

/// The message of [`AdapterError::Shape`], with any name for the target.
pub(crate) fn wrong_shape(target: impl Display, layer: usize, found: [usize; 2], expected: [usize; 2]) -> String {
    format!("{target} of layer {layer} has shape {found:?} in the adapter, but {expected:?} in the model")
}

pub(crate) fn invalid(why: impl Into<String>) -> AdapterError {
    AdapterError::Invalid(why.into())
}
