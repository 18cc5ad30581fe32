//! A batch of rows of several sessions on its way through the layers.
//!
//! Owns [`SequenceChunk`] (tokens of one session, and the pages their keys and values lie on) and [`Batch`], plain state
//! that [`forward`](super::forward) computes on. A batch of at most [`CHUNK_ROWS`] rows bounds buffers and frames. The
//! invariant: a batch that is dropped has changed nothing but cache positions behind the `past` of its chunks, and
//! state slots that are not committed. It does not know where an expert is, nor which sessions its chunks belong to.

use std::{collections::BTreeMap, sync::Arc};

use coel_kernels::{DeviceRows, DynKernels, angles::Angles, routing::Routes};
use coel_weights::{config::ModelConfig, memory::ReadError};

use super::{
    adapter::BatchAdapters, blocks::Stream, cost_gate::CostGate, journal::Journaled, kv_cache::WindowPages,
    router::Route, sums::SumStep,
};

pub use coel_common::CHUNK_ROWS;

/// Which rows of an input logits are wanted of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Want {
    /// None: the input goes on later.
    Nothing,
    /// The last: `[vocab]`.
    Last,
    /// The last, of which the caller needs only the top k logits. A GPU may return a shortlist instead of `[vocab]`.
    Top(usize),
    /// All: `[n, vocab]`. The caller bounds n; the result takes 4 * n * vocab bytes.
    All,
}

impl Want {
    /// Of how many rows, the last ones of `rows`.
    pub fn of(self, rows: usize) -> usize {
        match self {
            Self::Nothing => 0,
            Self::Last | Self::Top(_) => rows.min(1),
            Self::All => rows,
        }
    }
}

/// Tokens of one session in a batch, at the positions `past..`. No two chunks of a batch, nor of batches that overlap,
/// may share a page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SequenceChunk {
    pub tokens: Vec<u32>,
    /// Tokens of the session whose keys and values are stored already.
    pub past: usize,
    /// Its pages, in the order of positions.
    pub pages: Vec<u32>,
    /// Of so many rows, the last ones, logits are wanted.
    pub wanted: usize,
}

/// Everything that a batch starts from.
pub(crate) struct BatchInput {
    pub(crate) chunks: Vec<SequenceChunk>,
    /// For each chunk.
    pub(crate) windows: Vec<WindowPages>,
    /// For each chunk, the last tokens before it, as far as n-grams reach.
    pub(crate) history: Vec<Vec<u32>>,
    /// The residual stream `[n, residual_width]`, for layers that do not start the model.
    pub(crate) hidden: Option<Vec<f32>>,
    pub(crate) adapters: BatchAdapters,
    /// The gate of each chunk, or nothing.
    pub(crate) gates: Vec<Option<Arc<CostGate>>>,
}

/// What a batch needs or has.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// The outputs of the experts of [`Batch::routes`].
    NeedExperts,
    /// The batch has been through all layers: for each chunk its logits, as wanted. A trunk without the model's last layer
    /// gives the hidden rows of the same positions.
    Logits(Vec<Vec<f32>>),
}

/// Misuse. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("no tokens to advance by")]
    Empty,
    #[error("token {token} is outside the vocabulary of {vocab}")]
    Token { token: u32, vocab: usize },
    #[error("{wanted} more tokens do not fit: {used} of the {capacity} reserved are in use")]
    CacheFull { used: usize, wanted: usize, capacity: usize },
    #[error("{rows} rows at once, at most {CHUNK_ROWS} are computed together")]
    Rows { rows: usize },
    #[error("page {page} does not exist; the cache has {pages} pages")]
    Page { page: u32, pages: usize },
    #[error("no experts are awaited")]
    NotPending,
    #[error("{found} expert outputs given, {expected} needed")]
    Outputs { expected: usize, found: usize },
    #[error("cannot go back to {wanted} tokens: only {used} are in use")]
    Truncate { wanted: usize, used: usize },
    #[error("the embedding of token {token} cannot be read: {why}")]
    Embedding { token: u32, why: ReadError },
}

/// Whether a session of `capacity` tokens, `used` of which are in use, can be advanced by `tokens`.
pub fn check_tokens(config: &ModelConfig, used: usize, capacity: usize, tokens: &[u32]) -> Result<(), DecodeError> {
    let (wanted, vocab) = (tokens.len(), config.vocab_size);
    if tokens.is_empty() {
        return Err(DecodeError::Empty);
    }
    if wanted > capacity.saturating_sub(used) {
        return Err(DecodeError::CacheFull { used, wanted, capacity });
    }
    match tokens.iter().find(|token| **token as usize >= vocab) {
        Some(token) => Err(DecodeError::Token { token: *token, vocab }),
        None => Ok(()),
    }
}

/// Rows on their way through the layers.
pub struct Batch {
    pub(super) chunks: Vec<SequenceChunk>,
    /// For each chunk.
    pub(super) windows: Vec<WindowPages>,
    /// Of each row's position, for each rotary embedding of the trunk.
    pub(super) angles: Vec<Angles>,
    pub(crate) adapters: BatchAdapters,
    /// The gate of each chunk, or nothing.
    pub(super) gates: Vec<Option<Arc<CostGate>>>,
    /// For each chunk, or nothing.
    pub(crate) journals: Vec<Option<Journaled>>,
    pub(super) layer: usize,
    pub(crate) stream: Stream,
    /// The rows' n-gram embeddings, for each layer with a table.
    pub(super) ngrams: BTreeMap<usize, DeviceRows>,
    /// The values of the stream's input, where they came to the host with the routes.
    pub(super) normed_values: Option<Vec<f32>>,
    /// Whether the host will read that input after the last layer.
    pub(crate) wants_final_rows: bool,
    /// The layer's routes, where the device has chosen them.
    pub(super) on_device: Option<Routes>,
    /// Earlier layers that the device has computed alone: their routes there, and once they are read.
    pub(super) unread: Vec<(u16, Routes)>,
    pub(super) passed: Vec<(u16, Vec<Vec<Route>>)>,
    /// Empty until they are read from the device, and once the batch has been through all layers.
    pub(super) routes: Vec<Vec<Route>>,
    /// What each row's expert outputs are rounded to.
    pub(super) steps: Vec<SumStep>,
    /// The largest k, if every chunk needs only its top k logits.
    pub(crate) top: Option<usize>,
    /// For each wanted row, the tokens that its logits belong to, where the device has made shortlists.
    pub(crate) shortlists: Vec<Vec<u32>>,
}

impl Batch {
    /// Rows of the base model that enter `layer`.
    pub(super) fn new(
        chunks: Vec<SequenceChunk>,
        windows: Vec<WindowPages>,
        angles: Vec<Angles>,
        layer: usize,
        stream: Stream,
    ) -> Self {
        let (normed_values, on_device, unread, passed, routes, steps, top, shortlists) = Default::default();
        Self {
            chunks,
            windows,
            angles,
            adapters: BatchAdapters::default(),
            gates: Vec::new(),
            journals: Vec::new(),
            layer,
            stream,
            ngrams: BTreeMap::new(),
            normed_values,
            wants_final_rows: false,
            on_device,
            unread,
            passed,
            routes,
            steps,
            top,
            shortlists,
        }
    }

    pub(crate) fn rows(&self) -> usize {
        self.stream.residual.dims()[0]
    }

    /// The token of each row.
    pub(super) fn tokens(&self) -> impl Iterator<Item = u32> {
        self.chunks.iter().flat_map(|chunk| &chunk.tokens).copied()
    }

    /// The values of the stream's input.
    pub(crate) fn normed_rows(&self, kernels: &dyn DynKernels) -> Vec<f32> {
        self.normed_values.clone().unwrap_or_else(|| kernels.download(self.stream.input.clone()))
    }

    /// Whether the device has chosen the layer's routes.
    pub(crate) fn is_on_device(&self) -> bool {
        self.on_device.is_some()
    }

    /// Whether the batch has not begun its layer, and so awaits no experts.
    pub(crate) fn is_between_layers(&self) -> bool {
        self.routes.is_empty() && self.on_device.is_none()
    }

    /// The layers that the device has computed alone since the last call, with their routes.
    pub(crate) fn take_passed(&mut self) -> Vec<(u16, Vec<Vec<Route>>)> {
        std::mem::take(&mut self.passed)
    }

    /// The layer whose experts are awaited.
    pub fn layer(&self) -> u16 {
        self.layer as u16
    }

    /// For each row the experts it awaits, ascending; nothing once the batch has been through all layers.
    pub fn routes(&self) -> &[Vec<Route>] {
        &self.routes
    }

    /// For each row, what its expert outputs are rounded to.
    pub(crate) fn steps(&self) -> &[SumStep] {
        &self.steps
    }

    /// Takes the experts off the rows whose logits nobody wants, in the chunks for which `may` holds. In the last layer that
    /// changes nothing: all that other rows see of them, keys and values, is stored by then.
    pub(crate) fn spare_unwanted(&mut self, may: impl Fn(usize) -> bool) {
        let mut first = 0;
        for (index, chunk) in self.chunks.iter().enumerate() {
            let unwanted = if may(index) { chunk.tokens.len() - chunk.wanted } else { 0 };
            self.routes[first..][..unwanted].iter_mut().for_each(Vec::clear);
            first += chunk.tokens.len();
        }
    }

    /// The chunks, whose rows follow one another.
    pub fn chunks(&self) -> &[SequenceChunk] {
        &self.chunks
    }
}
