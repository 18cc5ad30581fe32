//! The crate's error type.

use coel_weights::error::LoadError;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The [`Source`](crate) failed or cancelled the pass.
    #[error("{0}")]
    Source(String),
    /// The arguments do not fit the model or each other.
    #[error("{0}")]
    Invalid(String),
    #[error(transparent)]
    Weights(#[from] LoadError),
    /// The device does not open, is out of memory or has failed.
    #[error("{0}")]
    Device(String),
}

/// [`Error::Invalid`] with `message` unless `condition` holds.
pub(crate) fn require(condition: bool, message: impl FnOnce() -> String) -> Result<(), Error> {
    if condition { Ok(()) } else { Err(Error::Invalid(message())) }
}
