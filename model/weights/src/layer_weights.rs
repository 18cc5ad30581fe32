//! The weights of one layer by role, and of one expert, so that executors need no tensor names.
//!
//! Checkpoints differ in how they store the same weights: norms as offsets from 1, rotary pairs side by side, two
//! projections in one matrix. This module undoes all of that without changing a value, so executors see one form, which
//! [`Role`] describes. A matrix is copied only if it has to be rearranged.

mod rearrange;

use std::collections::BTreeMap;

use self::rearrange::{select_rows, transpose_runs};
use crate::{
    config::{Attention, ExpertForm, LatentAttention, Mixer, ModelSpec, Storage},
    error::LoadError,
    layout::{self, ExpertId, Role, TensorSpec, expert_tensors, layer_tensors},
    slices::Weight,
    tensors::Tensors,
};

/// The tensors of [`layer_tensors`], checked and in the form that [`Role`] describes.
#[derive(Clone, Debug)]
pub struct LayerWeights {
    matrices: BTreeMap<Role, Weight>,
    vectors: BTreeMap<Role, Vec<f32>>,
}

impl LayerWeights {
    /// Finds the tensors of layer `layer` in `tensors`, which may hold others too.
    ///
    /// # Errors
    /// [`LoadError`] names the first tensor that is missing or has the wrong shape or type.
    ///
    /// # Panics
    /// If the model has no such layer.
    pub fn read(spec: &ModelSpec, layer: usize, tensors: &Tensors) -> Result<Self, LoadError> {
        let mut weights = Self { matrices: BTreeMap::new(), vectors: BTreeMap::new() };
        for (role, tensor) in layer_tensors(spec, layer) {
            if let [rows, cols] = tensor.shape[..] {
                let weight = match role {
                    Role::KeyValueUp | Role::KeyUp | Role::ValueUp => {
                        tensors.matrix(&tensor.name, &tensor.shape)?.into()
                    }
                    Role::Gate => {
                        tensors.weight(&tensor.name, [rows, cols])?.with_activation(spec.layers()[layer].activation)
                    }
                    _ => tensors.weight(&tensor.name, [rows, cols])?,
                };
                weights.matrices.insert(role, weight);
            } else {
                weights.vectors.insert(role, normalized(role, values(tensors, &tensor)?, spec.storage()));
            }
        }
        match &spec.layers()[layer].mixer {
            Mixer::Attention(attention) => weights.arrange_attention(attention, spec.storage()),
            Mixer::Latent(latent) => weights.arrange_latent(latent, spec.storage()),
            Mixer::DeltaNet(_) => {}
        }
        Ok(weights)
    }

    /// Every role for which the layer has a matrix or a vector.
    pub fn roles(&self) -> impl Iterator<Item = Role> + '_ {
        self.matrices.keys().chain(self.vectors.keys()).copied()
    }

    /// The matrix with this role, exact or sliced as it is stored; `None` if the layer has none.
    pub fn matrix(&self, role: Role) -> Option<Weight> {
        self.matrices.get(&role).cloned()
    }

    /// The values of the vector with this role, such as a norm or a bias; `None` if the layer has none.
    pub fn vector(&self, role: Role) -> Option<Vec<f32>> {
        self.vectors.get(&role).cloned()
    }

    fn arrange_attention(&mut self, attention: &Attention, storage: Storage) {
        let Attention { heads, kv_heads, head_dim, .. } = *attention;
        if attention.output_gate {
            let both = self.take(Role::Query);
            for (role, first) in [(Role::Query, 0), (Role::AttentionGate, head_dim)] {
                let rows = of_each_head(heads, 2 * head_dim, first..first + head_dim);
                self.matrices.insert(role, select_rows(&both, &rows));
            }
            both.release();
        }
        if storage.interleaved_rotary {
            for (matrix, bias, heads) in [(Role::Query, Role::QueryBias, heads), (Role::Key, Role::KeyBias, kv_heads)] {
                let rows = half_split(heads, 0, head_dim);
                self.reorder(matrix, &rows);
                if let Some(bias) = self.vectors.get_mut(&bias) {
                    *bias = rows.iter().map(|row| bias[*row]).collect();
                }
            }
        }
    }

    fn arrange_latent(&mut self, latent: &LatentAttention, storage: Storage) {
        let LatentAttention { heads, kv_rank, nope_dim, rope_dim, value_dim, .. } = *latent;
        if storage.interleaved_rotary {
            self.reorder(Role::Query, &half_split(heads, nope_dim, rope_dim));
            self.reorder(Role::KeyValueDown, &half_split(1, kv_rank, rope_dim));
        }
        if let Some(Weight::Exact(both)) = self.matrices.remove(&Role::KeyValueUp) {
            let width = nope_dim + value_dim;
            let select = |rows| both.select_rows(of_each_head(heads, width, rows)).expect("the shape was checked");
            self.matrices.insert(Role::KeyUp, transpose_runs(&select(0..nope_dim), nope_dim).into());
            self.matrices.insert(Role::ValueUp, select(nope_dim..width).into());
            both.memory().release();
        }
    }

    fn take(&mut self, role: Role) -> Weight {
        self.matrices.remove(&role).expect("the layout lists this role for the layer's mixer")
    }

    /// Replaces a matrix by a copy with its rows in the order `rows`.
    fn reorder(&mut self, role: Role, rows: &[usize]) {
        let stored = self.take(role);
        self.matrices.insert(role, select_rows(&stored, rows));
        stored.release();
    }
}

/// The weight of the model's final norm, as a factor.
///
/// # Errors
/// [`LoadError`] if it is missing or has the wrong shape or type.
pub fn final_norm(spec: &ModelSpec, tensors: &Tensors) -> Result<Vec<f32>, LoadError> {
    norm(spec, layout::NORM, tensors)
}

/// The same for any norm of the hidden size.
pub(crate) fn norm(spec: &ModelSpec, name: &str, tensors: &Tensors) -> Result<Vec<f32>, LoadError> {
    let tensor = TensorSpec { name: name.into(), shape: vec![spec.config().hidden_size] };
    Ok(normalized(Role::InputNorm, values(tensors, &tensor)?, spec.storage()))
}

/// Gate, up and down of a routed expert, each `[outputs, inputs]` and with its bias. The gate carries the activation.
/// `tensors` may hold others too.
///
/// # Errors
/// [`LoadError`] names the first of the [`expert_tensors`] that is missing or has the wrong shape or type.
pub fn expert(spec: &ModelSpec, id: ExpertId, tensors: &Tensors) -> Result<[Weight; 3], LoadError> {
    let list = expert_tensors(spec, id);
    let form = spec.storage().experts;
    let (matrices, biases) = list.split_at(if form == ExpertForm::Separate { 3 } else { 2 });
    let mut biases = biases.iter().map(|bias| values(tensors, bias)).collect::<Result<Vec<_>, _>>()?;
    let read = |TensorSpec { name, shape }: &TensorSpec| match form {
        ExpertForm::Separate | ExpertForm::Interleaved => tensors.weight(name, [shape[0], shape[1]]),
        ExpertForm::Transposed => {
            let stored = tensors.matrix(name, shape)?;
            let transposed = transpose_runs(&stored, stored.rows());
            stored.memory().release();
            Ok(transposed.into())
        }
    };
    let weights = match form {
        ExpertForm::Separate => [read(&matrices[0])?, read(&matrices[1])?, read(&matrices[2])?],
        ExpertForm::Interleaved | ExpertForm::Transposed => {
            let (both, both_biases) = (read(&matrices[0])?, biases.remove(0));
            let [gate, up] = [0, 1].map(|first| {
                let rows: Vec<usize> = (first..both.rows()).step_by(2).collect();
                biases.insert(first, rows.iter().map(|row| both_biases[*row]).collect());
                select_rows(&both, &rows)
            });
            [gate, up, read(&matrices[1])?]
        }
    };
    let mut biases = biases.into_iter();
    let [gate, up, down] = weights.map(|weight| match biases.next() {
        Some(bias) => weight.with_bias(bias).expect("the layout has one bias for each output"),
        None => weight,
    });
    let activation = spec.layers().get(usize::from(id.layer)).map(|layer| layer.activation).unwrap_or_default();
    Ok([gate.with_activation(activation), up, down])
}

/// All values of a tensor, in order.
fn values(tensors: &Tensors, tensor: &TensorSpec) -> Result<Vec<f32>, LoadError> {
    let matrix = tensors.matrix(&tensor.name, &tensor.shape)?;
    let mut values = vec![0.0; matrix.rows() * matrix.cols()];
    values.chunks_exact_mut(matrix.cols()).enumerate().for_each(|(row, values)| matrix.widen_row(row, values));
    Ok(values)
}

/// A vector as its role describes it.
fn normalized(role: Role, mut values: Vec<f32>, storage: Storage) -> Vec<f32> {
    match role {
        Role::InputNorm | Role::FeedForwardNorm | Role::QueryNorm | Role::KeyNorm if storage.offset_norms => {
            values.iter_mut().for_each(|value| *value += 1.0);
        }
        // In f64, so that the rounded result does not depend on the platform's `exp`.
        Role::DecayRate if !storage.decay_rates => {
            values.iter_mut().for_each(|value| *value = -f64::from(*value).exp() as f32);
        }
        Role::RouterNorm => {
            let factor = (values.len() as f64).sqrt().recip() as f32;
            values.iter_mut().for_each(|value| *value *= factor);
        }
        _ => {}
    }
    values
}

/// The rows `rows` of each of `heads` heads that have `width` rows.
fn of_each_head(heads: usize, width: usize, rows: impl Iterator<Item = usize> + Clone) -> Vec<usize> {
    (0..heads).flat_map(|head| rows.clone().map(move |row| head * width + row)).collect()
}

/// The order that moves the first row of every rotary pair to the first half. A head has `plain` rows, then `rotated` ones.
fn half_split(heads: usize, plain: usize, rotated: usize) -> Vec<usize> {
    let width = plain + rotated;
    of_each_head(heads, width, (0..plain).chain((plain..width).step_by(2)).chain((plain + 1..width).step_by(2)))
}
