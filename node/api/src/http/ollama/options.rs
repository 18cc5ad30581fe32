//! Reads the `options` of a request. Pure.
//!
//! Ollama checks only the options' types (`Options.FromMap` in its `api/types.go`), so an out-of-range number is
//! clamped rather than refused.

use coel_model::text::sampling::{SamplingParams, SamplingPreferences};
use coel_model::text::sequence::GenerateParams;

use crate::http::error::ApiError;
use crate::http::fields::{Fields, mistyped};
use crate::http::openai::sampling;
use crate::service::SubmitOptions;

/// Ollama's default.
const REPEAT_LAST_N: usize = 64;

/// Options that are accepted but have no effect. They configure Ollama's runner, for which a node has its own settings,
/// or tune a sampler that is not enabled.
const RUNNER_OPTIONS: &[&str] = &[
    "draft_num_predict",
    "embedding_only",
    "f16_kv",
    "logits_all",
    "low_vram",
    "main_gpu",
    "mirostat_eta",
    "mirostat_tau",
    "num_batch",
    "num_gpu",
    "num_keep",
    "num_thread",
    "numa",
    "penalize_newline",
    "use_mlock",
    "use_mmap",
    "vocab_only",
];

/// Unsupported samplers, each with the value that turns it off. Typed clients send 0 for one that is not set.
const SAMPLERS: [(&str, f64); 3] = [("mirostat", 0.0), ("tfs_z", 1.0), ("typical_p", 1.0)];

/// Takes the known options, and leaves the others in `options`.
pub(super) fn read(
    options: &mut Fields,
    seed: u64,
) -> Result<(GenerateParams, SamplingPreferences, SubmitOptions), ApiError> {
    const MAX: f32 = SamplingParams::MAGNITUDE_MAX;
    if options.peek("seed").as_f64() == Some(-1.0) {
        options.consume(&["seed"]);
    }
    for (name, off) in SAMPLERS {
        options.unsupported(name, |value| [Some(off), Some(0.0)].contains(&value.as_f64()))?;
    }
    RUNNER_OPTIONS.iter().for_each(|name| options.no_effect(name, |_| false));
    let repeat = clamped(options, "repeat_penalty", 0.0, MAX)?.filter(|penalty| *penalty > 0.0);
    let preferences = SamplingPreferences {
        temperature: clamped(options, "temperature", 0.0, MAX)?,
        top_p: clamped(options, "top_p", 0.0, 1.0)?,
        top_k: integer(options, "top_k")?.map(|count| count.max(0) as usize),
        min_p: clamped(options, "min_p", 0.0, 1.0)?,
        repetition_penalty: repeat.map(|penalty| penalty.max(MAX.recip())),
        frequency_penalty: clamped(options, "frequency_penalty", -MAX, MAX)?,
        presence_penalty: clamped(options, "presence_penalty", -MAX, MAX)?,
        penalty_window: integer(options, "repeat_last_n")?.map(sampling::penalty_window),
    };

    // Reads `seed`, `stop`, and any options given under the names that the other APIs use.
    let (mut params, other) = sampling::read(options, seed)?;
    let mut preferences = other.or(preferences);
    if let Some(limit) = integer(options, "num_predict")?.filter(|limit| *limit > 0) {
        params.max_tokens = Some(limit as usize);
    }
    let window = preferences.penalty_window.unwrap_or(REPEAT_LAST_N);
    if window == 0 {
        // A window of 0 disables all penalties. The neutral value overrides the model's default, which lets the engine
        // return only the top logits.
        preferences.repetition_penalty = Some(1.0);
        preferences.frequency_penalty = Some(0.0);
        preferences.presence_penalty = Some(0.0);
    }
    params.sampling.frequency_penalty = preferences.frequency_penalty.unwrap_or_default();
    params.sampling.presence_penalty = preferences.presence_penalty.unwrap_or_default();
    let reasoning_budget = sampling::reasoning_budget(options, &sampling::BUDGETS);
    let submit_options = SubmitOptions { penalty_window: Some(window), reasoning_budget, ..SubmitOptions::default() };
    Ok((params, preferences, submit_options))
}

/// Takes `num_ctx`, the context that a chat is truncated to if the model's is longer.
pub(super) fn context_max(options: &mut Fields) -> Result<Option<usize>, ApiError> {
    Ok(integer(options, "num_ctx")?.filter(|tokens| *tokens > 0).map(|tokens| tokens as usize))
}

fn number(options: &mut Fields, name: &str) -> Result<Option<f64>, ApiError> {
    let Some(value) = options.take(name) else { return Ok(None) };
    value.as_f64().map(Some).ok_or_else(|| mistyped(&options.path(name), &value, "a number"))
}

fn clamped(options: &mut Fields, name: &str, min: f32, max: f32) -> Result<Option<f32>, ApiError> {
    Ok(number(options, name)?.map(|value| (value as f32).clamp(min, max)))
}

/// Truncates a fraction, as Ollama does.
fn integer(options: &mut Fields, name: &str) -> Result<Option<i64>, ApiError> {
    Ok(number(options, name)?.map(|value| (value as i64).min(sampling::MAX_TOKENS_MAX)))
}
