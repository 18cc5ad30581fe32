//! The `timings` of llama-server, from which chat apps show speeds.

use coel_base::requests::Millis;
use serde::Serialize;

use crate::service::Usage;

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Timings {
    cache_n: usize,
    /// The prompt tokens that were not cached.
    prompt_n: usize,
    prompt_ms: Millis,
    prompt_per_token_ms: Millis,
    prompt_per_second: f64,
    predicted_n: usize,
    predicted_ms: Millis,
    predicted_per_token_ms: Millis,
    predicted_per_second: f64,
}

impl Timings {
    /// `None` if the service reports no times.
    pub fn of(usage: &Usage, completions: usize) -> Option<Self> {
        let times = usage.times()?;
        let prompt_n = usage.prompt_tokens.saturating_sub(usage.cached_tokens);
        // The first token of each completion comes from the prefill.
        let decoded = usage.completion_tokens.saturating_sub(completions);
        Some(Self {
            cache_n: usage.cached_tokens,
            prompt_n,
            prompt_ms: times.prefill_ms,
            prompt_per_token_ms: times.prefill_ms.per(prompt_n as u32),
            prompt_per_second: per_second(prompt_n, times.prefill_ms),
            predicted_n: usage.completion_tokens,
            predicted_ms: times.decode_ms,
            predicted_per_token_ms: times.decode_ms.per(decoded as u32),
            predicted_per_second: per_second(decoded, times.decode_ms),
        })
    }
}

fn per_second(tokens: usize, time: Millis) -> f64 {
    if time.0.is_zero() { 0.0 } else { tokens as f64 / time.0.as_secs_f64() }
}
