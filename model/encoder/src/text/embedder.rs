//! Computes vectors and scores: embedding tables, the encoder, pooling and the classifier.

use coel_kernels::math;
use coel_weights::{matrix::Matrix, tensors::Tensors};

use super::{
    config::{EmbedderConfig, Input, Pooling, Positions},
    error::{EmbedderConfigError, InputError},
};
use crate::{Batch, Cancelled, Cpu, Encoder, Linear, Norm, NormPlace, Proceed, angles, frequencies};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EmbedError {
    /// The input is at fault.
    #[error(transparent)]
    Invalid(InputError),
    /// The model is at fault.
    #[error("the model's output is not finite; its weights may be damaged")]
    NotFinite,
    #[error("the request was cancelled")]
    Cancelled,
}

/// A loaded embedding model or reranker. An input's output has the same bits in any batch.
pub struct Embedder {
    config: EmbedderConfig,
    tokens: Matrix,
    /// The table, and the row of the first position.
    positions: Option<(Matrix, usize)>,
    types: Option<Matrix>,
    /// Normalizes the embeddings of a post-norm model, and the last hidden states of any other.
    norm: Norm,
    encoder: Encoder,
    classifier: Option<[Linear; 2]>,
}

impl Embedder {
    /// Checks every shape. The matrices stay in `tensors`' memory.
    pub fn load(config: &EmbedderConfig, tensors: &Tensors) -> Result<Self, EmbedderConfigError> {
        config.validate()?;
        let spec = &config.spec;
        let names = config.outer();
        let failed = EmbedderConfigError::Load;
        let table = |module: &str, rows_min: usize| {
            let name = format!("{module}.weight");
            // A table may have extra rows. One with too few fails the shape check below.
            let rows = table_rows(tensors, module)?.max(rows_min);
            let is_flat = rows == 1 && tensors.get(&name).is_some_and(|view| view.shape.len() == 1);
            let shape: &[usize] = if is_flat { &[spec.width] } else { &[rows, spec.width] };
            tensors.matrix(&name, shape).map_err(failed)
        };
        let linear = |module: &str, outputs| Linear::load(tensors, module, outputs, spec.width).map_err(failed);
        Ok(Self {
            config: config.clone(),
            tokens: table(&names.tokens, config.vocab_size)?,
            positions: match (names.positions, config.positions) {
                (Some(name), Positions::Learned { offset }) => {
                    Some((table(&name, offset + config.tokens_max)?, offset))
                }
                _ => None,
            },
            types: names.types.map(|name| table(&name, 1)).transpose()?,
            norm: Norm::load(tensors, &names.norm, spec.norm, spec.width, spec.eps).map_err(failed)?,
            encoder: Encoder::load(spec, tensors, &|layer, role| config.layer_name(layer, role)).map_err(failed)?,
            classifier: match names.classifier {
                Some([hidden, output]) => Some([linear(&hidden, spec.width)?, linear(&output, 1)?]),
                None => None,
            },
        })
    }

    /// The vector of each input, or a reranker's logit, from one forward pass.
    pub fn embed(&self, cpu: &mut Cpu, inputs: &[Input], proceed: Proceed<'_>) -> Result<Vec<Vec<f32>>, EmbedError> {
        inputs.iter().try_for_each(|input| self.config.check(input)).map_err(EmbedError::Invalid)?;
        if inputs.is_empty() {
            return Ok(Vec::new());
        }
        let rows = self.encode(cpu, inputs, proceed).map_err(|_| EmbedError::Cancelled)?;
        let mut rest = &rows[..];
        let mut outputs = Vec::with_capacity(inputs.len());
        for input in inputs {
            let (own, later) = rest.split_at(input.tokens.len() * self.config.spec.width);
            outputs.push(self.pool(cpu, own));
            rest = later;
        }
        let is_finite = outputs.iter().flatten().all(|value| value.is_finite());
        if is_finite { Ok(outputs) } else { Err(EmbedError::NotFinite) }
    }

    /// The last hidden states of all inputs, `[tokens, width]`.
    fn encode(&self, cpu: &mut Cpu, inputs: &[Input], proceed: Proceed<'_>) -> Result<Vec<f32>, Cancelled> {
        let spec = &self.config.spec;
        let lengths: Vec<_> = inputs.iter().map(|input| input.tokens.len()).collect();
        let positions = || inputs.iter().flat_map(|input| (0..input.tokens.len()).map(move |at| (input, at)));
        let mut rows = vec![0.0; lengths.iter().sum::<usize>() * spec.width];
        let mut term = vec![0.0; spec.width];
        for (row, (input, at)) in rows.chunks_exact_mut(spec.width).zip(positions()) {
            self.tokens.widen_row(input.tokens[at] as usize, row);
            if let Some(table) = &self.types {
                let is_second = at >= input.second && table.rows() > 1;
                table.widen_row(usize::from(is_second), &mut term);
                add(row, &term);
            }
            if let Some((table, offset)) = &self.positions {
                table.widen_row(offset + at, &mut term);
                add(row, &term);
            }
        }
        if spec.norm_place == NormPlace::Post {
            self.norm.apply(&mut rows);
        }
        let angles = match self.config.positions {
            Positions::Rotary { base } => {
                Some(angles(&frequencies(base, spec.head_size / 2), 1, positions().map(|(_, at)| at)))
            }
            Positions::Learned { .. } => None,
        };
        let batch = Batch { rows: &rows, lengths: &lengths, angles: angles.as_ref(), taps: &[] };
        let mut rows = self.encoder.forward(cpu, batch, proceed)?.rows;
        if spec.norm_place != NormPlace::Post {
            self.norm.apply(&mut rows);
        }
        Ok(rows)
    }

    /// Reduces one input's rows, `[tokens, width]`, to its output.
    fn pool(&self, cpu: &mut Cpu, rows: &[f32]) -> Vec<f32> {
        let width = self.config.spec.width;
        let mut vector = match self.config.pooling {
            Pooling::First | Pooling::Classifier => rows[..width].to_vec(),
            Pooling::Last => rows[rows.len() - width..].to_vec(),
            Pooling::Mean => {
                let mut sum = vec![0.0; width];
                let count = (rows.len() / width) as f32;
                rows.chunks_exact(width).for_each(|row| add(&mut sum, row));
                sum.into_iter().map(|value| value / count).collect()
            }
        };
        if let Some([hidden, output]) = &self.classifier {
            let hidden: Vec<_> = hidden.apply(cpu, &vector).into_iter().map(math::tanh).collect();
            return output.apply(cpu, &hidden);
        }
        if self.config.normalize {
            normalize(&mut vector);
        }
        vector
    }
}

/// The number of rows of an embedding table. GGUF may store a table of one row as a vector.
pub(super) fn table_rows(tensors: &Tensors, module: &str) -> Result<usize, EmbedderConfigError> {
    let name = format!("{module}.weight");
    let Some(view) = tensors.get(&name) else { return Err(EmbedderConfigError::MissingTensor(name)) };
    Ok(if let [rows, _] = view.shape[..] { rows } else { 1 })
}

fn add(sum: &mut [f32], term: &[f32]) {
    sum.iter_mut().zip(term).for_each(|(sum, term)| *sum += term);
}

/// Scales `vector` to unit length. A zero vector stays zero.
pub fn normalize(vector: &mut [f32]) {
    let length = vector.iter().map(|value| f64::from(*value) * f64::from(*value)).sum::<f64>().sqrt().max(1e-12);
    vector.iter_mut().for_each(|value| *value = (f64::from(*value) / length) as f32);
}
