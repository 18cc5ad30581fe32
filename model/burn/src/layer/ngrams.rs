//! The block that adds n-gram embeddings to the residual streams. [`Ngrams`] has the formulas.

use burn::tensor::backend::Backend;
use coel_kernels::{side::Side, streams::NGRAM_SCORE_MIN};
use coel_weights::{
    config::Ngrams,
    layout::{Role, StreamRoles},
};

use super::{Layer, Sequences};
use crate::{array::Array, ops};

impl<B: Backend> Layer<'_, B> {
    /// `embeddings` has each token's rows of the table, which the caller looks up.
    pub(super) fn add_ngrams(
        &self,
        spec: &Ngrams,
        residual: Array<B>,
        embeddings: &Array<B>,
        sequences: &mut dyn Sequences<B>,
    ) -> Array<B> {
        let streams = self.connection(StreamRoles::MIXER).expect("a layer with n-grams has streams");
        let [rows, count, hidden] = streams.shape(&residual);
        let keys = streams.norm_each(self.linear(embeddings, Role::NgramKey), Role::NgramKeyNorm);
        let queries = streams.norm_each(residual.clone(), Role::NgramQueryNorm);
        let scores = (keys * queries).rows_of(hidden).row_sums() / (hidden as f32).sqrt();
        let gates = (scores.clone().abs().clamp(NGRAM_SCORE_MIN, f32::MAX).sqrt() * scores.sign()).sigmoid();

        let value = self.linear(embeddings, Role::NgramValue).reshape([rows, 1, hidden]);
        let values = (gates.reshape([rows, count, 1]) * value).rows_of(count * hidden);
        let inputs = streams.norm_each(values.clone(), Role::NgramConvolutionNorm);
        let taps = self.vector(Role::NgramConvolution).rows_of(spec.conv_kernel).transposed();
        residual + (values + ops::silu(sequences.convolve(inputs, taps, spec.order, Some(Side::NgramInputs))))
    }
}
