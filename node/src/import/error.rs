//! The error of a pull, which tells an outage from a failure that the user must fix.

use coel_cloud::Kind;
use serde::{Deserialize, Serialize};

use crate::catalog::cloud::checkpoint::CloudError;

#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
#[error("{message}")]
pub(crate) struct ImportError {
    pub message: String,
    /// Whether the network or the server failed, so that the same pull can succeed later.
    pub is_outage: bool,
}

impl From<String> for ImportError {
    fn from(message: String) -> Self {
        Self { message, is_outage: false }
    }
}

impl From<&str> for ImportError {
    fn from(message: &str) -> Self {
        message.to_owned().into()
    }
}

impl From<coel_cloud::Error> for ImportError {
    fn from(error: coel_cloud::Error) -> Self {
        Self { message: error.to_string(), is_outage: error.kind() == Kind::Retryable }
    }
}

impl From<CloudError> for ImportError {
    fn from(error: CloudError) -> Self {
        match error {
            CloudError::Cloud(error) => error.into(),
            other => other.to_string().into(),
        }
    }
}

impl From<ImportError> for String {
    fn from(error: ImportError) -> Self {
        error.message
    }
}
