//! The request that the API submits to a service, and why it may fail.

use coel_model::text::images::ChatImages;

use super::{GenerateRequest, Readiness, ServiceError, SubmitOptions};

/// Everything that the API submits for one prompt.
#[derive(Debug, Clone)]
pub struct SubmittedRequest {
    pub request: GenerateRequest,
    pub options: SubmitOptions,
    /// The images that the prompt refers to. Only a vision model gets any.
    pub images: ChatImages,
}

/// Why a request did not start.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum RequestError {
    /// The node's readiness at the time of the refusal is the whole reason.
    #[error("not serving: {0}")]
    NotReady(Readiness),
    #[error(transparent)]
    Other(#[from] ServiceError),
}

impl From<RequestError> for ServiceError {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::NotReady(readiness) => Self::NotReady(readiness.to_string()),
            RequestError::Other(error) => error,
        }
    }
}
