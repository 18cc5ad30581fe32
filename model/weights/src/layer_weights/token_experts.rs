//! The table that maps each token to its experts in hash routing.

use std::sync::Arc;

use super::values;
use crate::{
    config::ModelSpec,
    error::LoadError,
    layout::{Role, layer_tensors},
    tensors::Tensors,
};

/// The `top_k` experts of each token of the vocabulary, in order; `None` unless the layer's router is hashed.
/// A token may have an expert more than once.
///
/// # Errors
/// [`LoadError`] if the table is missing or has an unknown expert. The message names the first such token.
pub fn token_experts(spec: &ModelSpec, layer: usize, tensors: &Tensors) -> Result<Option<Arc<[u16]>>, LoadError> {
    let table = layer_tensors(spec, layer).into_iter().find(|(role, _)| *role == Role::TokenExperts);
    let Some((_, table)) = table else { return Ok(None) };
    let values = values(tensors, &table)?;
    let count = spec.num_experts();
    // The table is read as floats, so each must be a whole number.
    let is_valid = |value: &f32| *value == f32::from(*value as u16) && (*value as usize) < count;
    for (token, row) in values.chunks(table.shape[1]).enumerate() {
        if !row.iter().all(is_valid) {
            let name = &table.name;
            let source = tensors.get(&table.name).map_or(0, |view| view.source);
            let why = format!("tensor {name} routes token {token} to {row:?}; it needs experts below {count}");
            return Err(LoadError::invalid(&tensors.sources()[source], why));
        }
    }
    Ok(Some(values.into_iter().map(|expert| expert as u16).collect()))
}
