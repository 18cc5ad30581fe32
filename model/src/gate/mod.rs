//! Fits a [`CostGate`] to sample texts under a KL budget (docs/design/placement.md).
//!
//! A gate's KL divergence is modelled as the square of the routing weight that the gate displaces, times a sensitivity
//! for each band of adjacent layers. [`Fitter::new`] measures the sensitivities. [`Fitter::fit`] sets prices from that
//! estimate and corrects them by measurement, so any returned gate was measured to be within the budget. Measurements
//! run in separate sessions and do not change the output of other requests.

mod prices;
mod replay;

use std::sync::Arc;

pub use self::replay::Pause;
use self::{
    prices::{BANDS, Sensitivities},
    replay::{Effect, Reference},
};
use crate::{
    nn::cost_gate::{CostGate, ExpertCosts},
    serve::engine::{Engine, EngineError},
};

/// The longest sample, in tokens.
pub const SAMPLE_TOKENS: usize = 128;
/// The most gates that one fit measures.
const ATTEMPTS: usize = 5;
/// The fraction of the budget that a fit aims for. The rest is a margin for text other than the samples.
const AIM: f64 = 0.8;
/// The search ends at a gate whose KL reaches this fraction of the target.
const CLOSE: f64 = 0.7;
/// The current gate is kept if it saves at least this fraction of the time that a new one would.
const KEPT_SHARE: f64 = 0.75;

/// The result of a fit.
#[derive(Clone, Debug)]
pub struct Fit {
    /// `None` if no gate within the budget saves any time.
    pub gate: Option<Arc<CostGate>>,
    /// Measured on the samples with the gate.
    pub effect: Effect,
    /// Measured on the samples without a gate.
    pub baseline: Effect,
}

/// Holds the samples and the model's ungated predictions for them.
pub struct Fitter<P> {
    engine: Engine,
    pause: P,
    costs: ExpertCosts,
    reference: Reference,
    sensitivities: Sensitivities,
}

impl<P: Pause> Fitter<P> {
    /// Measures how sensitive each band of layers is on `samples`, which are truncated to [`SAMPLE_TOKENS`]. `engine`
    /// must run all layers.
    ///
    /// # Errors
    /// Any engine failure, or [`EngineError::Call`] if `costs` does not have one entry per expert.
    pub async fn new(engine: &Engine, samples: &[Vec<u32>], costs: ExpertCosts, pause: P) -> Result<Self, EngineError> {
        let experts = engine.spec().layers().iter().map(|layer| layer.experts().map_or(0, |experts| experts.count));
        if !experts.eq(costs.iter().map(Vec::len)) {
            return Err(EngineError::Call("the gate needs one cost for each expert".into()));
        }
        // Without remote experts there is nothing to save, and so nothing to replay.
        let samples = if costs.iter().flatten().any(|cost| *cost > 0.0) { samples } else { &[] };
        let reference = Reference::record(engine, samples, &pause).await?;
        // Probe one band at a time on half of the samples. A probe's load is the model's measure of what it displaces.
        let half = reference.first_half();
        let mut measured = Vec::new();
        for band in 0..BANDS {
            let probe = prices::probe(&costs, band, &half.routes(engine.spec()));
            let load = prices::load(&probe, &half.routes(engine.spec())).iter().sum::<f64>();
            let kl =
                if load > 0.0 { half.measure(engine, Some(Arc::new(probe)), &costs, &pause).await?.kl } else { 0.0 };
            measured.push((kl, load));
        }
        let sensitivities = Sensitivities::new(&measured);
        Ok(Self { engine: engine.clone(), pause, costs, reference, sensitivities })
    }

    /// Searches for the gate that saves the most time with a mean KL divergence of at most `kl_max` on the samples.
    ///
    /// # Errors
    /// Any [`EngineError`].
    pub async fn fit(&self, kl_max: f64) -> Result<Fit, EngineError> {
        let baseline = self.reference.baseline(&self.costs);
        let routes = self.reference.routes(self.engine.spec());
        let mut best = Fit { gate: None, effect: baseline, baseline };
        let aim = AIM * kl_max;
        // The KL to ask of the model. Each attempt corrects it, so that the measured KL approaches `aim`.
        let mut modelled = aim;
        let mut tried = Vec::new();
        for _ in 0..ATTEMPTS {
            let gate = self.sensitivities.gate(&self.costs, &routes, modelled);
            let load = prices::load(&gate, &routes);
            let displaces_nothing = load.iter().all(|load| *load == 0.0);
            if displaces_nothing || tried.contains(&load) {
                break;
            }
            tried.push(load);
            let gate = Arc::new(gate);
            let effect = self.reference.measure(&self.engine, Some(gate.clone()), &self.costs, &self.pause).await?;
            if effect.kl <= kl_max && effect.wait_s < best.effect.wait_s {
                best = Fit { gate: Some(gate), effect, baseline };
            }
            if (CLOSE * aim..=kl_max).contains(&effect.kl) {
                break;
            }
            if effect.kl > kl_max {
                // Cap the target at this gate's modelled KL. If the gate already takes every shortcut, any higher
                // target would give the same gate again.
                modelled = modelled.min(self.sensitivities.divergence(load));
            }
            // Overcorrect: KL grows more slowly than the quadratic model predicts, because any change also flips routes
            // in later layers.
            modelled *= (aim / effect.kl.max(f64::MIN_POSITIVE)).powf(1.5).clamp(0.05, 8.0);
        }
        Ok(best)
    }

    /// Like [`fit`](Self::fit), but keeps the `current` gate if it is within the budget, saves time and is nearly as
    /// good. Keeping it preserves the prefix cache, which a new gate could not use.
    ///
    /// # Errors
    /// Any [`EngineError`].
    pub async fn refit(&self, kl_max: f64, current: Option<Arc<CostGate>>) -> Result<Fit, EngineError> {
        let new = self.fit(kl_max).await?;
        if current.is_none() {
            return Ok(new);
        }
        let effect = self.reference.measure(&self.engine, current.clone(), &self.costs, &self.pause).await?;
        let saved = new.baseline.wait_s - effect.wait_s;
        let saved_by_new = new.baseline.wait_s - new.effect.wait_s;
        let is_kept = effect.kl <= kl_max && saved > 0.0 && saved >= KEPT_SHARE * saved_by_new;
        Ok(if is_kept { Fit { gate: current, effect, ..new } } else { new })
    }
}

/// Measures the effect of each gate on `samples`. `None` means ungated routing.
///
/// # Errors
/// Any [`EngineError`].
pub async fn evaluate(
    engine: &Engine,
    samples: &[Vec<u32>],
    costs: &ExpertCosts,
    gates: &[Option<Arc<CostGate>>],
) -> Result<Vec<Effect>, EngineError> {
    let reference = Reference::record(engine, samples, &()).await?;
    let mut effects = Vec::new();
    for gate in gates {
        effects.push(match gate {
            Some(_) => reference.measure(engine, gate.clone(), costs, &()).await?,
            None => reference.baseline(costs),
        });
    }
    Ok(effects)
}
