//! Parses the sampling parameters and stop conditions of a request.

use std::collections::BTreeMap;

use coel_model::text::sampling::{SamplingParams, SamplingPreferences};
use coel_model::text::sequence::{GenerateParams, STOP_BYTES_MAX, STOP_STRINGS_MAX};
use serde_json::Value;

use crate::http::error::ApiError;
use crate::http::fields::{Fields, mistyped, outside, whole};

/// Upper limit of `max_tokens`. It only prevents overflow, since the service ends a completion at the end of the
/// context.
pub(in crate::http) const MAX_TOKENS_MAX: i64 = u32::MAX as i64;
/// The most entries in `logit_bias`.
pub(in crate::http) const BIASES_MAX: usize = 4096;

/// Field names for the completion's length: OpenAI's, then llama.cpp's. The smaller limit applies.
pub(super) const LIMITS: [&str; 2] = ["max_tokens", "n_predict"];

/// Field names for a reasoning budget: three from llama.cpp, then one from vLLM.
pub(in crate::http) const BUDGETS: [&str; 4] =
    ["thinking_budget_tokens", "reasoning_budget_tokens", "reasoning_budget", "thinking_token_budget"];

/// Reads the sampling and stop fields. Log-probability fields are left to the caller, because their meaning differs
/// between endpoints.
pub(in crate::http) fn read(fields: &mut Fields, seed: u64) -> Result<(GenerateParams, SamplingPreferences), ApiError> {
    let is_fraction = |value| (0.0..=1.0).contains(&value);
    let is_factor = |value| value > f64::from(f32::MIN_POSITIVE) && value <= 10.0;
    let is_offset = |value| (-2.0..=2.0).contains(&value);
    // llama.cpp's name for `repetition_penalty`.
    let repeat = fields.number("repeat_penalty", "above 0 and at most 10", is_factor)?;
    let preferences = SamplingPreferences {
        temperature: fields.number("temperature", "from 0 to 2", |value| (0.0..=2.0).contains(&value))?,
        top_p: fields.number("top_p", "from 0 to 1", is_fraction)?,
        // vLLM's clients send -1 for "all"; the others send 0.
        top_k: fields.integer("top_k", -1, i64::from(u32::MAX))?.map(|k| k.max(0) as usize),
        min_p: fields.number("min_p", "from 0 to 1", is_fraction)?,
        repetition_penalty: fields.number("repetition_penalty", "above 0 and at most 10", is_factor)?.or(repeat),
        frequency_penalty: fields.number("frequency_penalty", "from -2 to 2", is_offset)?,
        presence_penalty: fields.number("presence_penalty", "from -2 to 2", is_offset)?,
        penalty_window: fields.integer("repeat_last_n", -1, MAX_TOKENS_MAX)?.map(penalty_window),
    };
    let sampling = SamplingParams {
        frequency_penalty: preferences.frequency_penalty.unwrap_or_default(),
        presence_penalty: preferences.presence_penalty.unwrap_or_default(),
        logit_bias: biases(fields)?,
        seed: read_seed(fields)?.unwrap_or(seed),
        ..SamplingParams::default()
    };
    let mut limits = Vec::new();
    for name in LIMITS {
        limits.extend(token_limit(fields, name)?);
    }
    let params = GenerateParams {
        sampling,
        max_tokens: limits.into_iter().min(),
        stop: stops(fields, "stop")?,
        ignore_eos: fields.boolean("ignore_eos")?.unwrap_or(false),
        ..GenerateParams::default()
    };
    Ok((params, preferences))
}

/// The tokens that penalties look at. A negative `repeat_last_n` means the whole context.
pub(in crate::http) fn penalty_window(repeat_last_n: i64) -> usize {
    usize::try_from(repeat_last_n).unwrap_or(usize::MAX)
}

/// A sampling or stop field that a request would be refused for.
#[derive(Debug, PartialEq, thiserror::Error)]
#[error("{0}")]
pub struct BadSampling(String);

/// Checks the sampling and stop fields of a chat request, without sending it.
pub fn check_sampling(request: Value) -> Result<(), BadSampling> {
    let checked = Fields::of_request(request).and_then(|mut fields| read(&mut fields, 0));
    checked.map(drop).map_err(|error| BadSampling(error.message))
}

/// Reads a limit on the completion's length. As in other servers, -1 means no limit.
pub(in crate::http) fn token_limit(fields: &mut Fields, name: &str) -> Result<Option<usize>, ApiError> {
    match fields.integer(name, -1, MAX_TOKENS_MAX)? {
        Some(0) => {
            let message = format!(
                "`{name}` is 0, but a completion has at least one token: give 1 or more, or leave it out for no limit"
            );
            Err(ApiError::field(name, message).code("invalid_value"))
        }
        limit => Ok(limit.and_then(|limit| usize::try_from(limit).ok())),
    }
}

/// The smallest reasoning budget under any of these `names`. A negative value means no budget.
pub(in crate::http) fn reasoning_budget(fields: &mut Fields, names: &[&str]) -> Option<usize> {
    let mut budgets = Vec::new();
    for name in names {
        let tokens = whole(&fields.peek(name));
        // A value that is not an integer is listed as having no effect.
        fields.no_effect(name, |_| tokens.is_some());
        if let Some(tokens) = tokens
            && let Ok(budget) = usize::try_from(tokens)
        {
            budgets.push(budget);
        }
    }
    budgets.into_iter().min()
}

/// Accepts any number, including negative and fractional ones.
fn read_seed(fields: &mut Fields) -> Result<Option<u64>, ApiError> {
    let Some(value) = fields.take("seed") else {
        return Ok(None);
    };
    let seed = value.as_u64().or_else(|| whole(&value).map(i64::cast_unsigned));
    let seed = seed.or_else(|| value.as_f64().map(f64::to_bits));
    seed.map(Some).ok_or_else(|| mistyped("seed", &value, "a number"))
}

fn biases(fields: &mut Fields) -> Result<BTreeMap<u32, f32>, ApiError> {
    const ACCEPTED: &str = "an object of numbers by token id";
    let given = match fields.take("logit_bias") {
        None => return Ok(BTreeMap::new()),
        Some(Value::Object(given)) => given,
        Some(other) => return Err(mistyped("logit_bias", &other, ACCEPTED)),
    };
    if given.len() > BIASES_MAX {
        let range = format!("at most {BIASES_MAX}");
        return Err(outside("logit_bias", format_args!("an object of {} tokens", given.len()), &range));
    }
    let bias = |(token, bias): (String, Value)| {
        let token = token.parse::<u32>().map_err(|_| outside("logit_bias", format_args!("by `{token}`"), ACCEPTED))?;
        let path = format!("logit_bias.{token}");
        let number = bias.as_f64().ok_or_else(|| mistyped(&path, &bias, "a number"))?;
        let inside = (-100.0..=100.0).contains(&number);
        if inside { Ok((token, number as f32)) } else { Err(outside(&path, &bias, "from -100 to 100")) }
    };
    given.into_iter().map(bias).collect()
}

/// Reads the stop strings.
pub(in crate::http) fn stops(fields: &mut Fields, name: &str) -> Result<Vec<String>, ApiError> {
    let given = match fields.take(name) {
        None => return Ok(Vec::new()),
        Some(Value::Array(items)) if items.len() > STOP_STRINGS_MAX => {
            let range = format!("a string, or an array of at most {STOP_STRINGS_MAX}");
            return Err(outside(name, format_args!("an array of {}", items.len()), &range));
        }
        Some(Value::Array(items)) => items,
        Some(one) => vec![one],
    };
    let text = |value| match value {
        Value::String(text) if text.len() <= STOP_BYTES_MAX => Ok(text),
        Value::String(text) => {
            let range = format!("at most {STOP_BYTES_MAX}");
            Err(outside(name, format_args!("{} bytes long", text.len()), &range))
        }
        other => Err(mistyped(name, &other, "a string or an array of strings")),
    };
    // Empty stop strings are ignored.
    given.into_iter().map(text).filter(|text| !matches!(text, Ok(text) if text.is_empty())).collect()
}
