//! Runs samples through an engine with and without a gate, and compares the predictions.

use std::sync::Arc;

use coel_kernels::tally::{Tallied, Tally};
use coel_weights::config::ModelSpec;

use super::{SAMPLE_TOKENS, prices::LayerRoutes};
use crate::{
    nn::{
        batch::Want,
        cost_gate::{CostGate, ExpertCosts, wait},
    },
    serve::{
        Routes,
        engine::{Engine, EngineError},
        session::SessionOptions,
    },
    text::query::score_rows_max,
};

/// The most rows in one forward pass. A concurrent request shares its batch with at most this many sample rows.
const CHUNK_ROWS: usize = 32;
/// The number of top tokens that a reference keeps for each prediction. The rest are pooled into one bucket, which
/// lowers the divergence slightly.
const KEPT_TOKENS: usize = 512;

/// Lets a fit yield to other work.
pub trait Pause: Sync {
    /// Awaited before each forward pass.
    fn wait(&self) -> impl Future<Output = ()> + Send;
}

/// Never waits.
impl Pause for () {
    async fn wait(&self) {}
}

/// The effect of a gate, as means per token.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Effect {
    /// KL divergence from the predictions without a gate, in nats.
    pub kl: f64,
    /// Layers in which a token needs another node.
    pub remote_rounds: f64,
    /// The predicted wait for other nodes.
    pub wait_s: f64,
}

impl Effect {
    /// Adds one chunk's share of the means over all `tokens`.
    fn add_routes(&mut self, routes: &Routes, costs: &ExpertCosts, tokens: usize) {
        for (rows, costs) in routes.iter().zip(costs) {
            for waited in rows.iter().map(|row| wait(costs, row)).filter(|waited| *waited > 0.0) {
                self.remote_rounds += 1.0 / tokens as f64;
                self.wait_s += f64::from(waited) / tokens as f64;
            }
        }
    }
}

/// The likeliest tokens of a prediction, with their log-probabilities.
struct Prediction(Vec<(u32, f32)>);

impl Prediction {
    fn new(logits: &[f32]) -> Self {
        let total = log_total(logits);
        let mut all: Vec<(u32, f32)> = (0..).zip(logits.iter().map(|logit| logit - total)).collect();
        if all.len() > KEPT_TOKENS {
            all.select_nth_unstable_by(KEPT_TOKENS, |(_, a), (_, b)| b.total_cmp(a));
        }
        Self(all[..all.len().min(KEPT_TOKENS)].to_vec())
    }

    /// The KL divergence of the prediction in `logits` from this one, in nats.
    fn divergence(&self, logits: &[f32]) -> f64 {
        let total = log_total(logits);
        // The probability of all other tokens: `p` is this prediction, and `q` is that of `logits`.
        let mut p_rest = 1.0_f64;
        let mut q_rest = 1.0_f64;
        let mut kl = 0.0;
        for &(token, log_p) in &self.0 {
            let log_p = f64::from(log_p);
            let log_q = f64::from(logits[token as usize] - total);
            kl += log_p.exp() * (log_p - log_q);
            p_rest -= log_p.exp();
            q_rest -= log_q.exp();
        }
        // Clamp the remaining probabilities, since values below 1e-6 are only rounding errors of the sums.
        let p_rest = p_rest.max(1e-6);
        let q_rest = q_rest.max(1e-6);
        kl + p_rest * (p_rest / q_rest).ln()
    }
}

/// The log-sum-exp of `logits`.
fn log_total(logits: &[f32]) -> f32 {
    let max = logits.iter().copied().fold(f32::NEG_INFINITY, f32::max);
    max + logits.iter().map(|logit| f64::from((logit - max).exp())).sum::<f64>().ln() as f32
}

struct Sample {
    tokens: Vec<u32>,
    predictions: Vec<Prediction>,
    /// One entry per chunk.
    routes: Vec<Routes>,
}

/// The model's ungated predictions and routes on the samples.
pub(super) struct Reference(Vec<Arc<Sample>>);

impl Reference {
    pub(super) async fn record(engine: &Engine, samples: &[Vec<u32>], pause: &impl Pause) -> Result<Self, EngineError> {
        let mut recorded = Vec::new();
        for tokens in samples.iter().filter(|tokens| !tokens.is_empty()) {
            let tokens = tokens[..tokens.len().min(SAMPLE_TOKENS).min(engine.kv_tokens())].to_vec();
            let mut predictions = Vec::new();
            let routes = run(engine, &tokens, None, pause, |logits| predictions.push(Prediction::new(logits))).await?;
            recorded.push(Arc::new(Sample { tokens, predictions, routes }));
        }
        Ok(Self(recorded))
    }

    pub(super) fn first_half(&self) -> Self {
        Self(self.0[..self.0.len().div_ceil(2)].to_vec())
    }

    fn tokens(&self) -> usize {
        self.0.iter().map(|sample| sample.tokens.len()).sum()
    }

    /// The routes that a gate can change. Layers with a hashed router, which chooses experts by token id, are left
    /// empty.
    pub(super) fn routes(&self, spec: &ModelSpec) -> LayerRoutes<'_> {
        let mut layers = LayerRoutes::new();
        for chunk in self.0.iter().flat_map(|sample| &sample.routes) {
            layers.resize(layers.len().max(chunk.len()), Vec::new());
            layers.iter_mut().zip(chunk).for_each(|(all, rows)| all.extend(rows.iter().map(Vec::as_slice)));
        }
        for (rows, layer) in layers.iter_mut().zip(spec.layers()) {
            if layer.experts().is_some_and(|experts| experts.router.hashed) {
                rows.clear();
            }
        }
        layers
    }

    /// The rounds and waits of the ungated routes at `costs`.
    pub(super) fn baseline(&self, costs: &ExpertCosts) -> Effect {
        let mut effect = Effect::default();
        for chunk in self.0.iter().flat_map(|sample| &sample.routes) {
            effect.add_routes(chunk, costs, self.tokens());
        }
        effect
    }

    pub(super) async fn measure(
        &self,
        engine: &Engine,
        gate: Option<Arc<CostGate>>,
        costs: &ExpertCosts,
        pause: &impl Pause,
    ) -> Result<Effect, EngineError> {
        let mut effect = Effect::default();
        let tokens = self.tokens();
        for sample in &self.0 {
            let mut row = 0;
            let mut kl = 0.0;
            let compare = |logits: &[f32]| {
                kl += sample.predictions[row].divergence(logits);
                row += 1;
            };
            let routes = run(engine, &sample.tokens, gate.clone(), pause, compare).await?;
            routes.iter().for_each(|chunk| effect.add_routes(chunk, costs, tokens));
            effect.kl += kl / tokens as f64;
        }
        Ok(effect)
    }
}

/// Passes the logits of each token to `each`, and returns the routes of each chunk.
async fn run(
    engine: &Engine,
    tokens: &[u32],
    gate: Option<Arc<CostGate>>,
    pause: &impl Pause,
    mut each: impl FnMut(&[f32]),
) -> Result<Vec<Routes>, EngineError> {
    // The tokens may be from a request that stays off the disk, so they must not train the expert predictor.
    let options = SessionOptions::default().with_gate(gate).uncached().memory_only();
    let mut session = engine.open_session_with(tokens.len(), options)?;
    let vocab = engine.spec().vocab_size();
    let mut routes = Vec::new();
    for chunk in tokens.chunks(score_rows_max(vocab).min(CHUNK_ROWS)) {
        pause.wait().await;
        let _logits_tally = Tally::new(Tallied::Logits, chunk.len() * vocab * size_of::<f32>());
        let (advanced, chosen) = session.advance_watched(chunk, Want::All).await?;
        advanced.logits.chunks_exact(vocab).for_each(&mut each);
        routes.push(chosen);
    }
    Ok(routes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn divergence_counts_the_tokens_that_are_not_kept() {
        // The kept tokens have 0.8 of the probability in the reference, and 0.5 in the compared logits.
        let logits =
            |kept: f32| [vec![kept.ln(); KEPT_TOKENS], vec![((1.0 - kept) / 3.0).ln(); 3 * KEPT_TOKENS]].concat();
        let prediction = Prediction::new(&logits(0.8));
        let expected = 0.8 * (0.8f64 / 0.5).ln() + 0.2 * (0.2f64 / 0.5).ln();
        assert!((prediction.divergence(&logits(0.5)) - expected).abs() < 1e-5);
        assert_eq!(prediction.divergence(&logits(0.8)), 0.0);
    }
}
