//! The tensors that the blocks read, by role, in host memory.

use std::collections::BTreeMap;

use coel_weights::{
    config::ModelSpec,
    error::LoadError,
    layer_weights::LayerWeights,
    layout::{self, Role},
    slices::Weight,
    tensors::Tensors,
};

/// The tensors of the head, or of a layer without its routed experts.
#[derive(Default)]
pub struct Parameters {
    /// One matrix for most roles, and one for each head for those of [`head_linear`](super::Operations::head_linear).
    pub matrices: BTreeMap<Role, Vec<Weight>>,
    pub vectors: BTreeMap<Role, Vec<f32>>,
}

impl Parameters {
    pub fn of_layer(spec: &ModelSpec, layer: usize, tensors: &Tensors) -> Result<Self, LoadError> {
        let source = LayerWeights::read(spec, layer, tensors)?;
        let layer = &spec.layers()[layer];
        let groups = layer.compressed().map(|compressed| compressed.output_groups);
        let heads = layer.latent().map(|latent| latent.heads).or(groups);
        Ok(Self::new(&source, heads))
    }

    /// The final norm is `InputNorm`, and the output matrix is `Output`.
    pub fn of_head(spec: &ModelSpec, tensors: &Tensors) -> Result<Self, LoadError> {
        let mut parameters = Self::new(&LayerWeights::head(spec, tensors)?, None);
        let name = if spec.tie_word_embeddings() { layout::EMBED } else { layout::HEAD };
        parameters.matrices.insert(Role::Output, vec![tensors.weight(name, [spec.vocab_size(), spec.hidden_size()])?]);
        Ok(parameters)
    }

    /// Stacked per-head tensors of `source` are split into `heads` matrices.
    fn new(source: &LayerWeights, heads: Option<usize>) -> Self {
        let mut parameters = Self::default();
        for role in source.roles() {
            match (role, source.matrix(role), heads) {
                (Role::KeyUp | Role::ValueUp | Role::OutputDown, Some(Weight::Exact(stacked)), Some(heads)) => {
                    let rows = stacked.rows() / heads;
                    let head = |head: usize| stacked.row_range(head * rows..(head + 1) * rows).expect("whole heads");
                    parameters.matrices.insert(role, (0..heads).map(|index| head(index).into()).collect());
                }
                (_, Some(weight), _) => {
                    parameters.matrices.insert(role, vec![weight]);
                }
                _ => parameters.vectors.extend(source.vector(role).map(|values| (role, values))),
            }
        }
        if let Some([gate, ..]) = source.feed_forward() {
            // An ungated block has a gate of zero rows, which is not among the roles.
            parameters.matrices.insert(Role::Gate, vec![gate]);
        }
        parameters
    }
}

/// The role of a matrix's bias, if it can have one.
pub fn bias_of(matrix: Role) -> Option<Role> {
    match matrix {
        Role::Query => Some(Role::QueryBias),
        Role::Key => Some(Role::KeyBias),
        Role::Value => Some(Role::ValueBias),
        Role::Output => Some(Role::OutputBias),
        Role::Router => Some(Role::RouterBias),
        _ => None,
    }
}
