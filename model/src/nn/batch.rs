//! The state of a multi-session batch during a forward pass.
//!
//! A [`SequenceChunk`] is one session's tokens with their KV pages. A [`Batch`] is the plain state that
//! [`forward`](super::forward) operates on. Its limit of [`CHUNK_ROWS`] rows bounds buffers and frames. It knows
//! nothing about sessions or expert placement.
//!
//! Invariant: dropping a batch leaves no changes except in cache positions from each chunk's `past` on, and in
//! uncommitted state slots.

use std::{collections::BTreeMap, sync::Arc};

use coel_common::{CHUNK_ROWS, router::Route, sums::SumStep};
use coel_kernels::{
    DeviceRows, DynKernels,
    angles::Angles,
    images::{Coordinates, ImageLayout, coordinates},
    kv::Span,
    routing::Routes,
};
use coel_weights::{config::ModelSpec, memory::ReadError};

use super::{
    adapter::BatchAdapters, blocks::Stream, cost_gate::CostGate, images::BatchImages, journal::Journaled,
    kv_cache::WindowPages,
};

/// The most rows of a *wide* batch, in which a GPU that holds all experts computes prompts. A batch reads nearly
/// every expert, so twice the rows halve those reads.
pub(crate) const WIDE_ROWS: usize = 8 * CHUNK_ROWS;

/// The input rows for which logits are requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Want {
    /// No rows, as for a prefill chunk that is not the last.
    Nothing,
    /// The last row: `[vocab]`.
    Last,
    /// The top k logits of the last row. A GPU may return a shortlist instead of `[vocab]`.
    Top(usize),
    /// All rows: `[n, vocab]`. The caller bounds n; the result takes 4 * n * vocab bytes.
    All,
}

impl Want {
    /// The number of trailing rows, out of `rows`, that get logits.
    pub fn of(self, rows: usize) -> usize {
        match self {
            Self::Nothing => 0,
            Self::Last | Self::Top(_) => rows.min(1),
            Self::All => rows,
        }
    }
}

/// One session's tokens in a batch, at the positions `past..`. Chunks of the same batch or of concurrent batches must
/// not share a page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SequenceChunk {
    pub tokens: Vec<u32>,
    /// The number of the session's tokens that are already in the KV cache.
    pub past: usize,
    /// The page table, in position order.
    pub pages: Vec<u32>,
    /// The number of trailing rows that get logits.
    pub wanted: usize,
}

/// The rotary position of each row of `chunks`. `images` has a layout for each chunk, or is empty.
pub(super) fn row_coordinates(chunks: &[SequenceChunk], images: &[ImageLayout]) -> Vec<Coordinates> {
    let spans = chunks.iter().map(|chunk| Span { rows: chunk.tokens.len(), past: chunk.past, pages: &chunk.pages });
    coordinates(&Vec::from_iter(spans), images, 1)
}

/// The inputs of a forward pass.
pub(crate) struct BatchInput {
    pub(crate) chunks: Vec<SequenceChunk>,
    /// The sliding-window page tables and state slots of each chunk.
    pub(crate) windows: Vec<WindowPages>,
    /// For each chunk, the preceding tokens that its n-grams need.
    pub(crate) history: Vec<Vec<u32>>,
    /// The residual stream `[n, residual_width]`, for layers that do not start the model.
    pub(crate) hidden: Option<Vec<f32>>,
    pub(crate) adapters: BatchAdapters,
    pub(crate) images: BatchImages,
    /// One per chunk, or empty if no chunk has a gate.
    pub(crate) gates: Vec<Option<Arc<CostGate>>>,
}

/// The reason that a forward pass returned.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// The batch needs the outputs of the experts in [`Batch::routes`].
    NeedExperts,
    /// The requested logits of each chunk. A trunk without the model's last layer returns the hidden rows of the same
    /// positions instead.
    Logits(Vec<Vec<f32>>),
}

/// An invalid request. No state was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("no tokens to advance by")]
    Empty,
    #[error("token {token} is outside the vocabulary of {vocab}")]
    Token { token: u32, vocab: usize },
    #[error("{wanted} more tokens do not fit: {used} of the {capacity} reserved are in use")]
    CacheFull { used: usize, wanted: usize, capacity: usize },
    #[error("a batch of {rows} rows exceeds the limit of {CHUNK_ROWS}")]
    Rows { rows: usize },
    #[error("page {page} does not exist; the cache has {pages} pages")]
    Page { page: u32, pages: usize },
    #[error("the batch is not waiting for experts")]
    NotPending,
    #[error("{found} expert outputs given, {expected} needed")]
    Outputs { expected: usize, found: usize },
    #[error("cannot truncate to {wanted} tokens: only {used} are in use")]
    Truncate { wanted: usize, used: usize },
    #[error("the embedding of token {token} cannot be read: {why}")]
    Embedding { token: u32, why: ReadError },
}

/// Checks that a session with `used` of `capacity` tokens can be advanced by `tokens`.
pub(crate) fn check_advance(spec: &ModelSpec, used: usize, capacity: usize, tokens: &[u32]) -> Result<(), DecodeError> {
    let wanted = tokens.len();
    let vocab = spec.vocab_size();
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

/// The state of a forward pass.
pub struct Batch {
    pub(super) chunks: Vec<SequenceChunk>,
    /// The sliding-window page tables and state slots of each chunk.
    pub(super) windows: Vec<WindowPages>,
    /// The angles of the rows' positions, for each rotary embedding of the trunk.
    pub(super) angles: Vec<Angles>,
    pub(crate) adapters: BatchAdapters,
    pub(crate) images: BatchImages,
    /// The cost gate of each chunk. May be empty if no chunk has one.
    pub(super) gates: Vec<Option<Arc<CostGate>>>,
    /// The journal of each chunk. May be empty if no chunk has one.
    pub(crate) journals: Vec<Option<Journaled>>,
    /// The layer that the batch is in, or is about to begin.
    pub(super) layer: usize,
    pub(crate) stream: Stream,
    /// The rows' n-gram embeddings, for each layer with a table.
    pub(super) ngrams: BTreeMap<usize, DeviceRows>,
    /// The groups that an indexer chose, while later layers reuse them.
    pub(super) selection: Option<DeviceRows>,
    /// A host copy of `stream.input`, if it has been read back.
    pub(super) normed_values: Option<Vec<f32>>,
    /// Whether the host will read `stream.input` after the last layer.
    pub(crate) wants_final_rows: bool,
    /// The layer's routes, if they were chosen on the device.
    pub(super) on_device: Option<Routes>,
    /// The routes of earlier layers that ran entirely on the device. They move to `passed` once they are read back.
    pub(super) unread: Vec<(u16, Routes)>,
    /// Each row's routes in such layers, by layer, until [`Self::take_passed`] takes them.
    pub(super) passed: Vec<(u16, Vec<Vec<Route>>)>,
    /// The current layer's routes. Empty until they are read from the device, and after the last layer.
    pub(super) routes: Vec<Vec<Route>>,
    /// The fixed-point unit of each row's expert outputs.
    pub(super) steps: Vec<SumStep>,
    /// The largest k, if every chunk needs only its top k logits.
    pub(crate) top: Option<usize>,
    /// The token ids of each requested row's logits, if the device returned shortlists.
    pub(crate) shortlists: Vec<Vec<u32>>,
}

impl Batch {
    /// A batch that starts at `layer`, without adapters.
    pub(super) fn new(
        chunks: Vec<SequenceChunk>,
        windows: Vec<WindowPages>,
        angles: Vec<Angles>,
        layer: usize,
        stream: Stream,
    ) -> Self {
        Self {
            chunks,
            windows,
            angles,
            adapters: BatchAdapters::default(),
            images: BatchImages::default(),
            gates: Vec::new(),
            journals: Vec::new(),
            layer,
            stream,
            ngrams: BTreeMap::new(),
            selection: None,
            normed_values: None,
            wants_final_rows: false,
            on_device: None,
            unread: Vec::new(),
            passed: Vec::new(),
            routes: Vec::new(),
            steps: Vec::new(),
            top: None,
            shortlists: Vec::new(),
        }
    }

    pub(crate) fn rows(&self) -> usize {
        self.stream.residual.dims()[0]
    }

    /// The token of each row.
    pub(super) fn tokens(&self) -> impl Iterator<Item = u32> {
        self.chunks.iter().flat_map(|chunk| &chunk.tokens).copied()
    }

    /// The values of `stream.input`, on the host.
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

    /// Takes the routes of the layers that ran entirely on the device since the last call.
    pub(crate) fn take_passed(&mut self) -> Vec<(u16, Vec<Vec<Route>>)> {
        std::mem::take(&mut self.passed)
    }

    /// The layer whose experts are awaited.
    pub(crate) fn layer(&self) -> u16 {
        self.layer as u16
    }

    /// Each row's pending experts, ascending. Empty after the last layer.
    pub(crate) fn routes(&self) -> &[Vec<Route>] {
        &self.routes
    }

    /// The fixed-point unit of each row's expert outputs.
    pub(crate) fn steps(&self) -> &[SumStep] {
        &self.steps
    }

    /// Skips the experts of rows without requested logits, in the chunks whose index passes `may_skip`. In the last
    /// layer this changes no result, since other rows depend only on the skipped rows' keys and values, which are
    /// already stored.
    pub(crate) fn spare_unwanted(&mut self, may_skip: impl Fn(usize) -> bool) {
        let mut first = 0;
        for (index, chunk) in self.chunks.iter().enumerate() {
            let unwanted = if may_skip(index) { chunk.tokens.len() - chunk.wanted } else { 0 };
            self.routes[first..][..unwanted].iter_mut().for_each(Vec::clear);
            first += chunk.tokens.len();
        }
    }

    /// The chunks, in row order.
    pub(crate) fn chunks(&self) -> &[SequenceChunk] {
        &self.chunks
    }
}
