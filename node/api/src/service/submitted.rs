//! The request that the API submits to a service.

use coel_model::internal::ChatImages;

use super::{GenerateRequest, SubmitOptions};

/// Everything that the API submits for one prompt.
#[derive(Debug, Clone)]
pub struct SubmittedRequest {
    pub request: GenerateRequest,
    pub options: SubmitOptions,
    /// The images that the prompt refers to. Only a vision model gets any.
    pub images: ChatImages,
}
