//! A streaming client for a node's OpenAI endpoint.
//!
//! A reply is returned only if its server-sent events end with `[DONE]`, so a dropped connection is always an error.
//! The client needs only a URL.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

pub use self::transcript::Transcript;

pub(crate) mod scored;
mod transcript;

/// Timeout for a whole reply, as a guard against hangs. A request whose node is killed must end much sooner.
const REPLY_TIMEOUT: Duration = Duration::from_secs(180);

/// A complete reply.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Answer {
    pub text: String,
    /// OpenAI's `finish_reason`.
    pub finish_reason: Option<String>,
    /// The text of each token. Empty unless the request asked for `logprobs`.
    pub tokens: Vec<String>,
    /// The last `usage` of the stream.
    pub usage: Value,
    /// Decode speed, excluding the first token. 0 for a reply of one token.
    pub tokens_per_s: f64,
}

/// A failed request.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
    /// The node refused the request.
    #[error("HTTP {status}: {message}")]
    Refused { status: u16, code: Option<String>, message: String },
    /// The node reported an error in the middle of the stream.
    #[error("the reply ended with an error: {message}")]
    Failed { code: Option<String>, message: String, so_far: String },
    /// The connection failed or timed out.
    #[error("the connection to {url} failed: {reason}")]
    Broken { url: String, reason: String },
}

/// Sends a single-turn chat request at temperature 0, and passes each text chunk to `on_text`.
///
/// # Errors
/// [`AskError`].
pub async fn chat(api: &str, model: &str, question: &str, on_text: impl FnMut(&str)) -> Result<Answer, AskError> {
    let (url, body) = chat_request(api, model, question);
    stream(&url, body, on_text).await
}

/// The URL and the body of a single-turn chat at temperature 0.
fn chat_request(api: &str, model: &str, question: &str) -> (String, Value) {
    let body = json!({"model": model, "temperature": 0, "messages": [{"role": "user", "content": question}]});
    (format!("{api}/v1/chat/completions"), body)
}

/// Sends `body` to a completions endpoint, with streaming enabled.
///
/// # Errors
/// [`AskError`].
pub async fn stream(url: &str, body: Value, on_text: impl FnMut(&str)) -> Result<Answer, AskError> {
    stream_events(url, body, on_text, |_| ()).await
}

async fn stream_events(
    url: &str,
    body: Value,
    on_text: impl FnMut(&str),
    on_event: impl FnMut(&Value),
) -> Result<Answer, AskError> {
    let limit = tokio::time::timeout(REPLY_TIMEOUT, stream_unguarded(url, body, on_text, on_event));
    let overdue = || broken(url, &format!("the reply did not finish within {} s", REPLY_TIMEOUT.as_secs()));
    limit.await.unwrap_or_else(|_| Err(overdue()))
}

/// A client for the testnet's nodes, which are local and serve plain HTTP. It ignores proxy variables, and does not
/// load the system's certificates, which a machine may lack.
pub fn local_client() -> reqwest::ClientBuilder {
    reqwest::Client::builder().no_proxy().tls_certs_only([])
}

fn broken(url: &str, reason: &dyn std::fmt::Display) -> AskError {
    AskError::Broken { url: url.to_owned(), reason: reason.to_string() }
}

/// Streams a reply without a timeout, which the caller must add.
async fn stream_unguarded(
    url: &str,
    mut body: Value,
    mut on_text: impl FnMut(&str),
    mut on_event: impl FnMut(&Value),
) -> Result<Answer, AskError> {
    body["stream"] = true.into();
    body["stream_options"] = json!({"include_usage": true});
    let client = if url.starts_with("https:") { reqwest::Client::builder().no_proxy() } else { local_client() };
    let client = client.build().map_err(|error| broken(url, &describe(&error)))?;
    let request = client.post(url).json(&body).send();
    let mut response = request.await.map_err(|error| broken(url, &describe(&error)))?;
    if !response.status().is_success() {
        let status = response.status().as_u16();
        let text = response.text().await.map_err(|error| broken(url, &describe(&error)))?;
        let (code, message) = fault(&serde_json::from_str(&text).unwrap_or_default());
        return Err(AskError::Refused { status, code, message: message.unwrap_or(text) });
    }
    let mut reading = EventParser::default();
    while let Some(bytes) = response.chunk().await.map_err(|error| broken(url, &describe(&error)))? {
        reading.push(&bytes, &mut on_text, &mut on_event)?;
    }
    if reading.done { Ok(reading.end()) } else { Err(broken(url, &"the stream ended before [DONE]")) }
}

/// The root cause. reqwest's own message only names the request.
fn describe(error: &reqwest::Error) -> String {
    let mut cause: &dyn std::error::Error = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    cause.to_string()
}

/// `(code, message)` of an error in OpenAI's format.
fn fault(body: &Value) -> (Option<String>, Option<String>) {
    let text = |name: &str| body["error"][name].as_str().map(str::to_owned);
    (text("code"), text("message"))
}

/// Incremental parser of server-sent events.
#[derive(Debug, Default)]
struct EventParser {
    /// The bytes of a line that has not ended yet.
    partial: Vec<u8>,
    answer: Answer,
    /// The arrival of the first event with text or a finish reason.
    first: Option<Instant>,
    /// The arrival of the latest such event.
    last: Option<Instant>,
    /// Whether `[DONE]` has arrived.
    done: bool,
}

impl EventParser {
    fn push(
        &mut self,
        bytes: &[u8],
        on_text: &mut impl FnMut(&str),
        on_event: &mut impl FnMut(&Value),
    ) -> Result<(), AskError> {
        self.partial.extend_from_slice(bytes);
        while let Some(end) = self.partial.iter().position(|&byte| byte == b'\n') {
            let line: Vec<u8> = self.partial.drain(..=end).collect();
            let line = String::from_utf8_lossy(&line);
            match line.trim_end().strip_prefix("data:").map(str::trim) {
                None => {}
                Some("[DONE]") => self.done = true,
                Some(data) => {
                    let event = serde_json::from_str(data).unwrap_or_default();
                    self.event(&event, on_text)?;
                    on_event(&event);
                }
            }
        }
        Ok(())
    }

    fn event(&mut self, event: &Value, on_text: &mut impl FnMut(&str)) -> Result<(), AskError> {
        if let (code, Some(message)) = fault(event) {
            return Err(AskError::Failed { code, message, so_far: self.answer.text.clone() });
        }
        if event["usage"].is_object() {
            self.answer.usage = event["usage"].clone();
        }
        let choice = &event["choices"][0];
        let text = choice["delta"]["content"].as_str().or(choice["text"].as_str()).unwrap_or_default();
        if let Some(reason) = choice["finish_reason"].as_str() {
            self.answer.finish_reason = Some(reason.to_owned());
        }
        // Chat completions list their tokens in `content`, and text completions in `tokens`.
        let logged = choice["logprobs"]["content"].as_array().into_iter().flatten();
        self.answer.tokens.extend(logged.filter_map(|token| token["token"].as_str().map(str::to_owned)));
        let logged = choice["logprobs"]["tokens"].as_array().into_iter().flatten();
        self.answer.tokens.extend(logged.filter_map(|token| token.as_str().map(str::to_owned)));
        if !text.is_empty() || choice["finish_reason"].is_string() {
            let now = Instant::now();
            self.first.get_or_insert(now);
            self.last = Some(now);
        }
        if !text.is_empty() {
            self.answer.text.push_str(text);
            on_text(text);
        }
        Ok(())
    }

    fn end(mut self) -> Answer {
        let tokens = self.answer.usage["completion_tokens"].as_u64().unwrap_or(0);
        if let (Some(first), Some(last)) = (self.first, self.last)
            && tokens > 1
            && last > first
        {
            self.answer.tokens_per_s = (tokens - 1) as f64 / (last - first).as_secs_f64();
        }
        self.answer
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(pieces: &[&str]) -> Result<(Answer, bool), AskError> {
        let mut reading = EventParser::default();
        for piece in pieces {
            reading.push(piece.as_bytes(), &mut |_| (), &mut |_| ())?;
        }
        let done = reading.done;
        Ok((reading.end(), done))
    }

    #[test]
    fn events_parse_across_any_chunk_boundary() {
        let whole = concat!(
            "data: {\"choices\": [{\"delta\": {\"role\": \"assistant\", \"content\": \"\"}, \"finish_reason\": null}]}\n\n",
            ": a comment\n\n",
            "data: {\"choices\": [{\"delta\": {\"content\": \"Par\"}}]}\n\n",
            "data: {\"choices\": [{\"delta\": {\"content\": \"is\"}}]}\n\n",
            "data: {\"choices\": [{\"delta\": {}, \"finish_reason\": \"stop\"}]}\n\n",
            "data: {\"choices\": [], \"usage\": {\"completion_tokens\": 3}}\n\n",
            "data: [DONE]\n\n",
        );
        for cut in (0..=whole.len()).filter(|&cut| whole.is_char_boundary(cut)) {
            let (answer, done) = read(&[&whole[..cut], &whole[cut..]]).unwrap();
            assert_eq!((answer.text.as_str(), answer.finish_reason.as_deref(), done), ("Paris", Some("stop"), true));
            assert_eq!(answer.usage["completion_tokens"], 3);
        }
    }

    #[test]
    fn stream_error_keeps_the_partial_text() {
        let error = read(&[
            "data: {\"choices\": [{\"text\": \"Par\"}]}\n\n",
            "data: {\"error\": {\"message\": \"no replica\", \"code\": \"missing_experts\"}}\n\n",
        ]);
        match error.unwrap_err() {
            AskError::Failed { code, message, so_far } => {
                assert_eq!(
                    (code.as_deref(), message.as_str(), so_far.as_str()),
                    (Some("missing_experts"), "no replica", "Par")
                );
            }
            other => panic!("{other}"),
        }
    }

    #[test]
    fn stream_without_done_marker_is_incomplete() {
        assert!(!read(&["data: {\"choices\": [{\"text\": \"Par\"}]}\n\n"]).unwrap().1);
    }
}
