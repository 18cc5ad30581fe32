//! Records a streamed completion, complete or not, with each token's log-probability and arrival time.

use std::time::{Duration, Instant};

use serde_json::Value;

use super::{AskError, broken, stream_unguarded};

/// A token of a request that asked for `logprobs`.
#[derive(Debug, Clone, PartialEq)]
pub struct Token {
    pub text: String,
    /// `None` for the first token of an echoed prompt.
    pub logprob: Option<f64>,
    /// The likeliest alternatives, as the API returned them.
    pub top: Value,
}

/// The reply as the client received it.
#[derive(Debug, Default)]
pub struct Transcript {
    pub text: String,
    /// Empty unless the request asked for `logprobs`.
    pub tokens: Vec<Token>,
    /// The time from the request to each token or, without `logprobs`, to each piece of text or reasoning and the
    /// finish reason.
    pub arrivals: Vec<Duration>,
    pub usage: Value,
    /// Set if the reply is incomplete.
    pub error: Option<AskError>,
    /// Whether the error is a timeout.
    pub timed_out: bool,
}

impl Transcript {
    /// Streams a completion, and reports the length of [`arrivals`](Self::arrivals) whenever it grows.
    pub(crate) async fn record(url: &str, body: Value, limit: Duration, mut on_arrival: impl FnMut(usize)) -> Self {
        let mut transcript = Self::default();
        let begun = Instant::now();
        let on_event = |event: &Value| {
            if transcript.add(&event["choices"][0], begun.elapsed()) {
                on_arrival(transcript.arrivals.len());
            }
        };
        match tokio::time::timeout(limit, stream_unguarded(url, body, |_| (), on_event)).await {
            Ok(Ok(answer)) => transcript.usage = answer.usage,
            Ok(Err(error)) => transcript.error = Some(error),
            Err(_) => {
                transcript.error = Some(broken(url, &format!("the reply did not finish within {limit:?}")));
                transcript.timed_out = true;
            }
        }
        transcript
    }

    /// Returns whether the chunk counts as an arrival.
    fn add(&mut self, choice: &Value, at: Duration) -> bool {
        let logged = &choice["logprobs"];
        let before = self.tokens.len();
        let token = |text: &Value, logprob: &Value, top: &Value| Token {
            text: text.as_str().unwrap_or_default().to_owned(),
            logprob: logprob.as_f64(),
            top: top.clone(),
        };
        for (index, text) in logged["tokens"].as_array().into_iter().flatten().enumerate() {
            self.tokens.push(token(text, &logged["token_logprobs"][index], &logged["top_logprobs"][index]));
        }
        for entry in logged["content"].as_array().into_iter().flatten() {
            self.tokens.push(token(&entry["token"], &entry["logprob"], &entry["top_logprobs"]));
        }
        let text = choice["delta"]["content"].as_str().or(choice["text"].as_str()).unwrap_or_default();
        self.text.push_str(text);
        let is_reasoning = choice["delta"]["reasoning_content"].as_str().is_some_and(|text| !text.is_empty());
        let is_output = !text.is_empty() || is_reasoning || choice["finish_reason"].is_string();
        // Without `logprobs` there are no tokens, so a chunk with any output counts once.
        let count = if self.tokens.is_empty() { usize::from(is_output) } else { self.tokens.len() - before };
        self.arrivals.extend(std::iter::repeat_n(at, count));
        count > 0
    }

    /// Returns the transcript if the reply is complete.
    ///
    /// # Errors
    /// The error that ended an incomplete reply.
    pub(crate) fn complete(mut self) -> Result<Self, AskError> {
        self.error.take().map_or(Ok(self), Err)
    }

    /// Prompt tokens that came from the prefix cache.
    pub fn cached_tokens(&self) -> u64 {
        self.usage["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap_or(0)
    }

    /// Number of times that the request moved to another route, or restarted on the same one.
    pub fn failovers(&self) -> u64 {
        self.usage["coel"]["failovers"].as_u64().unwrap_or(0)
    }

    /// Seconds until the first token.
    pub(crate) fn first_token_s(&self) -> f64 {
        self.arrivals.first().map_or(f64::NAN, Duration::as_secs_f64)
    }

    /// Seconds until the last token.
    pub(crate) fn last_token_s(&self) -> f64 {
        self.arrivals.last().map_or(f64::NAN, Duration::as_secs_f64)
    }

    /// Index of the first token that differs from `expected` in text or log-probability. An interrupted reply may be
    /// shorter.
    pub fn first_difference(&self, expected: &Self) -> Option<usize> {
        let same = self.tokens.iter().zip(&expected.tokens).take_while(|(got, wanted)| got == wanted).count();
        let is_whole = same == expected.tokens.len() && self.text == expected.text;
        let has_other_token = same < self.tokens.len();
        let differs = has_other_token || (self.error.is_none() && !is_whole);
        differs.then_some(same)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn transcript(tokens: &[(&str, f64)]) -> Transcript {
        let mut transcript = Transcript::default();
        for (index, (text, logprob)) in (0..).zip(tokens) {
            let choice = json!({"text": text, "logprobs": {"tokens": [text], "token_logprobs": [logprob]}});
            assert!(transcript.add(&choice, Duration::from_secs(index * index)));
        }
        assert!(!transcript.add(&json!({"text": "", "finish_reason": "length"}), Duration::from_secs(99)));
        transcript
    }

    #[test]
    fn a_reply_differs_in_a_token_a_logprob_or_its_length() {
        let tokens = [("a", -1.0), ("b", -2.0), ("c", -3.0)];
        let expected = transcript(&tokens);
        assert_eq!((expected.first_token_s(), expected.last_token_s()), (0.0, 4.0));
        assert_eq!(transcript(&tokens).first_difference(&expected), None);
        assert_eq!(transcript(&[tokens[0], ("x", -2.0), tokens[2]]).first_difference(&expected), Some(1));
        assert_eq!(transcript(&[tokens[0], tokens[1], ("c", -3.001)]).first_difference(&expected), Some(2));
        assert_eq!(transcript(&tokens[..2]).first_difference(&expected), Some(2));
        assert_eq!(expected.first_difference(&transcript(&tokens[..2])), Some(2));
        let broke_off = |tokens| Transcript { error: Some(broken("url", &"reset")), ..transcript(tokens) };
        assert_eq!(broke_off(&tokens[..2]).first_difference(&expected), None);
        assert_eq!(broke_off(&tokens[1..]).first_difference(&expected), Some(0));
    }
}
