//! The reasons why GGUF metadata yields no `config.json`.

use super::ARCHITECTURES;
use crate::gguf::{metadata::KeyError, table::TensorError};

/// A file that is not a language model of a supported architecture.
#[derive(Debug, thiserror::Error)]
pub enum ArchitectureError {
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(
        "it is a vision or audio projector (mmproj), not a language model; name the model's own GGUF file \
         (an import finds the projector beside it)"
    )]
    Projector,
    #[error("it is a GGUF file of type {kind:?}, not a model")]
    NotAModel { kind: String },
    #[error("its weights are stored in a rotated basis ({key}), which coel does not compute")]
    RotatedBasis { key: String },
    #[error("unsupported GGUF architecture {found:?}; coel runs {}", supported())]
    Unsupported { found: String },
}

fn supported() -> String {
    ARCHITECTURES.map(|(name, _)| name).join(", ")
}

/// A supported architecture with settings that are inconsistent, or that coel does not compute.
#[derive(Debug, thiserror::Error)]
pub(in crate::gguf) enum SettingError {
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Tensor(#[from] TensorError),
    #[error("tensor {tensor} is missing; the metadata says that there are {layers} layers")]
    MissingLayer { tensor: String, layers: usize },
    #[error("its attention is not causal: it is an embedding model, which coel does not run")]
    NotCausal,
    #[error("it sets {key}, which coel does not compute")]
    UnsupportedKey { key: String },
    #[error("metadata key {key} is {dims}, but coel rotates whole heads ({head_dim}) in this architecture")]
    PartialRotation { key: String, dims: usize, head_dim: usize },
    #[error("metadata key {key} is {kind:?}, which coel does not compute")]
    RopeScaling { key: String, kind: String },
    #[error("metadata key {key} is {kind:?}, which coel does not compute together with rope_freqs")]
    RopeScalingWithDivisors { key: String, kind: String },
    #[error("tensor rope_freqs.weight does not describe a proportional rotary embedding")]
    RopeNotProportional,
    #[error("its router is not a sigmoid ({key})")]
    RouterNotSigmoid { key: String },
    #[error(
        "its router is not a sigmoid ({key}), as in DeepSeek-V2; coel runs this architecture with DeepSeek-V3's router"
    )]
    DeepSeekV2Router { key: String },
    #[error("its router's scores are not sqrtsoftplus ({key})")]
    RouterNotSqrtSoftplus { key: String },
    #[error("metadata key {key} differs from the routed experts' limit, which coel does not compute")]
    SharedExpertLimit { key: String },
}
