//! The KL divergence of placements from the exact model, computed in this process. Every function blocks.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result};
use coel_common::trace::RouteTrace;
use coel_model::nn::batch::Want;
use coel_model::serve::block_on::block_on;
use coel_model::serve::device_name::Device;
use coel_model::tools::local::LocalModel;
use coel_model::tools::local::settings::{LocalSettings, Purpose};
use coel_model::tools::popularity::{CALIBRATION_TEXT, WINDOW_TOKENS};
use coel_model::tools::survey::{SurveySource, survey};
use coel_node::import::measurements;
use coel_placement::budget::ModelSizes;
use coel_placement::ids::{to_model, to_model_precision};
use coel_placement::{Candidate, Current, ExpectedLoss, Popularity, plan};
use coel_store::{Assignment, NodeId};
use coel_weights::error::LoadError;
use coel_weights::folder::ModelFolder;
use coel_weights::layout::ExpertId;
use coel_weights::slices::Precision;
use coel_weights::tensors::Tensors;

/// Neighbouring tokens are correlated, so the standard error treats this many as one sample.
const SAMPLE_TOKENS: usize = 64;

/// The exact model, and a cache of its experts' quantized weights.
pub(super) struct Evaluator {
    folder: ModelFolder,
    dir: Box<Path>,
    exact: LocalModel,
    slices: BTreeMap<(ExpertId, Precision), Tensors>,
}

/// The KL divergences of three placements: the one before a shift, the one after it, and a reference placement that is
/// calibrated on the new traffic.
pub(super) struct Scores {
    /// Mean KL divergence of each placement, in nats.
    pub kl: [f64; 3],
    /// The fraction of the KL gap between the first placement and the reference that the second placement closes, and
    /// its standard error. `None` if there is no gap.
    pub gap_closed: Option<(f64, f64)>,
}

impl Evaluator {
    pub fn open(dir: &Path) -> Result<Self> {
        let folder = ModelFolder::open(dir).with_context(|| format!("cannot open the model in {}", dir.display()))?;
        Ok(Self { folder, dir: dir.into(), exact: open(dir)?, slices: BTreeMap::new() })
    }

    pub fn sizes(&self) -> ModelSizes {
        ModelSizes::of_folder(&self.folder)
    }

    pub fn encode(&self, text: &str) -> Result<Vec<u32>> {
        Ok(self.exact.text.tokenizer.encode(text, false)?)
    }

    /// The number of experts that get a second replica after an import.
    pub fn hot_experts(&self) -> Result<usize> {
        let trace = block_on(RouteTrace::record(&self.exact.engine, &self.encode(CALIBRATION_TEXT)?))?;
        Ok(Popularity::of_trace(&trace).hot(self.sizes().experts().keys().copied()).len())
    }

    /// The placement on `candidates` that would result if the import had calibrated on `tokens`.
    pub fn calibrated(&mut self, tokens: &[u32], candidates: &[Candidate]) -> Result<Assignment> {
        let spec = self.folder.spec().clone();
        let trunk = self.folder.trunk(Precision::Exact)?;
        let (counts, sensitivity) = measurements(&survey(&spec, &trunk, tokens, 0, self)?);
        let loss = ExpectedLoss::new(Popularity::new(counts), sensitivity);
        Ok(plan(self.sizes().experts(), candidates, &Current::new(), &loss)?.replicas)
    }

    /// Scores `placements` on `tokens`, as served by `home`.
    pub fn score(&mut self, placements: &[Assignment; 3], home: NodeId, tokens: &[u32]) -> Result<Scores> {
        let models = placements.iter().map(|replicas| self.as_served(replicas, home)).collect::<Result<Vec<_>>>()?;
        let vocab = self.folder.spec().vocab_size();
        // For every `SAMPLE_TOKENS` tokens, each placement's summed divergence.
        let mut samples = Vec::new();
        for window in tokens.chunks(WINDOW_TOKENS) {
            let exact = logits(&self.exact, window)?;
            let first_sample = samples.len();
            samples.resize(first_sample + window.len().div_ceil(SAMPLE_TOKENS), [0.0; 3]);
            for (placement, model) in models.iter().enumerate() {
                for (row, (exact, other)) in exact.chunks(vocab).zip(logits(model, window)?.chunks(vocab)).enumerate() {
                    samples[first_sample + row / SAMPLE_TOKENS][placement] += divergence(exact, other);
                }
            }
        }
        Ok(Scores::of(&samples, tokens.len()))
    }

    /// The model with each expert at the precision that `home` computes with: its own replica's, or else the highest.
    fn as_served(&mut self, replicas: &Assignment, home: NodeId) -> Result<LocalModel> {
        let model = open(&self.dir)?;
        for (&expert, nodes) in replicas {
            let precision = nodes.get(&home).or(nodes.values().max()).context("an expert has no replica")?;
            let id = to_model(expert);
            block_on(model.engine.load_expert_tensors(id, self.tensors(id, to_model_precision(*precision))?))?;
        }
        Ok(model)
    }

    fn tensors(&mut self, id: ExpertId, precision: Precision) -> Result<Tensors, LoadError> {
        if let Some(tensors) = self.slices.get(&(id, precision)) {
            return Ok(tensors.clone());
        }
        let tensors = self.folder.expert(id, precision)?;
        self.slices.insert((id, precision), tensors.clone());
        Ok(tensors)
    }
}

impl SurveySource for Evaluator {
    fn expert(&mut self, id: ExpertId, precision: Precision) -> Result<Option<Tensors>, LoadError> {
        self.tensors(id, precision).map(Some)
    }

    fn go_on(&mut self, _: usize, _: usize) -> bool {
        true
    }
}

impl Scores {
    /// Computes the scores from each sample's summed divergences.
    fn of(samples: &[[f64; 3]], tokens: usize) -> Self {
        let totals = [0, 1, 2].map(|index| samples.iter().map(|sample| sample[index]).sum::<f64>());
        let [total_before, total_after, total_best] = totals;
        let gain = total_before - total_after;
        let gap = total_before - total_best;
        let gap_closed = (gap > 0.0).then(|| {
            // The delta method for a ratio of paired sums.
            let residuals = samples.iter().map(|[before, after, best]| before - after - gain / gap * (before - best));
            (gain / gap, residuals.map(|residual| residual * residual).sum::<f64>().sqrt() / gap)
        });
        Self { kl: totals.map(|total| total / tokens as f64), gap_closed }
    }
}

/// Loads a model on the CPU, with a KV cache for one window.
pub(in crate::bench) fn open(path: &Path) -> Result<LocalModel> {
    let settings = LocalSettings { device: Device::Cpu, kv_tokens: Some(WINDOW_TOKENS), ..LocalSettings::default() };
    Ok(LocalModel::load(path, &settings, Purpose::Any)?)
}

/// The logits after every token of a window.
pub(in crate::bench) fn logits(model: &LocalModel, window: &[u32]) -> Result<Vec<f32>> {
    Ok(block_on(model.engine.open_session(window.len())?.advance(window, Want::All))?.logits)
}

/// KL(`exact` || `other`) in nats, from the logits of the two distributions.
pub(in crate::bench) fn divergence(exact: &[f32], other: &[f32]) -> f64 {
    let log_sum_exp = |logits: &[f32]| {
        let max = logits.iter().copied().fold(f32::NEG_INFINITY, f32::max);
        f64::from(max) + logits.iter().map(|logit| f64::from((logit - max).exp())).sum::<f64>().ln()
    };
    let exact_log_sum = log_sum_exp(exact);
    let other_log_sum = log_sum_exp(other);
    let log_probs =
        exact.iter().zip(other).map(|(p, q)| (f64::from(*p) - exact_log_sum, f64::from(*q) - other_log_sum));
    log_probs.map(|(log_p, log_q)| log_p.exp() * (log_p - log_q)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gap_is_measured_from_the_first_placement_to_the_reference() {
        let kl = divergence(&[0.5f32, 0.25, 0.25].map(f32::ln), &[1.0f32, 2.0, 1.0].map(f32::ln));
        assert!((kl - 0.25 * 2f64.ln()).abs() < 1e-6, "{kl}");
        let scores = Scores::of(&[[8.0, 5.0, 4.0], [16.0, 10.0, 8.0]], 4);
        assert_eq!((scores.kl, scores.gap_closed), ([6.0, 3.75, 3.0], Some((0.75, 0.0))));
        assert_eq!(Scores::of(&[[1.0, 1.0, 2.0]], 1).gap_closed, None);
    }
}
