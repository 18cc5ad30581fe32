//! The tensors after the last layer, for any family.

use super::{HEAD, LayerNames, Role, TensorSpec, layer};
use crate::config::ModelSpec;

/// The tensors that turn the residual into the input of the output head. The final norm is the first.
pub(crate) fn head_roles(spec: &ModelSpec) -> Vec<(Role, TensorSpec)> {
    let names = LayerNames { prefix: "model".into(), spelling: spec.family().spelling() };
    // A head that averages the streams has no tensors for merging them.
    let merged_streams = if spec.storage().mean_head { None } else { spec.streams() };
    layer::head(&names, merged_streams, spec.hidden_size())
}

/// The tensors of `head_roles` and, unless it is tied to the embeddings, the output head.
pub fn head_tensors(spec: &ModelSpec) -> Vec<TensorSpec> {
    let output = (!spec.tie_word_embeddings()).then(|| TensorSpec::new(HEAD, &[spec.vocab_size(), spec.hidden_size()]));
    head_roles(spec).into_iter().map(|(_, tensor)| tensor).chain(output).collect()
}
