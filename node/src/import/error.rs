//! The error of a pull, which tells an outage from a failure that the user must fix.

use coel_cloud::Kind;
use coel_store::{ManifestError, UpdateRefusal};
use serde::{Deserialize, Serialize};

use crate::catalog::cloud::checkpoint::CloudError;
use crate::mesh::consensus::updates::UpdateError;

#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
#[error("{message}")]
pub(crate) struct ImportError {
    pub message: String,
    /// Whether the network or the server failed, so that the same pull can succeed later.
    pub is_outage: bool,
}

/// A reason that the mesh's models and names cannot take a checkpoint.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Conflict {
    #[error("the mesh has just removed this model; pull it again")]
    Removed,
    #[error(
        "model '{model}' was not updated: the mesh has its new version as '{twin}'. Use that name, or remove one of \
         them with `coel model rm` and repeat the command"
    )]
    Duplicate { model: String, twin: String },
    #[error(
        "the mesh has these weights as '{model}', but not as '{name}': that selects another model. Remove that model \
         or alias, or choose another name"
    )]
    NameTaken { model: String, name: String },
    #[error(
        "model '{model}' was not updated: its alias '{alias}' is from another source and keeps the old version, but the \
         mesh cannot have more models. Remove one with `coel model rm`, or run `coel model alias --rm {alias}`"
    )]
    Full { model: String, alias: String },
}

impl From<Conflict> for ImportError {
    fn from(conflict: Conflict) -> Self {
        conflict.to_string().into()
    }
}

impl From<ManifestError> for ImportError {
    fn from(error: ManifestError) -> Self {
        error.to_string().into()
    }
}

impl From<UpdateRefusal> for ImportError {
    fn from(refusal: UpdateRefusal) -> Self {
        UpdateError::Refused(refusal).to_string().into()
    }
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
