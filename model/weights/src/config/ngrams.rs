//! Embeddings of the last few tokens, looked up by hash in a table that stays on disk.

use std::{ops::Range, sync::Arc};

/// Adds n-gram embeddings to the [`Streams`](super::Streams) `X` before the layer's mixer reads them. For token `t`:
///
/// ```text
/// e    = concat(table[row] for row in rows(tokens[..=t]))
/// s[i] = NgramKeyNorm(NgramKey e)[i] . NgramQueryNorm(X)[i] / sqrt(hidden_size)        // for each stream i
/// V[i] = sigmoid(sign(s[i]) * sqrt(max(abs(s[i]), 1e-6))) * NgramValue e
/// u[t] = NgramConvolutionNorm(V)                                                       // zero before the first token
/// X   += V + silu(sum over j of NgramConvolution[channel * conv_kernel + j] * u[t - (conv_kernel - 1 - j) * order])
/// ```
///
/// The three norms take the `rms` of each stream, and have a weight for each value of each stream.
#[derive(Clone, Debug, PartialEq)]
pub struct Ngrams {
    /// Tokens in the longest n-gram, at least 2. It is also the dilation of the convolution.
    pub order: usize,
    /// Values in a row of the table.
    pub head_dim: usize,
    pub conv_kernel: usize,
    /// Channels of the convolution: the values of all streams.
    pub channels: usize,
    /// The end-of-document token. An n-gram is padded with it where it would reach into the previous document, or
    /// before the start of the sequence.
    pub separator: u32,
    /// The hash multiplier for each token of an n-gram, newest first.
    pub(crate) multipliers: Arc<[u64]>,
    /// The table rows of each head. Every n-gram length has the same number of heads, and bigrams come first.
    pub(crate) heads: Arc<[Range<u64>]>,
    /// Rows of the table, with its padding.
    pub(crate) table_rows: usize,
    /// Rows of each shard of the table; the last may have fewer.
    pub(crate) shard_rows: usize,
}

impl Ngrams {
    /// Width of `e`.
    pub fn width(&self) -> usize {
        self.heads.len() * self.head_dim
    }

    /// The number of earlier tokens that the convolution spans.
    pub fn reach(&self) -> usize {
        (self.conv_kernel - 1) * self.order
    }

    /// Each head's table row for the last of `tokens`. `tokens` is the whole sequence, or at least its last `order`
    /// tokens.
    pub(crate) fn rows(&self, tokens: &[u32]) -> Vec<usize> {
        // Newest first, back to the start of the document, then padded with the separator.
        let recent = tokens.iter().rev().enumerate().take_while(|(age, token)| *age == 0 || **token != self.separator);
        let recent = recent.map(|(_, token)| *token).chain(std::iter::repeat(self.separator));
        // The hash of each n-gram length, from 1 on.
        let hashes = recent.zip(self.multipliers.iter()).scan(0, |hash, (token, multiplier)| {
            *hash ^= u64::from(token).wrapping_mul(*multiplier);
            Some(*hash)
        });
        let by_length = self.heads.chunks(self.heads.len() / (self.order - 1)).zip(hashes.skip(1));
        let row = |head: &Range<u64>, hash: u64| (head.start + hash % (head.end - head.start)) as usize;
        by_length.flat_map(|(heads, hash)| heads.iter().map(move |head| row(head, hash))).collect()
    }
}
