//! A streaming client of the node's own chat completions endpoint.
//!
//! Invariant: prompts and the API key go to the node only, never through a proxy.

use std::io;

use futures::StreamExt;
use serde_json::Value;

/// A piece of a reply.
#[derive(Debug, PartialEq)]
pub enum Delta<'a> {
    Content(&'a str),
    Reasoning(&'a str),
}

/// Why a reply is missing or incomplete.
#[derive(Debug, thiserror::Error)]
pub enum ReplyError {
    /// The conversation does not fit the context.
    #[error("{0}")]
    ContextFull(String),
    /// The node returned another error.
    #[error("{0}")]
    Refused(String),
    #[error("lost the connection to the node ({0}); is it still running?")]
    Connection(String),
    #[error("cannot read stdin: {0}")]
    Input(io::Error),
    #[error("cannot write to stdout: {0}")]
    Output(io::Error),
    #[error("interrupted")]
    Interrupted,
}

pub struct ChatApi {
    client: reqwest::Client,
    url: String,
    api_key: Option<String>,
    /// The request body, without its messages.
    request: Value,
}

impl ChatApi {
    pub fn new(api: &str, api_key: Option<String>, request: Value) -> reqwest::Result<Self> {
        // The node closes idle connections, and users pause for longer than that.
        let client = reqwest::Client::builder().no_proxy().pool_max_idle_per_host(0).build()?;
        Ok(Self { client, url: format!("{api}/v1/chat/completions"), api_key, request })
    }

    /// Streams the reply to `messages`. Returns whether it was cut off at a token limit. Dropping the future cancels the reply.
    pub async fn stream(
        &self,
        messages: &[Value],
        mut on_delta: impl FnMut(Delta<'_>) -> io::Result<()>,
    ) -> Result<bool, ReplyError> {
        let mut body = self.request.clone();
        body["messages"] = messages.into();
        let mut request = self.client.post(&self.url).json(&body);
        if let Some(key) = &self.api_key {
            request = request.bearer_auth(key.trim());
        }
        let response = request.send().await.map_err(lost)?;
        if response.status() == reqwest::StatusCode::UNAUTHORIZED {
            return Err(ReplyError::Refused(
                "the API key is missing or wrong; pass --api-key or set COEL_API_KEY".into(),
            ));
        }
        if !response.status().is_success() {
            return Err(refusal(&response.json().await.map_err(lost)?));
        }
        let (mut events, mut chunks) = (EventReader::default(), response.bytes_stream());
        while let Some(chunk) = chunks.next().await {
            if events.read(&chunk.map_err(lost)?, &mut on_delta)? {
                return Ok(events.was_cut_off);
            }
        }
        Err(lost("the reply ended early"))
    }
}

fn lost(why: impl ToString) -> ReplyError {
    ReplyError::Connection(why.to_string())
}

fn refusal(body: &Value) -> ReplyError {
    let message =
        body["error"]["message"].as_str().unwrap_or("the node returned an error without a message").to_owned();
    match body["error"]["code"] == "context_length_exceeded" {
        true => ReplyError::ContextFull(message),
        false => ReplyError::Refused(message),
    }
}

/// Parses server-sent events from chunks that may end anywhere.
#[derive(Default)]
struct EventReader {
    pending: Vec<u8>,
    was_cut_off: bool,
}

impl EventReader {
    /// Returns whether the stream is complete.
    fn read(
        &mut self,
        chunk: &[u8],
        on_delta: &mut impl FnMut(Delta<'_>) -> io::Result<()>,
    ) -> Result<bool, ReplyError> {
        self.pending.extend_from_slice(chunk);
        while let Some(end) = self.pending.iter().position(|&byte| byte == b'\n') {
            let line: Vec<u8> = self.pending.drain(..=end).collect();
            let event: Value = match line.trim_ascii().strip_prefix(b"data: ") {
                None => continue,
                Some(b"[DONE]") => return Ok(true),
                Some(data) => serde_json::from_slice(data).map_err(lost)?,
            };
            if event.get("error").is_some() {
                return Err(refusal(&event));
            }
            let choice = &event["choices"][0];
            self.was_cut_off |= choice["finish_reason"] == "length";
            let text = |field: &str| choice["delta"][field].as_str().filter(|text| !text.is_empty());
            let deltas = [text("reasoning_content").map(Delta::Reasoning), text("content").map(Delta::Content)];
            deltas.into_iter().flatten().try_for_each(&mut *on_delta).map_err(ReplyError::Output)?;
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_read_across_chunk_boundaries() {
        let stream = ": keepalive\n\n\
                      data: {\"choices\":[{\"delta\":{\"content\":\"\",\"reasoning_content\":\"Hm\"}}]}\n\n\
                      data: {\"choices\":[{\"delta\":{\"content\":\"Köln\"},\"finish_reason\":\"length\"}]}\n\n\
                      data: [DONE]\n";
        let (mut reader, mut seen) = (EventReader::default(), Vec::new());
        let mut on_delta = |delta: Delta<'_>| {
            seen.push(format!("{delta:?}"));
            Ok(())
        };
        let end = stream.bytes().position(|byte| reader.read(&[byte], &mut on_delta).unwrap());
        assert_eq!((end, reader.was_cut_off), (Some(stream.len() - 1), true));
        assert_eq!(seen, ["Reasoning(\"Hm\")", "Content(\"Köln\")"]);
    }

    #[test]
    fn an_error_event_ends_the_reply() {
        let read = EventReader::default().read(b"data: {\"error\":{\"message\":\"no replica\"}}\n", &mut |_| Ok(()));
        assert!(matches!(read, Err(ReplyError::Refused(why)) if why == "no replica"));
    }
}
