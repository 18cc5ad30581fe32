//! The weights of one layer by role, and of one expert, so that executors need no tensor names.
//!
//! Checkpoints differ in how they store the same weights: norms as offsets from 1, rotary pairs side by side, two
//! projections in one matrix. This module undoes all of that without changing a value, so executors see one form, which
//! [`Role`] describes. A matrix is copied only if it has to be rearranged.

mod arrangement;
pub mod blank;
pub mod modules;
mod rearrange;
pub mod token_experts;

use std::collections::BTreeMap;

use self::{
    arrangement::{arrangement, runs},
    rearrange::{select_rows, transpose_runs},
};
use crate::{
    config::{Activation, DeltaNet, ExpertForm, LayerSpec, Mixing, ModelSpec, Recurrence, Storage, Streams},
    error::LoadError,
    layout::{self, ExpertId, Role, TensorSpec, expert_tensors, layer_tensors},
    matrix::{DType, Matrix},
    slices::Weight,
    tensors::Tensors,
};

/// The tensors of [`layer_tensors`], checked and in the form that [`Role`] describes.
#[derive(Clone, Debug)]
pub struct LayerWeights {
    matrices: BTreeMap<Role, Weight>,
    vectors: BTreeMap<Role, Vec<f32>>,
    activation: Activation,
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
        let layer_spec = &spec.layers()[layer];
        let storage = spec.storage();
        let mut weights = Self::of_table(layer_tensors(spec, layer), storage, tensors)?;
        if let Some(gate) = weights.matrices.remove(&Role::Gate) {
            weights.matrices.insert(Role::Gate, gate.with_activation(layer_spec.activation));
        }
        weights.activation = layer_spec.activation;
        weights.arrange(layer_spec, storage);
        if let Some(net) = layer_spec.delta_net() {
            weights.arrange_convolution(net);
        }
        Ok(weights)
    }

    /// The final norm, as `InputNorm`, and the `MixerStream*` tensors with which the output head reads several streams.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub fn head(spec: &ModelSpec, tensors: &Tensors) -> Result<Self, LoadError> {
        let mut weights = Self::of_table(layout::head_roles(spec), spec.storage(), tensors)?;
        if let Some(Streams { count, mixing: Mixing::Sinkhorn { eps, .. } }) = spec.streams()
            && spec.storage().mean_head
        {
            // Each stream's weight is `sigmoid(Bias) + eps`, which must be `1 / count`.
            let share = 1.0 / count as f64 - f64::from(eps);
            let width = spec.residual_width();
            let zeros = Matrix::new(vec![0; 4 * count * width].into(), DType::F32, count, width);
            weights.matrices.insert(Role::MixerStreamMix, zeros.expect("four bytes per value").into());
            weights.vectors.insert(Role::MixerStreamBias, vec![(share / (1.0 - share)).ln() as f32; count]);
            weights.vectors.insert(Role::MixerStreamScale, vec![1.0]);
        }
        Ok(weights)
    }

    fn of_table(table: Vec<(Role, TensorSpec)>, storage: Storage, tensors: &Tensors) -> Result<Self, LoadError> {
        let mut matrices = BTreeMap::new();
        let mut vectors = BTreeMap::new();
        for (role, tensor) in table {
            match (role, &tensor.shape[..]) {
                // The `token_experts` module reads this table.
                (Role::TokenExperts, _) => {}
                // These matrices are read as exact ones, not as slices.
                (Role::KeyValueUp | Role::KeyUp | Role::ValueUp | Role::OutputDown, shape) => {
                    matrices.insert(role, tensors.matrix(&tensor.name, shape)?.into());
                }
                // Pool biases have two dimensions, but are kept as flat vectors.
                (_, &[rows, cols]) if !matches!(role, Role::PoolBias | Role::IndexPoolBias) => {
                    matrices.insert(role, tensors.weight(&tensor.name, [rows, cols])?);
                }
                _ => {
                    vectors.insert(role, normalized(role, values(tensors, &tensor)?, storage));
                }
            }
        }
        Ok(Self { matrices, vectors, activation: Activation::default() })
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

    /// Gate, up and down of the dense block or the shared expert, in the form of [`expert`]; `None` without either.
    pub fn feed_forward(&self) -> Option<[Weight; 3]> {
        let up = self.matrix(Role::Up)?;
        let gate = self.matrix(Role::Gate).unwrap_or_else(|| select_rows(&up, &[]).with_activation(self.activation));
        Some([gate, up, self.matrix(Role::Down)?])
    }

    /// Leaves one convolution, whose channels are queries, keys and values in that order.
    fn arrange_convolution(&mut self, net: &DeltaNet) {
        for role in [Role::KeyConvolution, Role::ValueConvolution] {
            let taps = self.vectors.remove(&role).unwrap_or_default();
            self.vectors.entry(Role::Convolution).or_default().extend(taps);
        }
        if net.recurrence == Recurrence::Mamba2 {
            // Mamba stores the channels as values, keys and queries. A missing bias becomes zeros.
            for (role, per_channel) in [(Role::Convolution, net.conv_kernel), (Role::ConvolutionBias, 1)] {
                let values = self.vectors.entry(role).or_insert_with(|| vec![0.0; net.conv_width()]);
                let (v, rest) = values.split_at(net.value_width() * per_channel);
                let (k, q) = rest.split_at(net.key_width() * per_channel);
                *values = [q, k, v].concat();
            }
        }
    }

    /// Splits fused matrices and reorders rows as [`arrangement()`] lists, then splits `KeyValueUp` in two.
    fn arrange(&mut self, layer: &LayerSpec, storage: Storage) {
        let stored = self.matrices.clone();
        for (from, to, rows) in arrangement(layer, storage) {
            self.matrices.insert(to, select_rows(&stored[&from], &rows));
            stored[&from].release();
            // Vectors with a value for each row of the matrix are reordered with it.
            let per_row: &[Role] = match to {
                Role::Query => &[Role::QueryBias],
                Role::Key => &[Role::KeyBias],
                Role::IndexPoolValue if from == to => &[Role::IndexPoolNorm, Role::IndexPoolNormBias],
                _ => &[],
            };
            for role in per_row {
                self.vectors.entry(*role).and_modify(|values| *values = rows.iter().map(|row| values[*row]).collect());
            }
        }
        let key_value_up = self.matrices.remove(&Role::KeyValueUp);
        if let Some(latent) = layer.latent()
            && let Some(Weight::Exact(both)) = key_value_up
        {
            let rows = runs(latent.heads, [latent.nope_dim, latent.value_dim]);
            let [keys, values] = rows.map(|rows| both.select_rows(rows).expect("the shape was checked"));
            self.matrices.insert(Role::KeyUp, transpose_runs(&keys, latent.nope_dim).into());
            self.matrices.insert(Role::ValueUp, values.into());
            both.memory().release();
        }
    }
}

/// The weight of the model's final norm, with any stored offset from 1 already applied.
///
/// # Errors
/// [`LoadError`] if it is missing or has the wrong shape or type.
pub fn final_norm(spec: &ModelSpec, tensors: &Tensors) -> Result<Vec<f32>, LoadError> {
    let (role, tensor) = &layout::head_roles(spec)[0];
    Ok(normalized(*role, values(tensors, tensor)?, spec.storage()))
}

/// Like [`final_norm`], for any norm of the hidden size.
pub(crate) fn norm(spec: &ModelSpec, name: &str, tensors: &Tensors) -> Result<Vec<f32>, LoadError> {
    let tensor = TensorSpec { name: name.into(), shape: vec![spec.hidden_size()] };
    Ok(normalized(Role::InputNorm, values(tensors, &tensor)?, spec.storage()))
}

/// Gate, up and down of a routed expert, each `[outputs, inputs]` and with its bias. The gate carries the activation,
/// and has no rows if that is not [gated](Activation::is_gated). `tensors` may hold others too.
///
/// # Errors
/// [`LoadError`] names the first of the [`expert_tensors`] that is missing or has the wrong shape or type.
pub fn expert(spec: &ModelSpec, id: ExpertId, tensors: &Tensors) -> Result<[Weight; 3], LoadError> {
    let list = expert_tensors(spec, id);
    let form = spec.storage().experts;
    let matrix_count = if form == ExpertForm::Separate && spec.has_gates() { 3 } else { 2 };
    let (matrices, biases) = list.split_at(matrix_count);
    let mut biases = biases.iter().map(|bias| values(tensors, bias)).collect::<Result<Vec<_>, _>>()?;
    let transposed = |TensorSpec { name, shape }: &TensorSpec| {
        let stored = tensors.matrix(name, shape)?;
        let transposed = transpose_runs(&stored, stored.rows());
        stored.memory().release();
        Ok::<_, LoadError>(transposed)
    };
    let read = |tensor @ TensorSpec { name, shape }: &TensorSpec| match form {
        ExpertForm::Separate | ExpertForm::Interleaved => tensors.weight(name, [shape[0], shape[1]]),
        ExpertForm::Transposed | ExpertForm::TransposedHalves => transposed(tensor).map(Weight::from),
    };
    let weights = match form {
        ExpertForm::Separate if !spec.has_gates() => {
            let up = read(&matrices[0])?;
            [select_rows(&up, &[]), up, read(&matrices[1])?]
        }
        ExpertForm::Separate => [read(&matrices[0])?, read(&matrices[1])?, read(&matrices[2])?],
        ExpertForm::TransposedHalves => {
            let both = transposed(&matrices[0])?;
            let width = spec.moe_intermediate_size();
            let [gate, up] = [0..width, width..2 * width].map(|rows| both.row_range(rows).expect("a half").into());
            [gate, up, read(&matrices[1])?]
        }
        ExpertForm::Interleaved | ExpertForm::Transposed => {
            let both = read(&matrices[0])?;
            // Even rows are the gate's and odd rows the up projection's. Their shared bias is split the same way.
            let both_biases = biases.remove(0);
            // `first` is both the projection's first row and its index in `biases`.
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

/// Converts a stored vector to the form that its [`Role`] documents.
fn normalized(role: Role, mut values: Vec<f32>, storage: Storage) -> Vec<f32> {
    match role {
        Role::InputNorm
        | Role::FeedForwardNorm
        | Role::QueryNorm
        | Role::KeyNorm
        | Role::IndexQueryNorm
        | Role::IndexPoolNorm
        | Role::NgramKeyNorm
        | Role::NgramQueryNorm
        | Role::NgramConvolutionNorm
            if storage.offset_norms =>
        {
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
