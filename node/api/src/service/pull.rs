//! A download that a client has asked for.

use futures::future::BoxFuture;
use tokio::sync::watch;

use super::{ModelInfo, ServiceError};

/// A download of a model.
pub struct Pull {
    /// Resolves once the model is registered. Dropping it cancels the download.
    pub outcome: BoxFuture<'static, Result<ModelInfo, ServiceError>>,
    /// The download's progress.
    pub progress: watch::Receiver<PullProgress>,
}

/// The progress of a [`Pull`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PullProgress {
    /// The current step, in words. Empty at the start.
    pub step: String,
    /// Bytes of weights that have arrived.
    pub done_bytes: u64,
    /// Bytes of all weights, or 0 until that is known.
    pub total_bytes: u64,
}

/// Why a [`Pull`] was not started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PullRefusal {
    /// Clients may not start downloads.
    Disabled,
    /// The name is not that of a repository on the Hugging Face Hub.
    NotOnHub,
}
