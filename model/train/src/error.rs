//! The crate's error type.

use std::{io, path::PathBuf};

use crate::{Problem, StageError};

/// A failure to start or continue training. The messages are for users.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The caller prints the problems.
    #[error("the data has {} problem{}; nothing was trained", .0.len(), if .0.len() == 1 { "" } else { "s" })]
    BadData(Vec<Problem>),
    #[error("{0}")]
    Invalid(String),
    #[error(
        "an unfinished run is saved at step {step} of {steps}, but {changes}. Repeat its command to resume it, or add \
         --restart to discard it"
    )]
    Changed { step: usize, steps: usize, changes: String },
    #[error("{} cannot be read: {cause}. Add --restart to train from the beginning", .path.display())]
    Checkpoint { path: PathBuf, cause: String },
    #[error(
        "training diverged at step {step}: the loss or its gradient is not finite. Lower --learning-rate and add --restart"
    )]
    Diverged { step: usize },
    #[error("interrupted. Run the same command again to resume after the last finished step")]
    Interrupted,
    #[error(transparent)]
    Stage(#[from] StageError),
    #[error(transparent)]
    Compute(#[from] coel_autodiff::Error),
    #[error(transparent)]
    Adapter(#[from] coel_adapters::AdapterError),
    #[error(transparent)]
    Weights(#[from] coel_weights::error::LoadError),
    #[error(transparent)]
    Text(#[from] coel_model::text::model::TextError),
    /// Its message names the path.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A size for a message, rounded up so that it can be given as a limit.
pub(crate) fn mebibytes(bytes: u64) -> String {
    format!("{}MiB", bytes.div_ceil(1 << 20))
}

/// The flag that a refusal asks to raise, with a sufficient value if one is known.
pub(crate) fn memory_flag(sufficient_bytes: Option<u64>) -> String {
    sufficient_bytes.map_or_else(|| "--memory".to_owned(), |bytes| format!("--memory to {}", mebibytes(bytes)))
}
