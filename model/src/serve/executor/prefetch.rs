//! Predicts a batch's experts, to drive disk prefetch, cache eviction and GPU promotion.
//!
//! Lookahead predicts the next layer while the current one waits. The trained predictor runs in every layer. Before the
//! layer's experts are read, it forecasts that layer's experts for the next token. Once the resident experts are
//! computed, it predicts the experts of the following layers.

use std::{collections::BTreeMap, time::Instant};

use coel_common::router::Route;
use coel_weights::layout::ExpertId;

use super::Executor;
use crate::{
    nn::{batch::Batch, outputs::LayerOutputs},
    offload::{
        cpu::CpuOffload,
        disk::rate,
        meter::LayerRecall,
        predict::{Predictor, by_weight, preferred},
        trained::{Guess, Horizon, Offload, PredictorMode, Run, Source},
    },
    serve::{
        batch::{InFlightBatch, PendingLayer},
        error::EngineError,
    },
};

/// The minimum probability for prefetching an expert. A wrong prefetch takes as much disk bandwidth as a needed read.
const CONFIDENCE: f32 = 0.85;
/// Lookahead through attention needs at least this many pending reads to hide its cost.
const ATTENTION_READS_MIN: usize = 4;
/// The trained predictor learns from this many trailing rows of a prefill batch, which bounds its overhead.
const LEARNED_ROWS_MAX: usize = 128;

impl Executor {
    /// Enables or disables the trained predictor, depending on its configured mode and the available memory.
    pub(super) fn choose_predictor(&mut self) {
        // A loan shrinks the disk cache's budget only temporarily, so it must not change the choice.
        if self.loans.is_lending() {
            return;
        }
        let state = self.state.clone();
        let spec = &state.spec;
        let offload = Offload {
            disk_cache_bytes: self.disk.as_ref().map_or(0, |disk| disk.budget()),
            // Enough for one expert in f32, with ample space for padding.
            disk_cache_bytes_min: (16 * spec.hidden_size() * spec.moe_intermediate_size()) as u64,
            to_cpu: self.cpu.as_ref().is_some_and(CpuOffload::holds_any),
            is_measuring: state.settings.measure_recall,
        };
        let offload = if state.settings.lookahead == Predictor::Off { Offload::default() } else { offload };
        self.is_trained = state.predictor.decide(offload, |bytes| {
            if let Some((disk, mut sink)) = self.disk() {
                disk.reserve_for_predictor(bytes, &mut sink);
            }
        });
    }

    /// The trained predictor is saved, and even its running means follow the rows that it sees. A batch with a request
    /// that must leave nothing on disk therefore uses lookahead.
    fn uses_trained(&self, batch: &InFlightBatch) -> bool {
        self.is_trained && !batch.entries.iter().any(|entry| entry.is_memory_only)
    }

    /// Feeds the layer's routes to the trained predictor, and passes the resulting forecast to the disk cache. Must
    /// precede any eviction for the layer.
    pub(super) fn forecast(&mut self, batch: &mut InFlightBatch) -> Result<(), EngineError> {
        if !self.uses_trained(batch) {
            return Ok(());
        }
        let rows = self.compute(|executor| Ok(executor.context()?.rows(&batch.batch)))?;
        let chunks = batch.entries.iter().zip(batch.batch.chunks());
        let runs = chunks.map(|(entry, chunk)| Run {
            sequence: entry.session.0,
            position: chunk.past,
            rows: chunk.tokens.len(),
        });
        let runs = Vec::from_iter(runs);
        let layer = batch.batch.layer();
        let first_row = self.first_learned_row(batch);
        let routes = batch.batch.routes();
        let outlooks =
            self.state.predictor.with(|network| network.observe(layer.into(), &runs, &rows, routes, first_row));
        batch.claim = batch.claim.or_else(|| self.claim());
        if let (Some(disk), Some(claim), Some(outlooks)) = (&mut self.disk, batch.claim, outlooks) {
            disk.forecast(claim, layer, outlooks);
        }
        Ok(())
    }

    /// Requests the batch's experts `from_disk`, and clears the predictions for its layer. Prefill also prefetches the
    /// whole next layer.
    pub(super) fn read_layer(&mut self, batch: &mut InFlightBatch, from_disk: &[ExpertId]) {
        if !from_disk.is_empty() {
            batch.claim = batch.claim.or_else(|| self.claim());
        }
        if let (Some(claim), Some((disk, mut sink))) = (batch.claim, self.disk()) {
            disk.reach(claim, batch.batch.layer(), from_disk, &mut sink);
        }
        if let Some(next) = self.predicted_layer(batch)
            && self.needs_nearly_all(batch)
        {
            self.prefetch(batch, &ids(next, 0..self.state.spec.num_experts() as u16));
        }
    }

    /// Predicts the coming layers' experts from what `layer` has computed so far, and prefetches them.
    pub(super) fn predict(&mut self, batch: &mut InFlightBatch, layer: &PendingLayer) -> Result<(), EngineError> {
        if self.uses_trained(batch) {
            return self.predict_trained(batch, layer);
        }
        match self.predicted_layer(batch) {
            Some(next) if self.state.predictor.mode() != PredictorMode::Off => self.look_ahead(batch, next, layer),
            _ => Ok(()),
        }
    }

    /// The next MoE layer, if prediction is enabled.
    fn predicted_layer(&self, batch: &InFlightBatch) -> Option<usize> {
        let next = self.sparse_layer_from(usize::from(batch.batch.layer()) + 1)?;
        self.predicts().then_some(next)
    }

    /// Runs lookahead, but only while the layer waits for experts. Otherwise the next layer's real routes would be
    /// known as soon as the prediction. With `measure_recall`, an early prediction is made in either case.
    fn look_ahead(&mut self, batch: &mut InFlightBatch, next: usize, layer: &PendingLayer) -> Result<(), EngineError> {
        let measures_recall = self.state.settings.measure_recall;
        let nearly_all = self.needs_nearly_all(batch);
        batch.prediction.layer = next;
        if measures_recall {
            batch.prediction.early =
                self.routes_ahead(&batch.batch, &layer.outputs.shared_alone(batch.batch.steps()))?;
        }
        if layer.is_waiting() && (measures_recall || !nearly_all) {
            batch.prediction.late = if measures_recall || self.hides_attention(&batch.batch, layer) {
                self.routes_ahead(&batch.batch, &layer.outputs)?
            } else {
                self.routes_of_router(&batch.batch, &layer.outputs, next)?
            };
            if !nearly_all {
                let experts = ids(next, by_weight(&batch.prediction.late));
                self.prefetch(batch, &experts);
                self.promote_predicted(&experts);
            }
        }
        Ok(())
    }

    fn routes_ahead(&mut self, batch: &Batch, known: &LayerOutputs) -> Result<Vec<Vec<Route>>, EngineError> {
        let predictor = self.state.settings.lookahead;
        let since = Instant::now();
        let routes = self.compute(|executor| Ok(predictor.predict(&mut executor.context()?, batch, known)))?;
        if !routes.is_empty() {
            self.note_attention(batch, since);
        }
        Ok(routes)
    }

    /// Predicts the routes in layer `next` without its attention.
    fn routes_of_router(
        &mut self,
        batch: &Batch,
        known: &LayerOutputs,
        next: usize,
    ) -> Result<Vec<Vec<Route>>, EngineError> {
        let logits = self.compute(|executor| Ok(executor.context()?.logits_ahead(batch, known, &[next], false)))?;
        let spec = &self.state.spec;
        let rows = logits.later[0].chunks_exact(spec.num_experts());
        Ok(rows.map(|row| preferred(row, spec.num_experts_per_tok())).collect())
    }

    fn note_attention(&mut self, batch: &Batch, since: Instant) {
        self.attention_times.note(batch.layer(), attended_positions(batch), since.elapsed().as_secs_f64());
    }

    /// Whether the layer's reads may take as long as a pass through the next layer's attention.
    fn hides_attention(&self, batch: &Batch, layer: &PendingLayer) -> bool {
        let Some(bytes_per_second) = rate::observed() else { return true };
        // A wait for peers alone counts as one read.
        let bytes = layer.from_disk.len().max(1) as u64 * self.loans.expert_bytes;
        let read_seconds = bytes as f64 / bytes_per_second.max(1) as f64;
        !self.attention_times.outlasts(batch.layer(), attended_positions(batch), read_seconds)
    }

    fn predict_trained(&mut self, batch: &mut InFlightBatch, pending: &PendingLayer) -> Result<(), EngineError> {
        let state = self.state.clone();
        let layer = usize::from(batch.batch.layer());
        let measures_recall = state.settings.measure_recall;
        let nearly_all = self.needs_nearly_all(batch);
        let targets = state.predictor.with(|network| {
            let horizons = [Horizon::One, Horizon::Two, Horizon::Four].into_iter();
            horizons.filter_map(|horizon| Some((horizon, network.target(layer, horizon)?))).unzip()
        });
        let (mut horizons, targets): (Vec<_>, Vec<_>) = targets.unwrap_or_default();
        let waits_long = pending.from_disk.len() >= ATTENTION_READS_MIN || pending.remote.is_some();
        let pays_off = waits_long && !nearly_all && self.hides_attention(&batch.batch, pending);
        let with_attention = !targets.is_empty() && (measures_recall || pays_off);
        if with_attention {
            horizons.push(Horizon::OneWithAttention);
        }

        let layer_experts = ids(layer, 0..state.spec.num_experts() as u16);
        let is_missing = |id: &ExpertId| pending.from_disk.contains(id) || self.precision(*id).is_none();
        let mut missing: Vec<bool> = layer_experts.iter().map(is_missing).collect();
        // If nothing is offloaded, training and measuring simulate a cache that holds the busiest quarter of the
        // experts.
        let mut simulated = None;
        let is_all_resident = !pending.is_waiting() && self.disk.is_none();
        if measures_recall && is_all_resident && !targets.is_empty() {
            let is_busy = state.predictor.with(|network| network.busiest_quarter(layer)).unwrap_or_default();
            for (missing, is_busy) in missing.iter_mut().zip(is_busy) {
                *missing = !is_busy;
            }
            simulated = Some(self.run(&batch.batch, |id| !missing[usize::from(id.index)], true)?);
        }
        let known = simulated.as_ref().unwrap_or(&pending.outputs);
        let since = Instant::now();
        let logits = self
            .compute(|executor| Ok(executor.context()?.logits_ahead(&batch.batch, known, &targets, with_attention)))?;
        if with_attention {
            self.note_attention(&batch.batch, since);
        }

        let first_row = self.first_learned_row(batch);
        let routes = batch.batch.routes();
        let is_used = measures_recall || !nearly_all;
        let source = Source { layer, first_row, logits: &logits.own, routes, missing: &missing, is_used };
        let guesses = &mut batch.guesses;
        state.predictor.with(|network| {
            for guess in guesses.iter().filter(|guess| guess.target == layer) {
                network.learn(guess, &logits.own, routes, measures_recall);
            }
            guesses.retain(|guess| guess.target > layer);
            let priors = horizons.iter().zip(&logits.later);
            guesses.extend(priors.filter_map(|(horizon, prior)| network.guess(&source, *horizon, prior)));
        });

        // For each layer, the latest guess is the best.
        let latest: BTreeMap<usize, &Guess> = batch.guesses.iter().map(|guess| (guess.target, guess)).collect();
        let covers_all_rows = first_row == 0;
        if covers_all_rows && let Some((next, guess)) = latest.first_key_value() {
            batch.prediction.layer = *next;
            batch.prediction.late = guess.routes.clone();
        }
        if !nearly_all {
            let experts: Vec<ExpertId> = latest.into_values().flat_map(confident).collect();
            self.prefetch(batch, &experts);
            self.promote_predicted(&experts);
        }
        Ok(())
    }

    fn first_learned_row(&self, batch: &InFlightBatch) -> usize {
        let learns_all = self.state.settings.measure_recall || !self.needs_nearly_all(batch);
        if learns_all { 0 } else { batch.batch.rows().saturating_sub(LEARNED_ROWS_MAX) }
    }

    fn prefetch(&mut self, batch: &mut InFlightBatch, experts: &[ExpertId]) {
        if let Some(claim) = batch.claim.or_else(|| self.claim()) {
            batch.claim = Some(claim);
            let spec = &self.state.spec;
            let rows_per_expert = (batch.batch.rows() * spec.num_experts_per_tok()).div_ceil(spec.num_experts().max(1));
            let delegated = self.left_to_peers(&batch.batch, experts, |_| rows_per_expert);
            let own = Vec::from_iter(experts.iter().copied().filter(|id| !delegated.contains(id)));
            self.prefetch_from_disk(claim, &own);
        }
    }

    /// Whether a batch has so many rows that they will be routed to most experts of any layer.
    pub(super) fn needs_nearly_all(&self, batch: &InFlightBatch) -> bool {
        let spec = &self.state.spec;
        let rows: usize = batch.entries.iter().map(|entry| entry.chunk.rows).sum();
        rows * spec.num_experts_per_tok() >= 2 * spec.num_experts()
    }

    /// Counts how many of the layer's routes had been predicted.
    pub(super) fn note_recall(&self, batch: &mut InFlightBatch) {
        let layer = usize::from(batch.batch.layer());
        let recall = batch.take_recall(self.state.settings.measure_recall);
        if recall != LayerRecall::default() {
            self.state.meter.update(|stats| {
                stats.recall.resize(stats.recall.len().max(layer + 1), Default::default());
                stats.recall[layer].add(&recall);
            });
        }
    }
}

/// The number of earlier positions that the batch's rows attend to, summed over the rows.
fn attended_positions(batch: &Batch) -> usize {
    batch.chunks().iter().map(|chunk| chunk.past * chunk.tokens.len()).sum()
}

/// The experts of a guess that are worth prefetching, the likeliest first.
fn confident(guess: &Guess) -> Vec<ExpertId> {
    let mut experts: Vec<(u16, f32)> = (0..).zip(guess.needs.iter().copied()).collect();
    experts.retain(|(_, need)| *need >= CONFIDENCE);
    experts.sort_by(|(_, a), (_, b)| b.total_cmp(a));
    ids(guess.target, experts.into_iter().map(|(expert, _)| expert))
}

fn ids(layer: usize, experts: impl IntoIterator<Item = u16>) -> Vec<ExpertId> {
    experts.into_iter().map(|index| ExpertId { layer: layer as u16, index }).collect()
}
