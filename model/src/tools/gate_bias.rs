//! Fits per-layer router biases towards *near* experts, which need no remote call, within a bound on KL divergence.
//!
//! A bias saves more calls or causes more divergence in some layers than in others, so each layer is measured
//! separately. Strengths are then chosen greedily by saving per unit of divergence, as if divergences were additive.
//! Invariant: the result was measured to be within the bound on held-out text. The caller decides which experts are
//! near.

use std::{ops::Range, path::Path};

use coel_common::router::{GateBias, Route};

use crate::{
    nn::batch::Want,
    serve::engine::{Engine, EngineError, block_on},
    tools::{
        eval::{EvalError, divergence},
        generate::LocalModel,
        text_file::StoredTokens,
        trace::record_windows,
    },
};

/// The candidate strengths for each layer, in standard deviations of the router's logits.
const STRENGTHS: [f32; 5] = [0.1, 0.2, 0.4, 0.8, 1.6];
/// Tokens per forward pass. All their logits are in memory at once.
const WINDOW_TOKENS: usize = 128;
/// Peak logit rows, for `Purpose::Texts`: an unbiased window, a biased one and the engine's buffer.
pub const LOGIT_ROWS: usize = 3 * WINDOW_TOKENS;
/// The limit on rounds of refitting, which correct for divergences not being additive.
const CORRECTIONS: usize = 4;

/// Per-layer strengths, and their effect on the held-out half of the text.
#[derive(Clone, Debug, PartialEq)]
pub struct Fitted {
    pub strengths: Vec<f32>,
    /// Mean KL divergence from the unbiased model, in nats.
    pub kl_divergence: f64,
    /// Mean number of layers in which a token needs a remote expert. `remote_rounds_before` is the same without a bias.
    pub remote_rounds: f64,
    pub remote_rounds_before: f64,
}

/// The measured effect of one set of strengths.
#[derive(Clone, Debug, Default)]
struct Effect {
    kl_divergence: f64,
    /// Fraction of tokens that need a remote expert, by layer.
    remote: Vec<f64>,
}

impl Effect {
    /// The mean number of layers in which a token needs a remote expert.
    fn rounds(&self) -> f64 {
        self.remote.iter().sum()
    }
}

/// Searches greedily for strengths that avoid remote calls, with a divergence of at most `kl_max`. `near` is
/// `[layers][experts]`.
///
/// The first half of `tokens`, which must number at least two, is used for fitting and the second for validation. The
/// engine must hold every expert. Its gate bias is cleared afterwards.
///
/// # Errors
/// Fails if the engine does.
pub fn fit(engine: &Engine, tokens: &[u32], near: &[Vec<bool>], kl_max: f64) -> Result<Fitted, EngineError> {
    fit_on(engine, tokens.len(), |range| Ok(tokens[range].to_vec()), near, kl_max)
}

/// Like [`fit`], for a text file of any size. In each layer, the most used `held_percent` of the experts count as near.
///
/// # Errors
/// [`EvalError`], including for a text of fewer than two tokens.
pub fn fit_text(model: &LocalModel, file: &Path, held_percent: usize, kl_max: f64) -> Result<Fitted, EvalError> {
    let spec = model.engine.spec();
    let mut tokens = StoredTokens::new()?;
    let mut counts = vec![Vec::new(); spec.num_hidden_layers()];
    record_windows(model, [file], |window, trace| {
        for (&layer, more) in trace.layers.iter().zip(trace.counts()) {
            let counts = &mut counts[usize::from(layer)];
            counts.resize(more.len(), 0);
            counts.iter_mut().zip(more).for_each(|(count, more)| *count += u64::from(more));
        }
        tokens.push(window)
    })?;
    if tokens.count() < 2 {
        return Err(EvalError::Input { file: file.display().to_string(), why: "the text is too short".into() });
    }
    let near: Vec<_> = counts.iter().map(|counts| most_used(counts, held_percent)).collect();
    fit_on(&model.engine, tokens.count(), |range| tokens.read(range), &near, kl_max)
}

/// Marks the most used `percent` of a layer's experts.
fn most_used(counts: &[u64], percent: usize) -> Vec<bool> {
    let mut ranked: Vec<usize> = (0..counts.len()).collect();
    ranked.sort_by_key(|expert| std::cmp::Reverse(counts[*expert]));
    let mut near = vec![false; counts.len()];
    let near_count = (counts.len() * percent).div_ceil(100);
    for &expert in ranked.iter().take(near_count) {
        near[expert] = true;
    }
    near
}

/// Like [`fit`], for a text of `count` tokens. `read` returns the tokens in a given range.
fn fit_on<E: From<EngineError>>(
    engine: &Engine,
    count: usize,
    read: impl Fn(Range<usize>) -> Result<Vec<u32>, E>,
    near: &[Vec<bool>],
    kl_max: f64,
) -> Result<Fitted, E> {
    let layers = near.len();
    let fitted_on = &(0..count / 2);
    let checked_on = &(count / 2..count);
    let steps = measure_steps(engine, fitted_on, &read, near)?;
    let unbiased = vec![0.0; layers];
    let remote_rounds = measure(engine, checked_on, &read, near, std::slice::from_ref(&unbiased))?[0].rounds();
    let mut fitted =
        Fitted { strengths: unbiased, kl_divergence: 0.0, remote_rounds, remote_rounds_before: remote_rounds };
    let mut kl_target = kl_max;
    for _ in 0..CORRECTIONS {
        let strengths = choose(&steps, layers, kl_target);
        if strengths.iter().all(|strength| *strength == 0.0) {
            break;
        }
        let effect = measure(engine, checked_on, &read, near, std::slice::from_ref(&strengths))?.remove(0);
        if effect.kl_divergence <= kl_max && effect.rounds() < fitted.remote_rounds {
            let kl_divergence = effect.kl_divergence;
            let remote_rounds = effect.rounds();
            fitted = Fitted { strengths, kl_divergence, remote_rounds, ..fitted };
        }
        // Scale the next round's target by how far the measured divergence is from the bound.
        kl_target *= (kl_max / effect.kl_divergence.max(f64::MIN_POSITIVE)).clamp(0.25, 2.0);
    }
    Ok(fitted)
}

/// Measures each of [`STRENGTHS`] in one layer at a time, for the layers that have both near and remote experts.
fn measure_steps<E: From<EngineError>>(
    engine: &Engine,
    tokens: &Range<usize>,
    read: impl Fn(Range<usize>) -> Result<Vec<u32>, E>,
    near: &[Vec<bool>],
) -> Result<Vec<Step>, E> {
    let layers = near.len();
    let is_mixed = |layer: &usize| near[*layer].contains(&true) && near[*layer].contains(&false);
    let alone = |layer: usize, strength: f32| {
        let mut strengths = vec![0.0; layers];
        strengths[layer] = strength;
        strengths
    };
    let tried: Vec<(usize, f32)> =
        (0..layers).filter(is_mixed).flat_map(|layer| STRENGTHS.map(|strength| (layer, strength))).collect();
    let unbiased = vec![0.0; layers];
    let mut trials = vec![unbiased];
    trials.extend(tried.iter().map(|&(layer, strength)| alone(layer, strength)));
    let effects = measure(engine, tokens, read, near, &trials)?;
    let Some((before, effects)) = effects.split_first() else { unreachable!("each trial has an effect") };
    let steps = tried
        .iter()
        .zip(effects)
        .map(|(&(layer, strength), effect)| Step {
            layer,
            strength,
            saves: before.remote[layer] - effect.remote[layer],
            costs: effect.kl_divergence.max(0.0),
        })
        .collect();
    Ok(steps)
}

/// One candidate strength for one layer.
#[derive(Clone, Copy, Debug)]
struct Step {
    layer: usize,
    strength: f32,
    /// Remote rounds saved per token.
    saves: f64,
    /// KL divergence.
    costs: f64,
}

/// The effect of replacing a layer's chosen step by `step`.
struct Upgrade {
    step: Step,
    extra_cost: f64,
    /// Extra saving per unit of extra cost.
    ratio: f64,
}

/// Greedily chooses the strengths with the best ratio of saving to cost, within `kl_max`.
fn choose(steps: &[Step], layers: usize, kl_max: f64) -> Vec<f32> {
    let mut chosen: Vec<Option<Step>> = vec![None; layers];
    let mut kl_left = kl_max;
    loop {
        let upgrades = steps.iter().filter_map(|&step| {
            let current = chosen[step.layer];
            let extra_saving = step.saves - current.map_or(0.0, |current| current.saves);
            let extra_cost = step.costs - current.map_or(0.0, |current| current.costs);
            let is_eligible = extra_saving > 0.0 && extra_cost <= kl_left;
            is_eligible.then(|| Upgrade { step, extra_cost, ratio: extra_saving / extra_cost.max(1e-12) })
        });
        let Some(best) = upgrades.max_by(|a, b| a.ratio.total_cmp(&b.ratio)) else { break };
        kl_left -= best.extra_cost;
        chosen[best.step.layer] = Some(best.step);
    }
    chosen.into_iter().map(|step| step.map_or(0.0, |step| step.strength)).collect()
}

/// Measures each of `trials`, a set of per-layer strengths, on a range of tokens.
fn measure<E: From<EngineError>>(
    engine: &Engine,
    tokens: &Range<usize>,
    read: impl Fn(Range<usize>) -> Result<Vec<u32>, E>,
    near: &[Vec<bool>],
    trials: &[Vec<f32>],
) -> Result<Vec<Effect>, E> {
    let mut session = engine.open_session(WINDOW_TOKENS.min(tokens.len()))?;
    let mut effects = vec![Effect { remote: vec![0.0; near.len()], ..Effect::default() }; trials.len()];
    for start in tokens.clone().step_by(WINDOW_TOKENS) {
        let window = &read(start..tokens.end.min(start + WINDOW_TOKENS))?;
        engine.set_gate_bias(None);
        session.truncate(0)?;
        let exact = block_on(session.advance(window, Want::All))?.logits;
        let vocab = exact.len() / window.len();
        for (strengths, effect) in trials.iter().zip(&mut effects) {
            engine.set_gate_bias(Some(GateBias { strengths: strengths.clone(), near: near.to_vec() }));
            session.truncate(0)?;
            let (advanced, routes) = block_on(session.advance_watched(window, Want::All))?;
            let rows = exact.chunks_exact(vocab).zip(advanced.logits.chunks_exact(vocab));
            effect.kl_divergence += rows.map(|(exact, row)| divergence(exact, row)).sum::<f64>() / tokens.len() as f64;
            for ((remote, near), rows) in effect.remote.iter_mut().zip(near).zip(&routes) {
                let is_remote = |row: &&Vec<Route>| row.iter().any(|route| !near[usize::from(route.expert)]);
                *remote += rows.iter().filter(is_remote).count() as f64 / tokens.len() as f64;
            }
        }
    }
    engine.set_gate_bias(None);
    Ok(effects)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kl_budget_goes_to_the_most_cost_effective_layers() {
        let step = |layer, strength, saves, costs| Step { layer, strength, saves, costs };
        let steps = [
            step(0, 0.1, 0.2, 1.0),
            step(0, 0.4, 0.3, 4.0),
            step(1, 0.1, 0.1, 1.0),
            step(1, 0.4, 0.9, 3.0),
            step(2, 0.1, -0.1, 0.0),
        ];
        assert_eq!(choose(&steps, 3, 0.5), [0.0, 0.0, 0.0]);
        assert_eq!(choose(&steps, 3, 1.0), [0.1, 0.0, 0.0]);
        assert_eq!(choose(&steps, 3, 4.0), [0.1, 0.4, 0.0]);
        assert_eq!(choose(&steps, 3, 7.0), [0.4, 0.4, 0.0]);
    }
}
