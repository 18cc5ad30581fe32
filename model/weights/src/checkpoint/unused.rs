//! The error for a checkpoint with more layers than its configuration states.

/// A tensor that is neither used nor known to be optional.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "tensor {tensor} is unused: it is in neither the model's {layers} layers nor a multi-token prediction layer; \
     check {keys} in its metadata"
)]
pub struct UnusedTensor {
    pub(super) tensor: String,
    pub(super) layers: usize,
    /// The configuration keys that give the layer count.
    pub(super) keys: &'static str,
}
