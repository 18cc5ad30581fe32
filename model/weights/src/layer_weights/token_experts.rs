//! The table from which a hashed router takes a token's experts.

use std::sync::Arc;

use super::values;
use crate::{
    config::ModelSpec,
    error::LoadError,
    layout::{Role, layer_tensors},
    tensors::Tensors,
};

/// The `top_k` distinct experts of each token of the vocabulary, in order; `None` unless the layer's router is hashed.
///
/// # Errors
/// [`LoadError`] if the table is missing, or names the first token with an unknown or repeated expert.
pub fn token_experts(spec: &ModelSpec, layer: usize, tensors: &Tensors) -> Result<Option<Arc<[u16]>>, LoadError> {
    let table = layer_tensors(spec, layer).into_iter().find(|(role, _)| *role == Role::TokenExperts);
    let Some((_, table)) = table else { return Ok(None) };
    let (values, count) = (values(tensors, &table)?, spec.config().num_experts);
    let mut last_token = vec![usize::MAX; count];
    for (token, row) in values.chunks(table.shape[1]).enumerate() {
        let is_valid = |value: &f32| {
            let last = last_token.get_mut(*value as usize).filter(|_| *value == f32::from(*value as u16));
            last.is_some_and(|last| std::mem::replace(last, token) != token)
        };
        if !row.iter().all(is_valid) {
            let (name, source) = (&table.name, tensors.get(&table.name).map_or(0, |view| view.source));
            let why = format!("tensor {name} routes token {token} to {row:?}; it needs distinct experts below {count}");
            return Err(LoadError::invalid(&tensors.sources()[source], why));
        }
    }
    Ok(Some(values.into_iter().map(|expert| expert as u16).collect()))
}
