//! A client of one node's API: streamed chat completions, and the listings of nodes and models.
//!
//! Invariant: prompts and the API key go to the given node only, never through a proxy or a redirect.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};
use std::{fmt, io};

use anyhow::Context;
use coel_api::service::{RouteUsage, api_url};
use coel_cloud::http::RefusedCertificate;
use reqwest::{Method, RequestBuilder, Response, StatusCode, Url};
use serde_json::Value;
use tokio::time::timeout;

use super::progress::{Delay, ProgressLine};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest gap between chunks before a node counts as lost. A healthy node sends a chunk at least every 5 s. The
/// timeout is needed because a machine that loses power does not close its connections.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(20);
pub(super) const LISTING_TIMEOUT: Duration = Duration::from_secs(2);

/// A node's API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// Display name.
    pub name: String,
    /// The base URL, without `/v1`.
    pub url: String,
}

impl Node {
    /// The node on this machine, from the `api` URL in its status.
    pub fn local(name: String, api: &str) -> Self {
        let url = local_address(api).map_or_else(|| api.to_owned(), |address| api_url(address, false));
        Self { name, url }
    }

    /// An entry of `/v1/coel/nodes`. It is asked in plain HTTP over loopback, and otherwise only in HTTPS.
    fn listed(entry: &Value) -> Option<Self> {
        let (address, is_https) = split_api_url(entry["api"].as_str()?)?;
        let crosses_network = !address.ip().is_loopback();
        let url = (is_https || !crosses_network).then(|| api_url(address, crosses_network))?;
        Some(Self { name: format!("node {}", entry["name"].as_str()?), url })
    }

    /// Parses a base URL, with or without `/v1`.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        let is_base = |url: &Url| {
            let has_suffix = url.query().is_some() || url.fragment().is_some();
            let has_credentials = !url.username().is_empty() || url.password().is_some();
            ["http", "https"].contains(&url.scheme()) && !has_suffix && !has_credentials
        };
        let url = Url::parse(text).ok().filter(is_base).context("expected a URL such as http://10.0.0.2:4680")?;
        let url = url.as_str().trim_end_matches('/').trim_end_matches("/v1");
        Ok(Self { name: url.to_owned(), url: url.to_owned() })
    }
}

/// The address in the URL of an API, and whether it serves HTTPS.
fn split_api_url(url: &str) -> Option<(SocketAddr, bool)> {
    let (scheme, address) = url.split_once("://").filter(|(scheme, _)| ["http", "https"].contains(scheme))?;
    Some((address.parse().ok()?, scheme == "https"))
}

/// The address at which the node on this machine serves plain HTTP, which it does even if its `api` URL has `https`.
/// Windows cannot connect to an unspecified address.
pub(in crate::cli) fn local_address(api: &str) -> Option<SocketAddr> {
    let (listens, _) = split_api_url(api)?;
    Some(match listens {
        _ if !listens.ip().is_unspecified() => listens,
        SocketAddr::V4(_) => (Ipv4Addr::LOCALHOST, listens.port()).into(),
        SocketAddr::V6(_) => (Ipv6Addr::LOCALHOST, listens.port()).into(),
    })
}

/// How a reply ended.
#[derive(Debug, Default)]
pub struct Finished {
    /// Whether it reached a token limit.
    pub was_cut_off: bool,
    pub route: Option<RouteUsage>,
    /// The number of the prompt's images that the model did not get.
    pub omitted_images: usize,
    /// `None` if the reply broke off before its usage record.
    pub speed: Option<Speed>,
}

impl Finished {
    /// Fails if the reply was cut off before the `max_tokens` of its request.
    pub fn within(self, max_tokens: Option<u64>) -> Result<Self, ReplyError> {
        let is_short_of = |limit| self.speed.as_ref().is_some_and(|speed| speed.reply_tokens < limit);
        if self.was_cut_off && max_tokens.is_none_or(is_short_of) { Err(ReplyError::CutOff) } else { Ok(self) }
    }
}

/// The token counts of a reply, and its times as this client saw them.
#[derive(Debug, Default, PartialEq)]
pub struct Speed {
    prompt_tokens: u64,
    cached_tokens: u64,
    reply_tokens: u64,
    /// From the request to the first token. It includes any wait for the model.
    first_token: Duration,
    /// From the first token to the last.
    decode: Duration,
}

impl Speed {
    fn of(usage: &Value) -> Option<Self> {
        Some(Self {
            prompt_tokens: usage["prompt_tokens"].as_u64()?,
            cached_tokens: usage["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap_or(0),
            reply_tokens: usage["completion_tokens"].as_u64()?,
            ..Self::default()
        })
    }
}

impl fmt::Display for Speed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { prompt_tokens, cached_tokens, reply_tokens, first_token, decode } = self;
        let first_s = first_token.as_secs_f64();
        writeln!(
            f,
            "prompt    {prompt_tokens} tokens, {cached_tokens} of them cached; first token after {first_s:.2} s"
        )?;
        write!(f, "reply     {reply_tokens} token(s)")?;
        // The first token comes from the prefill.
        if *reply_tokens > 1 && !decode.is_zero() {
            write!(f, ", {:.1} tokens/s", (reply_tokens - 1) as f64 / decode.as_secs_f64())?;
        }
        Ok(())
    }
}

/// A model's entry in `/v1/models`.
pub struct ListedModel(Value);

impl ListedModel {
    /// The context length, once the node knows it.
    pub fn context_tokens(&self) -> Option<u64> {
        self.0["max_model_len"].as_u64()
    }

    pub fn has(&self, capability: &str) -> bool {
        self.0["coel"]["capabilities"].as_array().is_some_and(|all| all.iter().any(|one| one == capability))
    }

    /// Refuses an embedding model or a reranker.
    pub fn check_chats(&self, name: &str) -> Result<(), ReplyError> {
        let kinds =
            [("embedding", "an embedding model (for /v1/embeddings)"), ("rerank", "a reranker (for /v1/rerank)")];
        let Some((_, kind)) = kinds.into_iter().find(|(capability, _)| self.has(capability)) else { return Ok(()) };
        Err(ReplyError::Refused(format!("'{name}' does not support chat, because it is {kind}: use a language model")))
    }
}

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
    #[error("the reply was cut off by a full context or KV cache, or by the model's own token limit")]
    CutOff,
    /// The node cannot serve the request now, but a retry may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// The node returned another error.
    #[error("{0}")]
    Refused(String),
    #[error("lost the connection to the node ({0}); is it still running?")]
    Connection(String),
    #[error("refused the node: {0}")]
    Certificate(RefusedCertificate),
    #[error("{0}")]
    Input(io::Error),
    #[error("cannot write to stdout: {0}")]
    Output(io::Error),
    #[error("interrupted")]
    Interrupted,
}

pub struct ChatApi {
    client: reqwest::Client,
    api_key: Option<String>,
}

/// A streamed reply whose headers have arrived.
pub struct ReplyStream {
    response: Response,
    silence_max: Duration,
    sent_at: Instant,
}

impl ChatApi {
    pub fn new(api_key: Option<String>) -> reqwest::Result<Self> {
        let client = reqwest::Client::builder()
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            // Do not pool connections: the node closes idle ones sooner than users send their next message.
            .pool_max_idle_per_host(0);
        // A node's certificate often comes from a private authority, which only the system's store has.
        let client = match coel_cloud::http::tls() {
            Ok(tls) => client.tls_backend_preconfigured(tls),
            Err(_) => client,
        };
        Ok(Self { client: client.build()?, api_key })
    }

    fn request(&self, method: Method, node: &Node, path: &str) -> RequestBuilder {
        let request = self.client.request(method, format!("{}{path}", node.url));
        match &self.api_key {
            Some(key) => request.bearer_auth(key.trim()),
            None => request,
        }
    }

    /// Whether `node` accepts this client's key, or its lack of one. `None` if the node does not say.
    pub async fn is_accepted_by(&self, node: &Node) -> Option<bool> {
        let response = self.request(Method::GET, node, "/v1/models").timeout(LISTING_TIMEOUT).send().await.ok()?;
        match response.status() {
            StatusCode::UNAUTHORIZED => Some(false),
            // A node with too many connections refuses before it checks the key.
            status => status.is_success().then_some(true),
        }
    }

    /// The other nodes of `node`'s mesh, if it lists them.
    pub async fn other_nodes(&self, node: &Node) -> Option<Vec<Node>> {
        let response = self.request(Method::GET, node, "/v1/coel/nodes").timeout(LISTING_TIMEOUT).send().await.ok()?;
        let listing: Value = response.json().await.ok()?;
        Some(listing["nodes"].as_array()?.iter().filter_map(Node::listed).collect())
    }

    /// Starts a streamed reply. [`SILENCE_TIMEOUT`] applies only if there is another node to try (`has_alternative`).
    pub async fn send(&self, node: &Node, body: &Value, has_alternative: bool) -> Result<ReplyStream, ReplyError> {
        let silence_max = if has_alternative { SILENCE_TIMEOUT } else { Duration::MAX };
        let sent_at = Instant::now();
        let response =
            unless_silent(silence_max, self.request(Method::POST, node, "/v1/chat/completions").json(body).send())
                .await?;
        Ok(ReplyStream { response: accepted(response, silence_max).await?, silence_max, sent_at })
    }

    /// The model with this id.
    pub async fn model(&self, node: &Node, id: &str) -> Result<ListedModel, ReplyError> {
        let request = self.request(Method::GET, node, &format!("/v1/models/{id}"));
        let response = accepted(unless_silent(SILENCE_TIMEOUT, request.send()).await?, SILENCE_TIMEOUT).await?;
        unless_silent(SILENCE_TIMEOUT, response.json()).await.map(ListedModel)
    }
}

/// Returns the response if its status is a success, and otherwise the error that the node sent.
async fn accepted(response: Response, silence_max: Duration) -> Result<Response, ReplyError> {
    if response.status() == StatusCode::UNAUTHORIZED {
        return Err(ReplyError::Refused("the API key is missing or wrong; pass --api-key or set COEL_API_KEY".into()));
    }
    if !response.status().is_success() {
        return Err(refusal(&unless_silent(silence_max, response.json()).await?));
    }
    Ok(response)
}

impl ReplyStream {
    /// Reads the reply to its end. Dropping the future cancels the reply.
    pub async fn read(mut self, mut on_delta: impl FnMut(Delta<'_>) -> io::Result<()>) -> Result<Finished, ReplyError> {
        let mut events = EventReader::default();
        let mut progress = ProgressLine::default();
        let mut first_token_at = None;
        loop {
            if let Some(delay) = events.delay.take() {
                progress.show(delay);
            }
            let chunk = unless_silent(self.silence_max, self.response.chunk()).await;
            let mut on_delta = |delta: Delta<'_>| {
                progress.give_way();
                first_token_at.get_or_insert_with(Instant::now);
                on_delta(delta)
            };
            match chunk.and_then(|chunk| chunk.ok_or_else(|| lost("the reply ended early"))) {
                Ok(chunk) => {
                    let is_complete = events.read(&chunk, &mut on_delta)?;
                    if is_complete {
                        if let Some(speed) = &mut events.finished.speed {
                            let first_token_at = first_token_at.unwrap_or_else(Instant::now);
                            speed.first_token = first_token_at - self.sent_at;
                            speed.decode = first_token_at.elapsed();
                        }
                        return Ok(events.finished);
                    }
                }
                // Errors count only before the finish reason. After it, only the usage statistics can be lost.
                Err(error) if !events.has_finish_reason => return Err(error),
                Err(_) => return Ok(events.finished),
            }
        }
    }
}

async fn unless_silent<T>(limit: Duration, read: impl Future<Output = reqwest::Result<T>>) -> Result<T, ReplyError> {
    let result = timeout(limit, read).await.map_err(|_| lost(format!("silent for {} s", limit.as_secs())))?;
    result.map_err(|error| match RefusedCertificate::behind(&error) {
        Some(refused) => ReplyError::Certificate(refused),
        // The error itself names only the step that failed.
        None => lost(anyhow::Error::from(error).root_cause()),
    })
}

fn lost(why: impl ToString) -> ReplyError {
    ReplyError::Connection(why.to_string())
}

fn refusal(body: &Value) -> ReplyError {
    let message =
        body["error"]["message"].as_str().unwrap_or("the node returned an error without a message").to_owned();
    match body["error"]["code"].as_str() {
        Some("context_length_exceeded") => ReplyError::ContextFull(message),
        Some("not_ready" | "rate_limit_exceeded") => ReplyError::Unavailable(message),
        _ => ReplyError::Refused(message),
    }
}

/// Parses server-sent events from chunks that may end anywhere.
#[derive(Default)]
struct EventReader {
    pending: Vec<u8>,
    has_finish_reason: bool,
    /// The latest event's report.
    delay: Option<Delay>,
    finished: Finished,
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
            self.delay = Delay::of(&event["coel"]);
            let ignored = event["coel"]["ignored"].as_array().into_iter().flatten().filter_map(Value::as_str);
            self.finished.omitted_images +=
                ignored.filter(|entry| coel_api::http::ignored::reports_omitted_image(entry)).count();
            let choice = &event["choices"][0];
            self.has_finish_reason |= choice["finish_reason"].is_string();
            self.finished.was_cut_off |= choice["finish_reason"] == "length";
            if let Some(speed) = Speed::of(&event["usage"]) {
                self.finished.speed = Some(speed);
            }
            if let Some(usage) = event["usage"].get("coel") {
                self.finished.route = serde_json::from_value(usage.clone()).ok();
            }
            let text = |field: &str| choice["delta"][field].as_str().filter(|text| !text.is_empty());
            let deltas = [text("reasoning_content").map(Delta::Reasoning), text("content").map(Delta::Content)];
            deltas.into_iter().flatten().try_for_each(&mut *on_delta).map_err(ReplyError::Output)?;
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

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
        assert_eq!((end, reader.finished.was_cut_off), (Some(stream.len() - 1), true));
        assert_eq!(seen, ["Reasoning(\"Hm\")", "Content(\"Köln\")"]);
    }

    #[test]
    fn a_reply_may_be_cut_off_only_by_the_requested_limit() {
        let is_accepted = |was_cut_off, max_tokens| {
            let speed = Some(Speed { reply_tokens: 8, ..Speed::default() });
            Finished { was_cut_off, speed, ..Finished::default() }.within(max_tokens).is_ok()
        };
        assert!(is_accepted(false, None) && is_accepted(false, Some(9)) && is_accepted(true, Some(8)));
        assert!(!is_accepted(true, None) && !is_accepted(true, Some(9)));
    }

    #[test]
    fn the_decode_rate_leaves_out_the_first_token() {
        let usage = serde_json::json!({
            "prompt_tokens": 30, "completion_tokens": 21, "prompt_tokens_details": { "cached_tokens": 16 },
        });
        let counts = Speed::of(&usage).unwrap();
        let speed = Speed { first_token: Duration::from_millis(250), decode: Duration::from_secs(2), ..counts };
        let expected =
            "prompt    30 tokens, 16 of them cached; first token after 0.25 s\nreply     21 token(s), 10.0 tokens/s";
        assert_eq!(speed.to_string(), expected);
        assert!(Speed { reply_tokens: 1, ..speed }.to_string().ends_with("1 token(s)"));
    }

    #[test]
    fn a_fallback_is_a_base_url() {
        for text in ["http://tower:4680", "http://tower:4680/", "http://tower:4680/v1/"] {
            assert_eq!(Node::parse(text).unwrap().url, "http://tower:4680");
        }
        for text in ["tower:4680", "ftp://tower", "http://tower/?a", "http://me:secret@tower", ""] {
            assert!(Node::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn an_error_event_ends_the_reply() {
        let read = EventReader::default().read(b"data: {\"error\":{\"message\":\"no replica\"}}\n", &mut |_| Ok(()));
        assert_matches!(read, Err(ReplyError::Refused(why)) if why == "no replica");
    }

    #[test]
    fn an_exposed_local_node_is_reached_on_loopback() {
        for (api, expected) in [
            ("http://0.0.0.0:4680", "http://127.0.0.1:4680"),
            ("http://[::]:4680", "http://[::1]:4680"),
            ("http://10.0.0.2:4680", "http://10.0.0.2:4680"),
            ("https://0.0.0.0:4680", "http://127.0.0.1:4680"),
        ] {
            assert_eq!(Node::local("desk".into(), api).url, expected);
        }
    }

    #[test]
    fn a_listed_node_needs_https_unless_it_is_on_loopback() {
        let url = |api: &str| Node::listed(&serde_json::json!({ "name": "desk", "api": api })).map(|node| node.url);
        assert_eq!(url("https://10.0.0.2:4680").as_deref(), Some("https://10.0.0.2:4680"));
        assert_eq!(url("https://127.0.0.1:4680").as_deref(), Some("http://127.0.0.1:4680"));
        assert_eq!(url("http://[::1]:4680").as_deref(), Some("http://[::1]:4680"));
        assert_eq!(url("http://10.0.0.2:4680"), None);
        assert_eq!([url("ftp://10.0.0.2:4680"), url("https://example.org:4680")], [None, None]);
    }
}
