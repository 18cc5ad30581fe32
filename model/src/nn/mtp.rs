//! Drafts tokens with a model's multi-token prediction (MTP) layer.
//!
//! The layer's input at a position is that position's token and the model's final hidden state at the previous
//! position. It depends on no later token, so the layer's cache uses the model's page numbers, and is shared and rolled
//! back with the model's pages. Nothing here changes the model's output: a missing or stale hidden state only makes
//! drafts worse. At an image, the layer reads the placeholder's embedding, and sees the image through the hidden state.

mod export;
mod final_rows;
#[cfg(test)]
mod tests;

use coel_common::router::Selector;
use coel_kernels::{
    DeviceExpert, DeviceMatrix, DeviceWork, DynKernels, Gated, images::ImageLayout, kv::KvPrecision, math, side::Paged,
};
use coel_weights::{error::LoadError, layer_weights, layout, mtp::MtpSpec, tensors::Tensors};

use self::final_rows::FinalRows;
use super::{
    batch::{SequenceChunk, row_coordinates},
    blocks::{Blocks, ExpertResults, Fused, Sequences, Stream},
    embedding::Embedding,
    kv_cache::{CachePlan, KvCache},
    outputs::download_all,
    trunk::Trunk,
};

/// The most drafts per proposal. Drafts after the first are computed from the layer's own output, so their accuracy
/// soon drops.
const DRAFTS_MAX: usize = 8;
/// Drafting stops once the drafts' joint probability is below this, since each draft reads the output head. Not tuned.
const PROBABILITY_MIN: f32 = 0.3;

/// The cached sequence that drafts continue.
#[derive(Clone, Copy)]
pub(crate) struct CachedSequence<'a> {
    /// Its page table.
    pub(crate) pages: &'a [u32],
    pub(crate) images: &'a ImageLayout,
}

/// The KV pool of the model.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pool {
    pub(crate) pages: usize,
    pub(crate) page_tokens: usize,
    pub(crate) precision: KvPrecision,
}

impl Pool {
    /// One extra page holds drafts that extend beyond a session's last page.
    fn plan(self, MtpSpec { extended, layer }: &MtpSpec) -> CachePlan {
        CachePlan::new(extended, *layer..layer + 1, self.pages + 1, self.page_tokens, self.precision)
    }

    /// The layer's memory, excluding its weights.
    pub(crate) fn mtp_bytes(self, spec: &MtpSpec) -> u64 {
        self.plan(spec).bytes() + FinalRows::bytes(self.pages, spec.extended.hidden_size())
    }
}

/// The layer on a device, with all its experts and its cache. It uses the trunk's output head.
pub(crate) struct Mtp {
    layer: usize,
    /// Set if the trunk has no embedding table.
    embed: Option<Embedding>,
    /// The RMS norm weights for the token embedding and for the model's final hidden state.
    norms: [Vec<f32>; 2],
    projection: DeviceMatrix,
    blocks: Fused,
    /// `None` in a dense model.
    selector: Option<Selector>,
    experts: Vec<DeviceExpert>,
    pool: Pool,
    cache: KvCache,
    rows: FinalRows,
    /// For each page, whether the layer has written it from its first position. The model may have filled a page
    /// before the layer was loaded.
    is_written: Vec<bool>,
}

impl Mtp {
    /// `tensors` must include the embedding table if `trunk` does not start the model.
    pub(crate) fn load(
        kernels: &dyn DynKernels,
        trunk: &Trunk,
        spec: &MtpSpec,
        tensors: &Tensors,
        pool: Pool,
    ) -> Result<Self, LoadError> {
        let extended = &spec.extended;
        let layer = spec.layer;
        let table = || tensors.weight(layout::EMBED, [trunk.spec.vocab_size(), trunk.spec.hidden_size()]);
        let expert = |id| {
            let [gate, up, down] = layer_weights::expert(extended, id, tensors)?;
            Ok(kernels.expert(Gated { gate, up, down }))
        };
        let (norms, projection) = spec.input(tensors)?;
        Ok(Self {
            layer,
            embed: trunk.embed.is_none().then(table).transpose()?.map(Embedding::InMemory),
            norms,
            projection: kernels.matrix(projection),
            blocks: Fused::load_without_head(kernels, extended, layer..layer + 1, tensors)?,
            selector: Selector::read(extended, layer, tensors)?,
            experts: spec.experts().map(expert).collect::<Result<_, LoadError>>()?,
            pool,
            cache: KvCache::with_plan(kernels, pool.plan(spec)),
            rows: FinalRows::new(pool.pages, pool.page_tokens, trunk.spec.hidden_size()),
            is_written: vec![false; pool.pages],
        })
    }

    /// Stores the layer's keys and values for `chunks`. `rows` are the chunks' hidden states after the model's final
    /// norm.
    pub(crate) fn follow(
        &mut self,
        kernels: &mut dyn DynKernels,
        trunk: &Trunk,
        chunks: &[SequenceChunk],
        images: &[ImageLayout],
        rows: Vec<f32>,
    ) {
        let d = trunk.spec.hidden_size();
        // Each position reads the previous position's hidden state, so shift each chunk's rows by one.
        let mut shifted = Vec::with_capacity(rows.len());
        for chunk in chunks {
            let own = &rows[shifted.len()..][..chunk.tokens.len() * d];
            shifted.extend(self.rows.before(&chunk.pages, chunk.past));
            shifted.extend(&own[..own.len() - d]);
            self.rows.keep(chunk, own);
        }
        drop(rows);
        let stream = self.enter(kernels, trunk, chunks, shifted);
        chunks.iter().for_each(|chunk| self.mark_pages(chunk, stream.is_some()));
        if let Some(Stream { input, .. }) = stream {
            self.with_sequences(kernels, chunks, images, |kernels, blocks, layer, of| {
                blocks.store(kernels, layer, &input, of)
            });
        }
    }

    /// Greedy drafts after `token`, each with its probability. `token` follows the first `held` positions of
    /// `sequence`.
    pub(crate) fn propose(
        &mut self,
        kernels: &mut dyn DynKernels,
        trunk: &Trunk,
        sequence: CachedSequence<'_>,
        held: usize,
        token: u32,
        count: usize,
    ) -> Vec<(u32, f32)> {
        let CachedSequence { pages, images } = sequence;
        let mut row = self.rows.before(pages, held).to_vec();
        // The extra page of the pool follows those of the sequence.
        let held_pages = &pages[..held.div_ceil(self.pool.page_tokens)];
        let extra_page = self.pool.pages as u32;
        let pages = [held_pages, &[extra_page]].concat();
        let mut chunk = SequenceChunk { tokens: vec![token], past: held, pages, wanted: 1 };
        let context_left = trunk.spec.max_position_embeddings().saturating_sub(held);
        // There is only one extra page, so the drafts must fit into it.
        let count = count.min(DRAFTS_MAX).min(self.pool.page_tokens).min(context_left);
        let images = std::slice::from_ref(images);
        let mut drafts = Vec::new();
        let mut joint_probability = 1.0;
        while drafts.len() < count && joint_probability >= PROBABILITY_MIN {
            let Some(logits) = self.step(kernels, trunk, &chunk, images, &mut row) else { break };
            let Some((token, probability)) = likeliest(logits) else { break };
            drafts.push((token, probability));
            joint_probability *= probability;
            chunk.tokens[0] = token;
            chunk.past += 1;
        }
        drafts
    }

    /// The logits for a chunk of one token. `row` is the previous position's final hidden state, and is replaced with
    /// this layer's output.
    fn step(
        &mut self,
        kernels: &mut dyn DynKernels,
        trunk: &Trunk,
        chunk: &SequenceChunk,
        images: &[ImageLayout],
        row: &mut Vec<f32>,
    ) -> Option<Vec<f32>> {
        let chunks = std::slice::from_ref(chunk);
        let stream = self.enter(kernels, trunk, chunks, std::mem::take(row))?;
        let stream = self.with_sequences(kernels, chunks, images, |kernels, blocks, layer, of| {
            blocks.mix(kernels, layer, &stream, of)
        });
        let normed = self.feed_forward(kernels, &stream)?.input;
        let logits = trunk.blocks.logits(kernels, &normed);
        let mut values = download_all(kernels, vec![logits, normed]);
        // The values are popped in reverse order: the hidden state, then the logits.
        *row = values.pop()?;
        values.pop()
    }

    /// The second half of the layer, for one row.
    fn feed_forward(&self, kernels: &mut dyn DynKernels, stream: &Stream) -> Option<Stream> {
        let Some(selector) = &self.selector else {
            return Some(self.blocks.feed_forward(kernels, self.layer, stream, None, &[]));
        };
        let block = self.blocks.block(self.layer);
        let d = stream.input.dims()[1];
        if let Some(routes) = block.route_on(kernels, stream, None) {
            let held = Vec::from_iter(self.experts.iter().map(Some));
            let outputs = block.launch(kernels, self.layer, stream, &routes, &held, &[]);
            return Some(self.blocks.add_up(kernels, self.layer, stream, &outputs, None, &[]));
        }
        let scores = self.blocks.scores(kernels, self.layer, stream);
        let mut scores = kernels.download(scores);
        // Scores may be non-finite: on a GPU, this layer's cache is uninitialized for pages that the model filled
        // before the layer was loaded.
        if !scores.iter().all(|score| score.is_finite()) {
            return None;
        }
        let routes = selector.route(&mut scores);
        let work =
            routes.iter().map(|route| DeviceWork { expert: &self.experts[usize::from(route.expert)], rows: &[0] });
        let outputs = kernels.experts(&stream.input, &work.collect::<Vec<_>>());
        let mut routed = vec![0.0; d];
        for (route, output) in routes.iter().zip(kernels.download(outputs).chunks_exact(d)) {
            routed.iter_mut().zip(output).for_each(|(sum, value)| *sum += route.weight * value);
        }
        let experts = Some(ExpertResults { routed, shared: None });
        Some(self.blocks.feed_forward(kernels, self.layer, stream, experts, &[]))
    }

    /// Computes the layer's input from the chunks' tokens. `before` has the final hidden state of the position before
    /// each token. `None` if an embedding cannot be read.
    fn enter(
        &self,
        kernels: &mut dyn DynKernels,
        trunk: &Trunk,
        chunks: &[SequenceChunk],
        before: Vec<f32>,
    ) -> Option<Stream> {
        let d = trunk.spec.hidden_size();
        let table = trunk.embed.as_ref().or(self.embed.as_ref())?;
        let tokens = chunks.iter().flat_map(|chunk| &chunk.tokens);
        let mut joined = vec![0.0; 2 * before.len()];
        for ((token, before), both) in tokens.zip(before.chunks_exact(d)).zip(joined.chunks_exact_mut(2 * d)) {
            table.widen_row(*token as usize, &mut both[..d]).ok()?;
            both[d..].copy_from_slice(before);
            for (half, weights) in both.chunks_exact_mut(d).zip(&self.norms) {
                let mean_square = half.iter().map(|value| value * value).sum::<f32>() / d as f32;
                let scale = (mean_square + trunk.spec.rms_norm_eps()).sqrt().recip();
                half.iter_mut().zip(weights).for_each(|(value, weight)| *value *= scale * weight);
            }
        }
        let joined = kernels.upload(joined, 2 * d);
        let residual = kernels.linear(&joined, &self.projection, None);
        Some(self.blocks.start(kernels, residual))
    }

    fn with_sequences<T>(
        &mut self,
        kernels: &mut dyn DynKernels,
        chunks: &[SequenceChunk],
        images: &[ImageLayout],
        work: impl FnOnce(&mut dyn DynKernels, &Fused, usize, Sequences<'_>) -> T,
    ) -> T {
        let positions = row_coordinates(chunks, images);
        let angles = self.blocks.angles(kernels, &positions);
        let windows = vec![Vec::new(); chunks.len()];
        self.cache.with_layer(self.layer, chunks, &windows, |Paged { cache, slot, spans }, sides| {
            let spans = &spans;
            let angles = &angles;
            work(
                kernels,
                &self.blocks,
                self.layer,
                Sequences {
                    cache,
                    slot,
                    spans,
                    angles,
                    adapted: &[],
                    journals: &[],
                    sides,
                    ngrams: None,
                    images,
                    selection: &mut None,
                },
            )
        })
    }
}

/// The token with the highest logit, and its probability. `None` if the probability is NaN.
fn likeliest(mut logits: Vec<f32>) -> Option<(u32, f32)> {
    math::softmax(&mut logits);
    let (token, probability) = (0_u32..).zip(logits).max_by(|(_, a), (_, b)| a.total_cmp(b))?;
    (0.0..=1.0).contains(&probability).then_some((token, probability))
}
