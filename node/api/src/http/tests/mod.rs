//! The API over real sockets, in front of a scripted service: requests reach the service, and replies have OpenAI's
//! shape.
//!
//! [`Script`] is a mock service without a model: it plays a fixed list of events and records the requests. No test
//! asserts on timing: every wait ends with an event, and [`HANG`] only turns a hang into a failure.

mod agents;
mod answers;
mod client_fields;
mod conventions;
mod dialects;
mod embeddings;
mod faults;
mod guards;
mod history;
mod images;
mod keys;
mod lifetime;
mod limits;
mod messages;
mod models;
mod ollama;
mod other_servers;
mod page;
mod prefixes;
mod pull;
mod records;
mod requests;
mod responses;
mod routes;
mod schemas;
mod stored;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::Request;
use coel_base::memory::MemoryLedger;
use coel_base::requests::{Journal, Record};
use coel_common::rounding::{WireMode, WirePrecision};
use coel_model::text::chat::{ChatTemplate, Conversation};
use coel_model::text::grammar::Form;
use coel_model::text::images::ChatImages;
use coel_model::text::sampling::Logprobs;
use coel_model::text::sequence::{Emitted, FinishReason};
use coel_store::Precision;
use futures::FutureExt;
use futures::future::BoxFuture;
use reqwest::{Method, RequestBuilder, Response};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tower::ServiceExt;

use super::connections::Limits;
use super::ignored::texts;
use super::request::ParsedRequest;
use super::{Auth, Options, Protection, Timeouts, error::ApiError, serve_with};
use crate::service::{
    AdapterInfo, AnswerStream, EmbedInput, EmbedRequest, Embeddings, Event, GenerateRequest, ModelDetails, ModelInfo,
    ModelKind, ModelState, NodeApi, Overview, Prompt, Pull, PullRefusal, Readiness, RequestError, Service,
    ServiceError, SubmitOptions, SubmittedRequest, ThinkingLevels, Tokenizing, Usage,
};

const HANG: Duration = Duration::from_secs(60);

/// Tokens of the scripted vocabulary: 2 and 3 are the halves of one character.
const VOCABULARY: [&[u8]; 6] = [b"Par", b"is", &[0xc3], &[0xa9], b"!", b"<end>"];
const END: u32 = 5;
/// The tokens of an image. A message has one.
const IMAGE_TOKENS: usize = 100;

/// A service that follows a script.
struct Script {
    models: Vec<ModelInfo>,
    readiness: Readiness,
    refusal: Option<ServiceError>,
    events: Vec<Event>,
    /// Whether the channel stays open after the last event, until the receiver is dropped.
    holds: bool,
    asked: Mutex<Vec<GenerateRequest>>,
    /// The options of the last request.
    options: Mutex<SubmitOptions>,
    /// The result of the next pull. Without one, pulls are disabled.
    pull: Mutex<Option<Result<Pull, PullRefusal>>>,
    /// Listed after `models`.
    pulled: Mutex<Vec<ModelInfo>>,
    /// Notified once the receiver of a held channel is dropped.
    cancelled: Arc<Notify>,
    overview: watch::Sender<Arc<Overview>>,
    source_type: Option<String>,
    rungs: BTreeMap<Precision, String>,
    nodes: Vec<NodeApi>,
    default: Option<String>,
    aliases: BTreeMap<String, String>,
    adapters: Vec<AdapterInfo>,
    /// By id, for models that do not just read text.
    kinds: BTreeMap<&'static str, ModelKind>,
    details: Option<ModelDetails>,
    max_model_len: Option<usize>,
    keeps_reasoning: bool,
    /// With a template, each byte of a chat's prompt counts as a token. Otherwise each message does.
    template: Option<ChatTemplate>,
    /// Counting a chat with more messages fails, as rendering it would.
    messages_max: usize,
    /// The number of messages in the longest chat that it was asked to count.
    counted_max: AtomicUsize,
    /// The memory for decoding an image.
    decode_bytes_max: u64,
    /// The ids of the models that are not loaded. Each request for one of them waits on a receiver of this channel.
    unloaded: watch::Sender<Vec<String>>,
    journal: Journal,
}

impl Default for Script {
    fn default() -> Self {
        Self {
            models: vec![model("5eed", "tiny"), model("0b0e", "owner/large")],
            readiness: Readiness {
                ready: true,
                waiting_for: None,
                problem: None,
                coverage: 1.0,
                bytes_assigned: 3 << 20,
                bytes_held: 3 << 20,
            },
            refusal: None,
            events: paris(None),
            holds: false,
            decode_bytes_max: u64::MAX,
            asked: Mutex::default(),
            options: Mutex::default(),
            pull: Mutex::default(),
            pulled: Mutex::default(),
            cancelled: Arc::default(),
            overview: watch::Sender::default(),
            source_type: None,
            rungs: BTreeMap::new(),
            nodes: Vec::new(),
            default: None,
            aliases: BTreeMap::new(),
            adapters: Vec::new(),
            kinds: BTreeMap::new(),
            details: None,
            max_model_len: None,
            keeps_reasoning: true,
            template: None,
            messages_max: usize::MAX,
            counted_max: AtomicUsize::new(0),
            unloaded: watch::Sender::default(),
            journal: Journal::default(),
        }
    }
}

impl Script {
    fn saying(events: Vec<Event>) -> Self {
        Self { events, ..Self::default() }
    }

    fn refusing(error: ServiceError) -> Self {
        Self { refusal: Some(error), ..Self::default() }
    }
}

impl Service for Script {
    fn refuses_image(&self, _: &str, decode_bytes: u64) -> BoxFuture<'_, bool> {
        std::future::ready(decode_bytes > self.decode_bytes_max).boxed()
    }

    fn models(&self) -> Vec<ModelInfo> {
        [self.models.clone(), self.pulled.lock().unwrap().clone()].concat()
    }

    fn default_model(&self) -> Option<String> {
        self.default.clone()
    }

    fn aliases(&self) -> BTreeMap<String, String> {
        self.aliases.clone()
    }

    fn adapters(&self) -> Vec<AdapterInfo> {
        self.adapters.clone()
    }

    fn model_state(&self, model: &str) -> ModelState {
        if self.unloaded.borrow().iter().any(|id| id == model) { ModelState::Unloaded } else { ModelState::Loaded }
    }

    fn model_details(&self, _model: &str) -> Option<ModelDetails> {
        self.details.clone()
    }

    fn thinking_levels(&self, _model: &str) -> Option<ThinkingLevels> {
        None
    }

    fn max_model_len(&self, model: &str) -> Option<usize> {
        // A node's KV cache grows when the model is loaded.
        self.max_model_len.map(|tokens| if self.model_state(model) == ModelState::Loaded { tokens } else { tokens / 2 })
    }

    fn load(&self, model: &str) -> BoxFuture<'_, Result<(), ServiceError>> {
        self.unloaded.send_modify(|unloaded| unloaded.retain(|id| id != model));
        async { self.refusal.clone().map_or(Ok(()), Err) }.boxed()
    }

    fn unload(&self, model: &str) -> BoxFuture<'_, Result<(), ServiceError>> {
        self.unloaded.send_modify(|unloaded| unloaded.push(model.into()));
        async { Ok(()) }.boxed()
    }

    fn rungs(&self, _model: &str) -> BTreeMap<Precision, String> {
        self.rungs.clone()
    }

    fn source_type(&self, _model: &str) -> Option<String> {
        self.source_type.clone()
    }

    fn readiness(&self) -> Readiness {
        self.readiness.clone()
    }

    fn wait_reason(&self, _model: &str) -> Option<String> {
        self.readiness.reason()
    }

    fn generate(&self, submitted: SubmittedRequest) -> BoxFuture<'_, Result<Vec<AnswerStream>, RequestError>> {
        let SubmittedRequest { request, options, images } = submitted;
        let request = GenerateRequest { prompt: with_widths(request.prompt, &images).0, ..request };
        *self.options.lock().unwrap() = options;
        let known = self.models.iter().any(|model| model.id == request.model || model.name == request.model);
        let (asked, answers) = (request.model.clone(), request.answers);
        self.asked.lock().unwrap().push(request);
        let mut unloaded = self.unloaded.subscribe();
        async move {
            unloaded.wait_for(|unloaded| !unloaded.contains(&asked)).await.map(drop).unwrap();
            if let Some(error) = &self.refusal {
                return Err(error.clone().into());
            }
            if !known {
                let known = self.models.iter().map(|model| model.name.clone()).collect();
                return Err(ServiceError::UnknownModel { asked, known }.into());
            }
            let answer = |_| {
                let (sender, receiver) = mpsc::channel(1);
                let (events, holds, cancelled) = (self.events.clone(), self.holds, self.cancelled.clone());
                tokio::spawn(async move {
                    for event in events {
                        if sender.send(event).await.is_err() {
                            break;
                        }
                    }
                    if holds {
                        sender.closed().await;
                        cancelled.notify_one();
                    }
                });
                AnswerStream { events: receiver, prompt: Arc::default() }
            };
            Ok((0..answers).map(answer).collect())
        }
        .boxed()
    }

    fn model_kind(&self, model: &str) -> ModelKind {
        self.kinds.get(model).copied().unwrap_or_default()
    }

    fn embed(&self, request: EmbedRequest) -> BoxFuture<'_, Result<Embeddings, ServiceError>> {
        async move { embeddings::mock(request) }.boxed()
    }

    fn pull(&self, _name: &str) -> Result<Pull, PullRefusal> {
        self.pull.lock().unwrap().take().unwrap_or(Err(PullRefusal::Disabled))
    }

    fn other_nodes(&self) -> Vec<NodeApi> {
        self.nodes.clone()
    }

    fn count(&self, _: &str, prompt: Prompt, images: ChatImages) -> BoxFuture<'_, Result<usize, ServiceError>> {
        let (prompt, shown) = with_widths(prompt, &images);
        let image_tokens = shown * IMAGE_TOKENS;
        let Prompt::Chat(chat) = prompt else { panic!("{prompt:?}") };
        if let Some(template) = &self.template {
            return std::future::ready(Ok(template.render(&chat, true).unwrap().len() + image_tokens)).boxed();
        }
        let messages = chat.messages.len();
        self.counted_max.fetch_max(messages, Ordering::Relaxed);
        let failure = ServiceError::Invalid { param: Some("messages"), message: "the template ran out of fuel".into() };
        std::future::ready(if messages > self.messages_max { Err(failure) } else { Ok(messages + image_tokens) })
            .boxed()
    }

    fn keeps_reasoning(&self) -> bool {
        self.keeps_reasoning
    }

    fn tokenize(&self, _: &str, asked: Tokenizing) -> BoxFuture<'_, Result<Vec<u32>, ServiceError>> {
        let mut rest = asked.text.as_bytes();
        let mut tokens = Vec::new();
        while let Some(token) = VOCABULARY.iter().position(|bytes| rest.starts_with(bytes)) {
            rest = &rest[VOCABULARY[token].len()..];
            tokens.push(token as u32);
        }
        tokens.extend(asked.adds_special.then_some(END));
        std::future::ready(Ok(tokens)).boxed()
    }

    fn token_bytes(&self, model: &str, token: u32) -> Vec<u8> {
        assert_eq!(model, "5eed");
        VOCABULARY.get(token as usize).copied().unwrap_or_default().to_vec()
    }

    fn journal(&self) -> &Journal {
        &self.journal
    }

    fn records(&self, id: Option<String>) -> BoxFuture<'_, Vec<Record>> {
        std::future::ready(id.map_or_else(|| self.journal.list(), |id| self.journal.find(&id))).boxed()
    }

    fn metrics(&self) -> String {
        "# TYPE coel_requests counter\ncoel_requests_total 7\n# EOF\n".into()
    }

    fn overview(&self) -> watch::Receiver<Arc<Overview>> {
        self.overview.subscribe()
    }

    fn overview_of(&self, _: &str) -> watch::Receiver<Arc<Overview>> {
        self.overview()
    }

    fn detokenize(&self, model: &str, tokens: Vec<u32>) -> BoxFuture<'_, Result<String, ServiceError>> {
        let bytes: Vec<u8> = tokens.into_iter().flat_map(|token| self.token_bytes(model, token)).collect();
        std::future::ready(Ok(String::from_utf8_lossy(&bytes).into_owned())).boxed()
    }

    fn other_ids(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }

    fn prioritize(&self, _: &str) -> Option<Arc<dyn std::any::Any + Send + Sync>> {
        None
    }

    fn memory_ledger(&self) -> MemoryLedger {
        MemoryLedger::default()
    }

    fn refresh_models(&self) -> BoxFuture<'_, ()> {
        async {}.boxed()
    }

    fn import_progress(&self, _: Option<&str>) -> Option<String> {
        None
    }
}

/// Replaces each image of a chat with `<WIDTH>`, and counts them.
fn with_widths(mut prompt: Prompt, images: &ChatImages) -> (Prompt, usize) {
    let mut count = 0;
    if let Prompt::Chat(chat) = &mut prompt {
        for message in &mut chat.messages {
            message.content = images.replace(&message.content, |index| {
                count += 1;
                format!("<{}>", images.get(index).unwrap().size().width)
            });
        }
    }
    (prompt, count)
}

// The server's parsers, for a model that reads only text.

fn parse_chat(body: &[u8], seed: u64) -> Result<ParsedRequest, ApiError> {
    Ok(super::openai::read_chat(body, seed, &|_| false)?.asked)
}

fn parse_completion(body: &[u8], seed: u64) -> Result<ParsedRequest, ApiError> {
    Ok(super::openai::read_completion(body, seed)?.asked)
}

fn parse_messages(body: &[u8], seed: u64) -> Result<ParsedRequest, ApiError> {
    Ok(super::anthropic::read(body, seed, &|_| false)?.asked)
}

fn parse_responses(body: &[u8], seed: u64) -> Result<ParsedRequest, ApiError> {
    Ok(super::responses::read_without_store(body, seed)?.asked)
}

fn model(id: &str, name: &str) -> ModelInfo {
    ModelInfo { id: id.into(), name: name.into() }
}

/// A token event that emits `text`. If `top` is set, it includes the log-probabilities of `token` and of that many top
/// tokens.
fn step(token: u32, text: &str, top: Option<usize>) -> Event {
    let logprobs = top.filter(|_| token != END).map(|count| {
        let others = [(token, -0.25), (4, -1.5), (1, f32::NEG_INFINITY)];
        Logprobs { chosen: -0.25, top: others[..count].to_vec() }
    });
    Event::Token(Emitted { token, text: text.into(), logprobs, finish: None, stopped_by: None })
}

fn usage() -> Usage {
    Usage {
        prompt_tokens: 12,
        cached_tokens: 8,
        completion_tokens: 6,
        rows_local: 40,
        rows_remote: 24,
        precisions: [Precision::Q8, Precision::Exact].into(),
        other_classes: vec!["avx2/q8".into()],
        gate_biased: false,
        quality: WireMode::Fixed(WirePrecision::HIGH),
        route: None,
    }
}

/// "Parisé!": the text of one token is held back, and one character takes two tokens.
fn paris(top: Option<usize>) -> Vec<Event> {
    let steps = [(0, ""), (1, "Paris"), (2, ""), (3, "é"), (4, "!"), (END, "")];
    let mut events: Vec<_> = steps.map(|(token, text)| step(token, text, top)).into();
    events.push(Event::Finished { reason: FinishReason::Stop, usage: usage() });
    events
}

/// Timeouts that are short where a test waits for them, and otherwise never expire.
fn timeouts() -> Timeouts {
    let limits = Limits { connections: 1000, headers: HANG, unread: HANG };
    Timeouts { keepalive: Duration::from_millis(20), drain: Duration::from_millis(20), grace: HANG, limits }
}

/// The server of one test.
struct Server {
    base: String,
    script: Arc<Script>,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
    client: reqwest::Client,
}

impl Server {
    async fn start(script: Script) -> Self {
        Self::guarded(script, None).await
    }

    async fn guarded(script: Script, key: Option<&str>) -> Self {
        Self::with(script, Options { auth: Auth::new(key, &[]), ..Options::default() }, timeouts()).await
    }

    async fn with(script: Script, options: Options, timeouts: Timeouts) -> Self {
        Self::protected(script, options, Protection::default(), timeouts).await
    }

    async fn protected(script: Script, options: Options, protection: Protection, timeouts: Timeouts) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let base = format!("http://{}", listener.local_addr().unwrap());
        let script = Arc::new(script);
        let (stop, stopped) = oneshot::channel();
        let shutdown = async { stopped.await.unwrap_or_default() };
        let task = tokio::spawn(serve_with(vec![listener], script.clone(), options, protection, shutdown, timeouts));
        let client = reqwest::Client::builder().no_proxy().tls_certs_only([]).timeout(HANG).build().unwrap();
        Self { base, script, stop, task, client }
    }

    fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.client.request(method, format!("{}{path}", self.base))
    }

    async fn get(&self, path: &str) -> Response {
        self.request(Method::GET, path).send().await.unwrap()
    }

    async fn post(&self, path: &str, body: &Value) -> Response {
        self.request(Method::POST, path).json(body).send().await.unwrap()
    }

    /// The last request that reached the service.
    fn asked(&self) -> GenerateRequest {
        self.script.asked.lock().unwrap().last().cloned().expect("the service was asked")
    }
}

/// The API without a socket.
struct Direct {
    router: Router,
    script: Arc<Script>,
}

impl Direct {
    fn new(script: Script) -> Self {
        Self::with(script, Options::default())
    }

    fn strict(script: Script) -> Self {
        Self::with(script, Options { strict: true, ..Options::default() })
    }

    fn with(script: Script, options: Options) -> Self {
        let script = Arc::new(Script { models: vec![model("5eed", "coel-tiny")], ..script });
        let router =
            crate::http::routes::router(script.clone(), options, None, HANG, Default::default(), Default::default());
        Self { router, script }
    }

    async fn send(&self, method: &str, path: &str, content_type: &str, body: impl Into<Body>) -> (u16, String) {
        let request = Request::builder().method(method).uri(path).header("content-type", content_type);
        let response = self.router.clone().oneshot(request.body(body.into()).unwrap()).await.unwrap();
        let status = response.status().as_u16();
        (status, String::from_utf8(to_bytes(response.into_body(), usize::MAX).await.unwrap().into()).unwrap())
    }

    async fn post(&self, path: &str, body: impl ToString) -> (u16, String) {
        self.send("POST", path, "application/json", body.to_string()).await
    }

    /// The reply to a request that must be accepted.
    async fn reply(&self, path: &str, body: &Value) -> Value {
        let (status, reply) = self.post(path, body).await;
        assert_eq!(status, 200, "{path}: {reply}");
        serde_json::from_str(&reply).unwrap()
    }

    fn conversation(&self) -> Conversation {
        match self.script.asked.lock().unwrap().pop().expect("the service was asked").prompt {
            Prompt::Chat(conversation) => conversation,
            other => panic!("{other:?}"),
        }
    }
}

const CHAT: &str = "/v1/chat/completions";
const TEXT: &str = "/v1/completions";

/// The smallest chat request, with `more` fields.
fn chat_body(more: Value) -> Value {
    merge(json!({"model": "tiny", "messages": [{"role": "user", "content": "Capital of France?"}]}), more)
}

/// The smallest completion request, with `more` fields.
fn text_body(more: Value) -> Value {
    merge(json!({"model": "tiny", "prompt": "The capital of France is"}), more)
}

/// `base` with the fields of `more`; a null in `more` removes the field.
fn merge(mut base: Value, more: Value) -> Value {
    let (Value::Object(fields), Value::Object(more)) = (&mut base, more) else { panic!("objects") };
    for (name, value) in more {
        if value.is_null() {
            fields.remove(&name);
        } else {
            fields.insert(name, value);
        }
    }
    base
}

/// A server-sent event: its name, and its data.
#[derive(Debug, PartialEq)]
struct Sent {
    name: Option<String>,
    data: String,
}

/// Parses a whole event stream; comments are dropped.
fn sent(body: &str) -> Vec<Sent> {
    let mut all = Vec::new();
    for block in body.split("\n\n").filter(|block| !block.trim().is_empty()) {
        let mut event = Sent { name: None, data: String::new() };
        for line in block.lines().filter(|line| !line.starts_with(':')) {
            match line.split_once(": ").expect("a field") {
                ("event", name) => event.name = Some(name.into()),
                ("data", data) => event.data.push_str(data),
                other => panic!("unexpected field {other:?}"),
            }
        }
        all.push(event);
    }
    all
}

/// The chunks of a stream that must succeed.
fn chunks(body: &str) -> Vec<Value> {
    let mut events = sent(body);
    assert_eq!(events.pop(), Some(Sent { name: None, data: "[DONE]".into() }));
    assert!(events.iter().all(|event| event.name.is_none()));
    events.iter().map(|event| serde_json::from_str(&event.data).unwrap()).collect()
}

async fn json_of(response: Response) -> Value {
    serde_json::from_str(&response.text().await.unwrap()).unwrap()
}
