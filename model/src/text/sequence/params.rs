//! The parameters of one generation, and their limits.

use crate::text::sampling::{ParamError, Ranges, SamplingParams};

/// The maximum number of stop strings. OpenAI allows four, and Ollama any number. Each is checked at every character.
pub const STOP_STRINGS_MAX: usize = 1024;

/// The maximum length of a stop string in bytes. Up to that much text may be held back from the client.
pub const STOP_BYTES_MAX: usize = 1024;

/// The maximum number of alternatives listed per token. OpenAI has the same limit.
pub const LOGPROBS_MAX: usize = 20;

/// Generation parameters, named as in OpenAI's requests.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct GenerateParams {
    /// The most tokens to generate. `None` means up to the end of the context.
    pub max_tokens: Option<usize>,
    pub sampling: SamplingParams,
    /// Strings that end the completion and are not included in it.
    pub stop: Vec<String>,
    /// Enables log-probabilities, and sets the number of top alternatives per token.
    pub logprobs: Option<usize>,
    /// Continue after an end-of-text token, for benchmarks and reference outputs.
    pub ignore_eos: bool,
}

impl GenerateParams {
    /// Refuses the first field outside its range, by name.
    pub fn validate(&self) -> Result<(), ParamError> {
        self.check(&Ranges::USUAL)
    }

    pub(super) fn check(&self, ranges: &Ranges) -> Result<(), ParamError> {
        self.sampling.check(ranges)?;
        if self.max_tokens == Some(0) {
            return Err(ParamError::new("max_tokens", 0, "at least 1"));
        }
        if let Some(count) = self.logprobs.filter(|count| *count > LOGPROBS_MAX) {
            return Err(ParamError::new("top_logprobs", count, "between 0 and 20"));
        }
        if self.stop.len() > STOP_STRINGS_MAX {
            return Err(ParamError::new("stop", format!("{} strings", self.stop.len()), "at most 1024 strings"));
        }
        for stop in &self.stop {
            if stop.is_empty() || stop.len() > STOP_BYTES_MAX {
                let value = format!("a string of {} bytes", stop.len());
                return Err(ParamError::new("stop", value, "strings of 1 to 1024 bytes"));
            }
        }
        Ok(())
    }
}
