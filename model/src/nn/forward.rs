//! The forward pass, which runs layer by layer and yields whenever it needs experts.
//!
//! A [`ForwardContext`] borrows the kernels, trunk and KV cache. [`begin`](ForwardContext::begin) runs until the first
//! MoE layer. [`run_experts`](ForwardContext::run_experts) computes local experts, and
//! [`resume`](ForwardContext::resume) takes the outputs of all experts and continues, until there are logits. Dense
//! layers do not yield. Each weight is read once for all rows. Expert outputs are plain values, so delays, lost replies
//! and replicas can be tested without a network.
//!
//! Results are deterministic: a row's expert outputs are weighted and summed independently of order
//! ([`sums`](coel_common::sums)), then the shared expert and the residual are added. With batch-invariant kernels, no row's
//! bits depend on the rest of its batch. An invalid request returns an error and changes no state.

use std::{iter::repeat_n, ops::Range, sync::OnceLock};

use coel_common::{
    CHUNK_ROWS, WHOLE_ROWS_MAX,
    router::{GateBias, Route},
    sums::{ExpertSums, SumStep},
};
use coel_kernels::{
    DeviceExpert, DeviceWork, DynKernels,
    cpu::rows::{RowPool, map_device_rows},
    side::Paged,
};
use coel_weights::{
    config::{Experts, Mixer, Shared},
    layout,
    memory::ReadError,
};

pub(crate) use super::kv_cache::KvCache;
use super::{
    adapter::{BatchAdapters, block_rows},
    batch::{Batch, BatchInput, DecodeError, SequenceChunk, Step, WIDE_ROWS, check_advance, row_coordinates},
    blocks::{ExpertResults, Sequences, Stream, gated},
    expert_call::{ExpertCall, Pair},
    images::BatchImages,
    journal::{Journal, state_span},
    outputs::{LayerOutputs, PendingOutputs, PendingShared, Weighted},
    trunk::Trunk,
};

pub(crate) mod trial;

/// The kernels, trunk and KV cache of a forward pass.
pub struct ForwardContext<'a> {
    pub kernels: &'a mut dyn DynKernels,
    pub trunk: &'a Trunk,
    pub cache: &'a mut KvCache,
    /// The routing bias towards nearby experts, if any.
    pub gate_bias: Option<&'a GateBias>,
}

impl ForwardContext<'_> {
    /// Begins a batch of `chunks` and computes until experts are needed.
    pub fn begin(&mut self, chunks: Vec<SequenceChunk>) -> Result<(Batch, Step), DecodeError> {
        let windows = vec![Vec::new(); chunks.len()];
        let mut batch = self.enter(BatchInput {
            history: vec![Vec::new(); chunks.len()],
            chunks,
            windows,
            hidden: None,
            adapters: BatchAdapters::default(),
            images: BatchImages::default(),
            gates: Vec::new(),
        })?;
        let step = self.compute_layers(&mut batch);
        self.read_routes(&mut batch, None);
        Ok((batch, step))
    }

    /// Prepares a batch for the trunk's first layer.
    pub(crate) fn enter(&mut self, input: BatchInput) -> Result<Batch, DecodeError> {
        // With bidirectional attention, an image's rows must all be in one batch, which may therefore be longer.
        let is_bidirectional = matches!(&input.images.layouts[..], [only] if only.style().bidirectional);
        let rows_max = if is_bidirectional { WHOLE_ROWS_MAX } else { CHUNK_ROWS };
        let is_on_gpu = self.kernels.routing().is_some();
        self.check(&input, if is_on_gpu { WIDE_ROWS } else { rows_max })?;
        self.enter_checked(input)
    }

    /// Fills the batch's pages with random rows instead of computing them. Returns the batch after its last layer.
    pub(crate) fn skip(&mut self, input: BatchInput) -> Result<Batch, DecodeError> {
        self.check(&input, usize::MAX)?;
        for (chunk, windows) in input.chunks.iter().zip(&input.windows) {
            self.cache.fill(self.kernels, chunk, windows);
        }
        let placeholder = self.kernels.upload(vec![0.0], 1);
        let unused_stream = [placeholder.clone(), placeholder].into();
        Ok(Batch::new(input.chunks, input.windows, Vec::new(), self.trunk.range().end, unused_stream))
    }

    pub(super) fn enter_checked(&mut self, input: BatchInput) -> Result<Batch, DecodeError> {
        let BatchInput { chunks, windows, history, hidden, adapters, images, gates } = input;
        let blocks = &self.trunk.blocks;
        let ngrams = self.trunk.tables.embed(self.kernels, &chunks, &history)?;
        let stream = match hidden {
            Some(hidden) => blocks.enter(self.kernels, self.trunk.range().start, hidden),
            None => {
                let mut rows = self.embedding_rows(&chunks)?;
                images.replace(&mut rows, &chunks, &self.trunk.spec);
                blocks.embed(self.kernels, rows)
            }
        };
        let positions = row_coordinates(&chunks, &images.layouts);
        let angles = blocks.angles(self.kernels, &positions);
        let batch = Batch::new(chunks, windows, angles, self.trunk.range().start, stream);
        Ok(Batch { adapters, images, gates, ngrams, ..batch })
    }

    fn embedding_rows(&mut self, chunks: &[SequenceChunk]) -> Result<Vec<f32>, DecodeError> {
        let d = self.trunk.spec.hidden_size();
        let tokens = Vec::from_iter(chunks.iter().flat_map(|chunk| &chunk.tokens));
        let table = self.trunk.embed.as_ref();
        let failure = OnceLock::new();
        let rows = RowPool::of(self.kernels).build([tokens.len(), d], |index, row: &mut [f32]| {
            let token = *tokens[index];
            let absent = || ReadError::Io {
                file: layout::EMBED.into(),
                why: "not loaded; these layers take hidden rows".into(),
            };
            if failure.get().is_some() {
                return;
            }
            let widened = table.ok_or_else(absent).and_then(|table| table.widen_row(token as usize, row));
            if let Err(why) = widened {
                let _ = failure.set(DecodeError::Embedding { token, why });
            }
        });
        failure.into_inner().map_or(Ok(rows), Err)
    }

    /// The residual stream that the layer's output will be added to, `[n, residual_width]`.
    pub(crate) fn residual(&self, batch: &Batch) -> Vec<f32> {
        self.trunk.blocks.to_host(self.kernels.download(batch.stream.carried(self.kernels)))
    }

    /// All experts that `batch` awaits, as plain values.
    pub fn call(&self, batch: &Batch) -> ExpertCall {
        let hidden = batch.stream.input.dims()[1];
        let routes = batch.routes.clone();
        let steps = batch.steps.clone();
        ExpertCall { layer: batch.layer(), hidden, rows: self.rows(batch), routes, steps }
    }

    /// The experts' input, `[n, d]`.
    pub(crate) fn rows(&self, batch: &Batch) -> Vec<f32> {
        batch.normed_rows(self.kernels)
    }

    /// Launches the pending experts that `held` returns, and the shared expert if `with_shared` is set. Does not wait
    /// for the device.
    pub(crate) fn run_experts<'e>(
        &mut self,
        batch: &Batch,
        held: impl Fn(u16) -> Option<&'e DeviceExpert>,
        with_shared: bool,
    ) -> PendingOutputs {
        let groups = batch.adapters.groups(batch.layer(), &batch.routes);
        let held_groups: Vec<_> = groups.iter().filter_map(|group| Some((held(group.expert)?, group))).collect();
        let mut calls: Vec<_> =
            held_groups.iter().map(|(expert, group)| (*expert, group.rows(), group.terms.as_deref())).collect();
        let adapted = batch.adapters.of_layer(batch.layer);
        let shared_expert = if with_shared { self.trunk.shared(batch.layer) } else { None };
        let shared = match shared_expert {
            None => PendingShared::None,
            Some(shared) if shared.shares_input() => {
                let parts = block_rows(batch.routes.len(), &adapted);
                calls.extend(parts.into_iter().map(|(rows, terms)| (&shared.expert, rows, terms)));
                PendingShared::AfterPairs
            }
            Some(shared) => PendingShared::Apart(shared.apply(self.kernels, &batch.stream, &adapted)),
        };
        let (work, terms): (Vec<_>, Vec<_>) =
            calls.iter().map(|(expert, rows, terms)| (DeviceWork { expert, rows }, *terms)).unzip();
        let weigh = |pair: &Pair| Weighted { row: pair.row, weight: pair.weight };
        let pairs = held_groups.iter().flat_map(|(_, group)| &group.pairs).map(weigh).collect();
        let values = (!work.is_empty()).then(|| gated(self.kernels, &batch.stream.input, &work, &terms));
        let sums =
            ExpertSums::new_on(RowPool::of(self.kernels), batch.steps.clone(), self.trunk.spec.expert_row_width());
        PendingOutputs { values, pairs, shared, sums }
    }

    /// Takes the outputs of all pending experts and continues the pass.
    pub fn resume(&mut self, batch: &mut Batch, outputs: LayerOutputs) -> Result<Step, DecodeError> {
        let step = self.resume_queued(batch, outputs)?;
        self.read_routes(batch, None);
        Ok(step)
    }

    /// Like [`resume`](Self::resume), but does not read back routes that were chosen on the device.
    pub(crate) fn resume_queued(&mut self, batch: &mut Batch, outputs: LayerOutputs) -> Result<Step, DecodeError> {
        if batch.routes.is_empty() {
            return Err(DecodeError::NotPending);
        }
        let on_host = |route: &&Route| outputs.launched.as_ref().is_none_or(|launched| !launched.has(route.expert));
        let expected = batch.routes.iter().flatten().filter(on_host).count();
        let sums = &outputs.sums;
        let has_batch_shape = sums.rows() == batch.routes.len() && sums.width() == self.trunk.spec.expert_row_width();
        if !has_batch_shape || sums.added() != expected {
            return Err(DecodeError::Outputs { expected, found: sums.added() });
        }
        batch.stream = self.finish_layer(batch, &outputs);
        batch.layer += 1;
        Ok(self.compute_layers(batch))
    }

    /// Runs layers until one needs experts or all are done. Does not read back routes that were chosen on the device.
    pub(crate) fn compute_layers(&mut self, batch: &mut Batch) -> Step {
        let trunk = self.trunk;
        batch.routes = Vec::new();
        batch.on_device = None;
        batch.normed_values = None;
        while self.is_at_dense_layer(batch) {
            self.compute_dense_layer(batch);
        }
        if batch.layer == trunk.range().end {
            return Step::Logits(self.outputs(batch));
        }
        batch.stream = self.mix_sequences(batch);
        self.route(batch, trunk.spec.layers()[batch.layer].experts().expect("the layer is not dense"));
        Step::NeedExperts
    }

    /// Whether the batch's layer is in the trunk and has no experts.
    pub(crate) fn is_at_dense_layer(&self, batch: &Batch) -> bool {
        batch.layer < self.trunk.range().end && self.trunk.spec.layers()[batch.layer].experts().is_none()
    }

    /// Runs the batch's current layer, which must be [dense](Self::is_at_dense_layer).
    pub(crate) fn compute_dense_layer(&mut self, batch: &mut Batch) {
        batch.stream = self.mix_sequences(batch);
        batch.stream = self.feed_forward(batch, None);
        batch.layer += 1;
    }

    fn feed_forward(&mut self, batch: &Batch, experts: Option<ExpertResults<'_>>) -> Stream {
        let adapted = batch.adapters.of_layer(batch.layer);
        self.trunk.blocks.feed_forward(self.kernels, batch.layer, &batch.stream, experts, &adapted)
    }

    /// The input of the batch's layer, if a vision tower adds rows to the previous layer's output.
    fn add_deepstack(&mut self, batch: &Batch) -> Option<Stream> {
        let rows = batch.images.before(batch.layer, &batch.chunks, self.trunk.spec.hidden_size());
        if batch.layer == 0 || rows.is_empty() {
            return None;
        }
        let mut residual = self.residual(batch);
        for (index, row) in rows {
            residual[index * row.len()..].iter_mut().zip(row).for_each(|(sum, value)| *sum += value);
        }
        Some(self.trunk.blocks.enter(self.kernels, batch.layer, residual))
    }

    fn mix_sequences(&mut self, batch: &mut Batch) -> Stream {
        let with_deepstack = self.add_deepstack(batch);
        let Batch { layer, chunks, windows, angles, journals, stream, selection, .. } = batch;
        let stream = with_deepstack.as_ref().unwrap_or(stream);
        let images = &batch.images.layouts;
        let adapted = &batch.adapters.of_layer(*layer);
        let ngrams = batch.ngrams.get(layer);
        if self.trunk.spec.layers()[*layer].mixer == Mixer::None {
            return self.trunk.blocks.skip_mixer(self.kernels, *layer, stream, adapted);
        }
        let cache_layer = self.trunk.spec.layers()[*layer].kv_from().unwrap_or(*layer);
        let mixed = self.cache.with_layer(cache_layer, chunks, windows, |Paged { cache, slot, spans }, sides| {
            let sequences =
                Sequences { cache, slot, spans: &spans, angles, adapted, journals, sides, ngrams, images, selection };
            self.trunk.blocks.mix(self.kernels, *layer, stream, sequences)
        });
        // No later layer reuses the selection across a possible stage boundary.
        if self.trunk.spec.can_cut_before(*layer + 1) {
            *selection = None;
        }
        mixed
    }

    /// Replays the journaled `positions` in all recurrent layers, reading the first of `slots` and writing the second.
    pub(crate) fn replay(&mut self, journal: &Journal, positions: Range<usize>, slots: [u32; 2]) {
        let fused = self.trunk.blocks.fused().expect("only the tuned executor verifies drafts");
        for layer in self.trunk.range() {
            let Some(net) = fused.delta_net(layer) else { continue };
            let inputs = journal.read(self.kernels, layer, positions.clone());
            self.cache.with_layer(layer, &[], &[], |Paged { cache, slot, .. }, _| {
                net.recur(self.kernels, cache, slot, &[state_span(positions.clone(), slots)], inputs)
            });
        }
    }

    /// Routes the rows, on the device if it supports that and no gate bias or cost gate applies.
    fn route(&mut self, batch: &mut Batch, experts: &Experts) {
        let blocks = &self.trunk.blocks;
        let selector = self.trunk.selector(batch.layer);
        let near = self.gate_bias.and_then(|bias| bias.of(batch.layer));
        // Gates do not apply to a hashed router, because the token id alone determines its experts.
        let fixed = selector.experts_of(batch.tokens());
        let is_unbiased = fixed.is_some() || (near.is_none() && batch.gates.iter().all(Option::is_none));
        let block = match blocks.fused() {
            Some(fused) if is_unbiased && !selector.repeats_experts() => Some(fused.block(batch.layer)),
            _ => None,
        };
        batch.on_device = block.and_then(|block| block.route_on(self.kernels, &batch.stream, fixed.as_deref()));
        if batch.on_device.is_some() {
            return;
        }
        let scores = blocks.scores(self.kernels, batch.layer, &batch.stream);
        batch.routes = if let Some(fixed) = fixed {
            let top_k = experts.router.top_k;
            map_device_rows(self.kernels, &scores, |index, row| {
                let mut row = row.to_vec();
                selector.route_to(&mut row, &fixed[index * top_k..][..top_k])
            })
        } else if is_unbiased {
            blocks.choose(self.kernels, batch.layer, scores, selector)
        } else {
            let gate = |chunk: usize| batch.gates.get(chunk).and_then(Option::as_deref);
            let row_gates =
                batch.chunks.iter().enumerate().flat_map(|(at, chunk)| repeat_n(gate(at), chunk.tokens.len()));
            let row_gates = Vec::from_iter(row_gates);
            let layer = batch.layer;
            map_device_rows(self.kernels, &scores, |index, row| {
                let mut row = row.to_vec();
                match (row_gates[index], near) {
                    (Some(gate), _) => gate.route(layer, &mut row, selector),
                    (None, Some((strength, near))) => selector.route_near(&mut row, strength, near),
                    (None, None) => selector.route(&mut row),
                }
            })
        };
        self.choose_sum_steps(batch, experts);
    }

    /// Chooses the fixed-point unit in which each row's expert outputs are summed.
    fn choose_sum_steps(&mut self, batch: &mut Batch, experts: &Experts) {
        let d = self.trunk.spec.hidden_size();
        let eps = self.trunk.spec.layers()[batch.layer].norm.eps;
        batch.steps = if experts.shared == Shared::Normed {
            let rows = self.rows(batch);
            let rows = batch.normed_values.insert(rows);
            RowPool::of(self.kernels).map(rows, d, |_, row| SumStep::below_normed(row, eps))
        } else if self.trunk.blocks.fused().is_some() {
            // These blocks keep the residual at the host's scale.
            map_device_rows(self.kernels, &batch.stream.residual, |_, row| SumStep::below(row))
        } else {
            self.residual(batch).chunks_exact(self.trunk.spec.residual_width()).map(SumStep::below).collect()
        };
    }

    /// Returns the residual stream after the layer, with the next layer's input. It adds the weighted sum of the routed
    /// experts and the shared expert's output. A missing routed output counts as zero.
    pub(super) fn finish_layer(&mut self, batch: &Batch, outputs: &LayerOutputs) -> Stream {
        self.finish_on_device(batch, outputs).unwrap_or_else(|| {
            let routed = outputs.sums.total_on(RowPool::of(self.kernels));
            let experts = ExpertResults { routed, shared: outputs.shared.as_deref() };
            self.feed_forward(batch, Some(experts))
        })
    }

    /// The requested rows of each chunk after the last layer: logits if the trunk ends the model, otherwise hidden
    /// rows.
    fn outputs(&mut self, batch: &mut Batch) -> Vec<Vec<f32>> {
        let Trunk { spec, blocks, .. } = self.trunk;
        // For each chunk, its first wanted row in the batch and the number of wanted rows.
        let mut wanted: Vec<(usize, usize)> = Vec::with_capacity(batch.chunks.len());
        let mut end = 0;
        for chunk in &batch.chunks {
            end += chunk.tokens.len();
            wanted.push((end - chunk.wanted, chunk.wanted));
        }
        let ranges: Vec<_> = wanted.iter().copied().filter(|(_, count)| *count > 0).collect();
        let has_head = self.trunk.has_head();
        let width = if has_head { spec.vocab_size() } else { spec.residual_width() };
        let mut rows = (!ranges.is_empty()).then(|| {
            let source = if has_head { batch.stream.input.clone() } else { batch.stream.carried(self.kernels) };
            self.kernels.select(&source, &ranges)
        });
        if has_head {
            rows = rows.map(|normed| blocks.logits(self.kernels, &normed));
            if let Some(shortlisted) = rows.as_ref().and_then(|logits| self.read_shortlists(batch, logits)) {
                return shortlisted;
            }
        }
        if let Some(cpu) = self.kernels.cpu() {
            cpu.rest();
        }
        let values = self.read_outputs(batch, rows);
        let mut unread = values.as_ref().map_or(&[][..], |values| values);
        let split = wanted.iter().map(|(_, count)| {
            let (chunk_values, rest) = unread.split_at(count * width);
            unread = rest;
            if has_head { chunk_values.to_vec() } else { blocks.to_host(chunk_values.to_vec()) }
        });
        split.collect()
    }

    pub(super) fn check(
        &self,
        BatchInput { chunks, windows, .. }: &BatchInput,
        rows_max: usize,
    ) -> Result<(), DecodeError> {
        let rows = chunks.iter().map(|chunk| chunk.tokens.len()).sum();
        if rows == 0 {
            return Err(DecodeError::Empty);
        }
        if rows > rows_max {
            return Err(DecodeError::Rows { rows });
        }
        for (chunk, windows) in chunks.iter().zip(windows) {
            check_advance(&self.trunk.spec, chunk.past, self.cache.capacity(chunk, windows), &chunk.tokens)?;
            self.cache.check_pages(chunk, windows)?;
        }
        Ok(())
    }
}
