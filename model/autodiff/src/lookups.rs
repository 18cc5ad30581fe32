//! Layer inputs that are looked up by token id: n-gram embeddings, and the experts of a hashed router.
//!
//! A stage receives no tokens, so the process that has them looks these up and sends the results with the stage's
//! input.

use std::ops::Range;

use burn::tensor::backend::Backend;
use burn_autodiff::Autodiff;
use coel_burn::{array::Array, layer::FromTokens};
use coel_weights::{
    config::{Experts, LayerSpec, ModelSpec},
    error::LoadError,
    layer_weights::token_experts::token_experts,
    ngram_table::NgramTable,
    tensors::Tensors,
};

use crate::{
    Batch, Error,
    batch::Layout,
    error::require,
    graph::{Var, constant},
};

fn hashed(layer: &LayerSpec) -> Option<&Experts> {
    layer.experts().filter(|experts| experts.router.hashed)
}

/// Values that a layer looks up per row: the n-gram embedding's width, and the number of hashed experts.
pub(crate) fn widths(layer: &LayerSpec) -> [usize; 2] {
    [layer.ngrams.as_ref().map_or(0, |ngrams| ngrams.width()), hashed(layer).map_or(0, |experts| experts.router.top_k)]
}

/// Values per row in the input of `layers`.
pub fn input_width(spec: &ModelSpec, layers: Range<usize>) -> usize {
    spec.residual_width() + spec.layers()[layers].iter().flat_map(widths).sum::<usize>()
}

pub(crate) fn check_token(spec: &ModelSpec, token: u32) -> Result<(), Error> {
    let vocab = spec.vocab_size();
    require((token as usize) < vocab, || format!("token {token} is outside the model's vocabulary of {vocab}"))
}

/// The extra input that [`Model::forward`](crate::Model::forward) needs for `layer`, given the token of each row of
/// `batch`.
///
/// It is empty unless the layer [reads tokens](LayerSpec::reads_tokens). Then `tensors` must have the layer's tables.
pub fn look_up(
    spec: &ModelSpec,
    layer: usize,
    tensors: &Tensors,
    batch: &Batch,
    tokens: &[u32],
) -> Result<Vec<f32>, Error> {
    let layer_spec =
        spec.layers().get(layer).ok_or_else(|| Error::Invalid(format!("the model has no layer {layer}")))?;
    require(batch.rows() == tokens.len(), || {
        format!("{} tokens are not the {} rows of the batch", tokens.len(), batch.rows())
    })?;
    tokens.iter().try_for_each(|token| check_token(spec, *token))?;
    let Layout { forest, .. } = Layout::new(batch)?;
    let [width, top_k] = widths(layer_spec);
    let mut values = vec![0.0; tokens.len() * width];
    if let Some((ngrams, table)) = layer_spec.ngrams.as_ref().zip(NgramTable::read(spec, layer, tensors)?) {
        for (row, values) in values.chunks_mut(width).enumerate() {
            let mut recent: Vec<_> = forest.path(row).take(ngrams.order).map(|row| tokens[row]).collect();
            recent.reverse();
            table.embed(&recent, values).map_err(LoadError::from)?;
        }
    }
    if let Some(table) = token_experts(spec, layer, tensors)? {
        let experts = tokens.iter().flat_map(|token| &table[*token as usize * top_k..][..top_k]);
        values.extend(experts.map(|expert| f32::from(*expert)));
    }
    Ok(values)
}

/// One layer's result of [`look_up`], checked.
#[derive(Clone)]
pub(crate) struct Lookups {
    ngrams: Vec<f32>,
    experts: Vec<u16>,
}

impl Lookups {
    /// Splits the lookups of `layers` off the end of `input`, which has `rows` times their [`input_width`].
    pub(crate) fn split_off(
        spec: &ModelSpec,
        layers: Range<usize>,
        rows: usize,
        input: &mut Vec<f32>,
    ) -> Result<Vec<Self>, Error> {
        let mut rest = &input[rows * spec.residual_width()..];
        let mut all = Vec::new();
        for layer in layers {
            let layer_spec = &spec.layers()[layer];
            let [ngrams, experts] =
                widths(layer_spec).map(|width| rest.split_off(..rows * width).expect("the size was checked"));
            if let Some(Experts { count, router, .. }) = hashed(layer_spec) {
                let exists = |expert: &f32| (0.0..*count as f32).contains(expert) && expert.fract() == 0.0;
                require(experts.iter().all(exists), || {
                    format!("each row needs {} experts of the {count} in layer {layer}", router.top_k)
                })?;
            }
            all.push(Self { ngrams: ngrams.to_vec(), experts: experts.iter().map(|expert| *expert as u16).collect() });
        }
        input.truncate(rows * spec.residual_width());
        input.shrink_to_fit();
        Ok(all)
    }

    /// Converts to the blocks' input type, on the device of the layer's input `x`.
    pub(crate) fn beside<B: Backend>(self, x: &Var<B>) -> FromTokens<Autodiff<B>> {
        let Self { ngrams, experts } = self;
        let [rows, _] = x.dims();
        let shape = [rows, ngrams.len() / rows];
        let ngrams = (!ngrams.is_empty()).then(|| constant(Array::<B>::new(ngrams, shape, &x.device())));
        FromTokens { ngrams, experts: (!experts.is_empty()).then_some(experts) }
    }
}
