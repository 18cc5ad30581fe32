//! Handles a parsed request: resolves the model, submits it to the service, and feeds the events to the dialect's
//! reply.
//!
//! Invariant: an error before the first token gets its own HTTP status, and uses the dialect's name for the field at
//! fault. The exception is a stream whose model is slow to load: its response has already started, in order to send
//! keep-alives, so it ends with an error chunk.

use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use coel_model::text::grammar::Form;
use coel_model::text::images::ChatImages;
use coel_os::sync::lock;
use futures::FutureExt;
use futures::future::BoxFuture;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};
use tracing::Instrument;

use super::body::Turn;
use super::error::ApiError;
use super::ignored::{self, Entry, abridge};
use super::images::Images;
use super::keys::{Caller, KeyScope};
use super::models::{Catalog, check_kind};
use super::openai::tools;
use super::reply::{self, Accepted, Callable, Choices, Completion, Reply, ReplyOptions, Shape, TokenBytes, WaitReason};
use super::request::{ParsedRequest, Submission};
use super::requests;
use super::responses::Keeper;
use super::routes::{App, unix_seconds};
use super::stream::{self, Events, Framing, Source};
use super::thinking::{asks_to_keep_reasoning, probe, set_history_switches};
use super::truncation::truncate;
use crate::service::callable::{partition_tools, strict_tools};
use crate::service::{
    GenerateRequest, LOAD_SILENCE, ModelKind, ModelState, Prompt, PromptUsage, Readiness, RequestError, ServiceError,
    SubmitOptions, SubmittedRequest,
};

/// How often a pending submission checks whether it is waiting for its model to load.
const STATE_CHECK: Duration = Duration::from_millis(100);
/// The keep-alive interval of a stream that reports its progress.
const PROGRESS_PERIOD: Duration = Duration::from_secs(1);
/// The reason for a wait that a key limited to inference is given. The real one names nodes and files.
const WAIT_REASON_LIMITED: &str = "the model is not ready";
/// Maximum number of tool calls in a chat's history, and likewise of tool results. At 8 tokens each, that many fill a
/// 128K context.
pub(super) const CALLS_MAX: usize = 16_384;
/// Maximum number of distinct unknown field names that are logged. The set is bounded because clients can invent any
/// number of names.
const IGNORED_LOGGED_MAX: usize = 256;
/// Maximum number of tokens reserved for the reply, whatever the context and its token limit.
const REPLY_TOKENS_MAX: usize = 2048;

/// The outcome of [`submit`].
type Submitted = Result<(Events, Accepted), RequestError>;

/// The API format of a request and its reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Dialect {
    Chat,
    Completion,
    Response,
    Message,
}

impl Dialect {
    /// The request's field that holds the prompt.
    fn prompt_field(self) -> &'static str {
        match self {
            Self::Chat | Self::Message => "messages",
            Self::Completion => "prompt",
            Self::Response => "input",
        }
    }
}

/// The model that a request selects.
#[derive(Debug, Clone)]
pub(super) struct Target {
    /// The name shown in replies.
    pub name: String,
    /// The id of the base model.
    pub id: String,
    /// The model's id, with the adapter and its version if the request selects an adapter.
    pub pinned_id: String,
    /// Whether the node's readiness describes this model.
    is_default: bool,
    /// The request's field that holds the prompt.
    prompt_field: &'static str,
    /// The scope of the caller's key, which decides whether it is told the cause of a fault or a wait.
    scope: KeyScope,
    /// A guard that gives a request from this machine foreground CPU priority until its reply has ended.
    _foreground: Option<Arc<dyn std::any::Any + Send + Sync>>,
}

impl Target {
    /// # Errors
    /// 404, or 503 while the model is being imported.
    pub async fn find(
        app: &App,
        caller: Caller,
        asked: Option<&str>,
        prompt_field: &'static str,
    ) -> Result<Self, ApiError> {
        let catalog = Catalog::for_name(app, asked).await;
        let found = catalog.find(asked).map_err(|unknown| {
            let error = app.service.import_progress(asked).map_or(unknown, ServiceError::NotReady);
            // The node's readiness describes another model. Setting `ready` keeps its progress out of the message.
            refusal(&error.into(), prompt_field, caller.scope, || Readiness { ready: true, ..app.service.readiness() })
        })?;
        Ok(Self {
            name: asked.map_or_else(|| found.public_id(&catalog.models), str::to_owned),
            id: found.model.id.clone(),
            pinned_id: found.pinned_id(),
            is_default: catalog.default_model().is_none_or(|default| default == found.model),
            prompt_field,
            scope: caller.scope,
            _foreground: if super::origin::is_local() { app.service.prioritize(&found.model.id) } else { None },
        })
    }

    /// Maps a service error for this model to an HTTP error.
    pub fn refusal(&self, app: &App, error: &ServiceError) -> ApiError {
        self.failure(app, &error.clone().into())
    }

    fn failure(&self, app: &App, error: &RequestError) -> ApiError {
        refusal(error, self.prompt_field, self.scope, || {
            // The node's readiness describes the default model. For other models, set `ready` to keep its progress out
            // of the message.
            let readiness = app.service.readiness();
            Readiness { ready: readiness.ready || !self.is_default, ..readiness }
        })
    }

    /// Returns a lookup from this model's token ids to their bytes.
    pub fn spell(&self, app: &App) -> TokenBytes {
        let service = app.service.clone();
        let model = self.id.clone();
        Arc::new(move |token| service.token_bytes(&model, token))
    }

    fn wait_reason(&self, app: &App) -> WaitReason {
        let service = app.service.clone();
        let model = self.id.clone();
        let scope = self.scope;
        Arc::new(move || {
            service.wait_reason(&model).map(|reason| match scope {
                KeyScope::Full => reason,
                KeyScope::Inference => WAIT_REASON_LIMITED.to_owned(),
            })
        })
    }
}

/// A checked request whose images fit the context.
pub(super) struct Prepared {
    pub asked: ParsedRequest,
    pub images: Images,
    pub options: SubmitOptions,
    /// The body's hold on the parsing lock, kept until the prompts are tokenized.
    pub turn: Turn,
}

/// Validates a request, submits it, and returns the reply or its stream.
///
/// # Errors
/// Any error before the first token.
pub(super) async fn answer(
    app: &App,
    caller: Caller,
    dialect: Dialect,
    submission: Submission,
    mut turn: Turn,
) -> Result<Response, ApiError> {
    let Submission { mut asked, mut images, options, include_progress, truncates, keeper } = submission;
    let target = check(app, caller, dialect.prompt_field(), &mut asked).await?;
    tracing::debug!(model = target.name, ?dialect, stream = asked.stream, "received a request");
    images.limit(app, Some(&target), &mut asked, &mut turn).await;
    if truncates {
        truncate(app, &target, &mut asked, &images.files, None, &mut turn).await?;
    }
    let fitted = until_closing(app, images.fit(&*app.service, &target, &mut asked, &mut turn)).await;
    fitted.map_err(|error| target.refusal(app, &error))?;
    let wait_reason = include_progress.then(|| target.wait_reason(app));
    let reply = reply(app, caller, dialect, &target, &mut asked, wait_reason, keeper);
    respond(app, caller, &target, Prepared { asked, images, options, turn }, reply, Framing::ServerSent).await
}

/// Runs the checks that do not need the service, and resolves the model.
///
/// # Errors
/// 400, 404, or 503 while the model is being imported.
pub(super) async fn check(
    app: &App,
    caller: Caller,
    prompt_field: &'static str,
    asked: &mut ParsedRequest,
) -> Result<Target, ApiError> {
    check_ignored(app, &asked.ignored)?;
    check_history(prompt_field, asked)?;
    tools::check_schemas(asked).await?;
    abridge(&mut asked.ignored);
    let target = Target::find(app, caller, asked.model.as_deref(), prompt_field).await?;
    // A request without a prompt loads or unloads a model of any kind.
    if !asked.prompts.is_empty() {
        check_kind(app, &target, ModelKind::Text)?;
    }
    keep_reasoning(app, &target, asked).await;
    Ok(target)
}

/// Sets the chat's switches for earlier reasoning, and lists a request to keep it that the model's template ignores.
async fn keep_reasoning(app: &App, target: &Target, asked: &mut ParsedRequest) {
    let Some(Prompt::Chat(chat)) = asked.prompts.first_mut() else { return };
    let is_requested = asks_to_keep_reasoning(chat);
    set_history_switches(chat, app.service.keeps_reasoning());
    if !is_requested {
        return;
    }
    let [short, long] =
        ["So.", "So, I will think about it first."].map(|reasoning| Prompt::Chat(probe(chat, reasoning)));
    let count = |prompt| until_closing(app, app.service.count(&target.pinned_id, prompt, ChatImages::default()));
    if let Ok(short_tokens) = count(short).await
        && count(long).await.is_ok_and(|long_tokens| long_tokens == short_tokens)
    {
        asked.ignored.push(Entry::dropped_reasoning());
    }
}

/// The length to which a prompt is shortened, so that the reply has space in the context.
pub(super) fn prompt_tokens_max(context: usize, max_tokens: Option<usize>) -> usize {
    // Agents set limits that exceed the whole context.
    let reply_tokens = max_tokens.map_or(context / 8, |tokens| tokens.min(context / 4));
    context - reply_tokens.min(REPLY_TOKENS_MAX)
}

/// Submits a request, and sends its events through `reply`.
///
/// # Errors
/// Any error before the first token.
pub(super) async fn respond(
    app: &App,
    caller: Caller,
    target: &Target,
    request: Prepared,
    mut reply: Box<dyn Reply>,
    framing: Framing,
) -> Result<Response, ApiError> {
    let Prepared { asked, images, options, mut turn } = request;
    let options = SubmitOptions { owner: caller.key.map(|hash| hash.0), ..options };
    let refused = |error: ServiceError| target.refusal(app, &error);
    let is_streamed = asked.stream;
    let silent_until = is_streamed.then(|| Instant::now() + LOAD_SILENCE.min(app.keepalive));
    let keepalive = if reply.reports_progress() { app.keepalive.min(PROGRESS_PERIOD) } else { app.keepalive };
    let may_load_tower = !images.files.is_empty();
    let memory = app.turns.hold(images.bytes())?;
    let events = Events::new(app.closing.clone(), memory, requests::begin(app, caller, &target.name));
    if let Some(turn) = &mut turn {
        // The decoded files have replaced their Base64 text, which had four characters for every three bytes.
        let base64_bytes = images.bytes() / 3 * 4;
        turn.discount(base64_bytes);
    }

    let span = events.recording.span().clone();
    let submission = submit(app.clone(), target.clone(), asked, images.files, options, events);
    let mut submission = submission.instrument(span).boxed();
    let submitted = await_submission(app, target, &mut submission, &mut turn, may_load_tower, silent_until).await;
    let source = match submitted {
        Some(submitted) => {
            let (events, accepted) = submitted.map_err(|error| target.failure(app, &error))?;
            reply.accept(accepted);
            // The prompt is tokenized, so release the memory reserved for the body.
            drop(turn);
            if !is_streamed {
                return stream::whole(reply, events).await.map_err(refused);
            }
            Source::Running(events)
        }
        // The model is still loading, so the stream starts with keep-alives.
        None => Source::Waiting(submission.inspect(move |_| drop(turn)).boxed()),
    };

    let to_api_error = {
        let app = app.clone();
        let target = target.clone();
        move |error: &RequestError| target.failure(&app, error)
    };
    stream::streamed(reply, source, framing, keepalive, to_api_error).await.map_err(refused)
}

/// Awaits `submission`, and parks the body's memory while the model loads. Returns `None` if it is still loading at
/// `silent_until`, when a stream has to start.
async fn await_submission(
    app: &App,
    target: &Target,
    submission: &mut BoxFuture<'static, Submitted>,
    turn: &mut Turn,
    may_load_tower: bool,
    silent_until: Option<Instant>,
) -> Option<Submitted> {
    loop {
        if let Ok(submitted) = timeout(STATE_CHECK, &mut *submission).await {
            return Some(submitted);
        }
        // Start the stream early only while the model or its vision tower may be loading. Tokenizing a long prompt is
        // slow too, but a resulting error should get its own HTTP status.
        if may_load_tower || app.service.model_state(&target.id) != ModelState::Loaded {
            if let Some(turn) = turn.as_mut() {
                turn.park();
            }
            if silent_until.is_some_and(|until| Instant::now() >= until) {
                return None;
            }
        }
    }
}

/// Resolves once the service has accepted all prompts, which includes loading the model.
async fn submit(
    app: App,
    target: Target,
    mut asked: ParsedRequest,
    images: ChatImages,
    options: SubmitOptions,
    mut events: Events,
) -> Submitted {
    let echoed = if asked.echo { asked.prompts.clone() } else { Vec::new() };
    let mut first_prompt_usage: Option<Arc<PromptUsage>> = None;
    for prompt in std::mem::take(&mut asked.prompts) {
        let request = generate_request(&target, &asked, prompt);
        let submitted = SubmittedRequest { request, options, images: images.clone() };
        let answers = events.read_during(until_closing(&app, app.service.generate(submitted))).await;
        let answers = answers.inspect_err(|error| events.recording.fail(ServiceError::from(error.clone()).kind()))?;
        events.recording.add_prompt_tokens(answers.first().map_or(0, |answer| answer.prompt.tokens()));
        if first_prompt_usage.is_none() {
            first_prompt_usage = answers.first().map(|answer| answer.prompt.clone());
        }
        events.add(answers);
    }
    let spell = target.spell(&app);
    let accepted = Accepted {
        prompt: first_prompt_usage.unwrap_or_default(),
        prefixes: echoed.into_iter().flat_map(|prompt| vec![echo_text(prompt, &spell); asked.answers]).collect(),
        source_type: app.service.source_type(&target.id),
        rungs: app.service.rungs(&target.id),
    };
    Ok((events, accepted))
}

/// The service's request for one of the prompts of `asked`.
fn generate_request(target: &Target, asked: &ParsedRequest, prompt: Prompt) -> GenerateRequest {
    GenerateRequest {
        model: target.pinned_id.clone(),
        prompt,
        answers: asked.answers,
        params: asked.params.clone(),
        scores_prompt: asked.echo && asked.params.logprobs.is_some(),
        sampling: asked.sampling,
        form: asked.form.clone(),
    }
}

/// The text that `echo` puts before each completion of `prompt`.
fn echo_text(prompt: Prompt, spell: &TokenBytes) -> String {
    match prompt {
        Prompt::Text(text) => text,
        Prompt::Tokens(tokens) => {
            let bytes: Vec<u8> = tokens.iter().flat_map(|token| spell(*token)).collect();
            String::from_utf8_lossy(&bytes).into_owned()
        }
        Prompt::Chat(_) => String::new(),
    }
}

/// Awaits a service call, and fails if the server closes first.
pub(super) async fn until_closing<T, E: From<ServiceError>>(
    app: &App,
    waiting: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    app.closing.run_until_cancelled(waiting).await.unwrap_or_else(|| Err(stream::shutting_down().into()))
}

/// Counts the tokens of a request's prompts, and returns the reply with `input_tokens` and `coel.ignored`.
///
/// # Errors
/// As for [`answer`].
pub(super) async fn count(
    app: &App,
    caller: Caller,
    dialect: Dialect,
    submission: Submission,
    mut turn: Turn,
) -> Result<Value, ApiError> {
    let Submission { mut asked, mut images, truncates, .. } = submission;
    check_history(dialect.prompt_field(), &asked)?;
    let target = Target::find(app, caller, asked.model.as_deref(), dialect.prompt_field()).await?;
    check_kind(app, &target, ModelKind::Text)?;
    keep_reasoning(app, &target, &mut asked).await;
    images.limit(app, None, &mut asked, &mut turn).await;
    if truncates {
        truncate(app, &target, &mut asked, &images.files, None, &mut turn).await?;
    }
    let excess = images.excess(&*app.service, &target, &asked).await;
    images.omit(&mut asked, excess);
    let mut tokens = 0;
    for prompt in asked.prompts {
        let counted = app.service.count(&target.pinned_id, prompt, images.files.clone()).await;
        tokens += counted.map_err(|error| target.refusal(app, &error))?;
    }
    let mut reply = json!({ "input_tokens": tokens });
    if !asked.ignored.is_empty() {
        reply["coel"] = json!({ "ignored": ignored::texts(asked.ignored) });
    }
    Ok(reply)
}

/// The tools that the completions of a request may call.
pub(super) fn callable(asked: &ParsedRequest) -> Callable {
    let (tools, withheld) = offered(&asked.prompts);
    // If no tool may be called, a constrained reply is all answer, even where it looks like a call.
    let is_all_answer = tools.is_empty() && asked.form.is_some();
    let strict = if let Some(Prompt::Chat(chat)) = asked.prompts.first() { strict_tools(chat) } else { Vec::new() };
    let marked = |tool: &Value| {
        let mut marked = tool.clone();
        if strict.iter().any(|other| std::ptr::eq(*other, tool)) {
            marked["function"]["strict"] = true.into();
        }
        marked
    };
    Callable {
        tools: tools.into_iter().map(marked).collect(),
        withheld: withheld.into_iter().filter(|_| !is_all_answer).cloned().collect(),
        once: asked.one_call,
        has_form: matches!(asked.form, Some(Form::Json(_))),
    }
}

/// The request's tools that may be called, and those that may not. Only a chat has any.
fn offered(prompts: &[Prompt]) -> (Vec<&Value>, Vec<&Value>) {
    match prompts.first() {
        Some(Prompt::Chat(conversation)) => partition_tools(conversation),
        _ => (Vec::new(), Vec::new()),
    }
}

/// Creates the dialect's reply builder.
fn reply(
    app: &App,
    caller: Caller,
    dialect: Dialect,
    target: &Target,
    asked: &mut ParsedRequest,
    wait_reason: Option<WaitReason>,
    keeper: Keeper,
) -> Box<dyn Reply> {
    let entropy = caller.arrival.id;
    let created = unix_seconds();
    let name = target.name.as_str();
    let callable = callable(asked);
    let ignored = ignored::texts(asked.ignored.clone());
    let shape = match dialect {
        Dialect::Chat => Shape::Chat,
        Dialect::Completion => Shape::Text,
        Dialect::Response => {
            let repeated = std::mem::take(&mut asked.repeated);
            let response = reply::Response::new(name, entropy, created, callable, repeated, ignored, keeper);
            return Box::new(response.with_display(asked.reasoning_display));
        }
        Dialect::Message => {
            return Box::new(reply::Message::new(name, entropy, callable, asked.reasoning_display, ignored));
        }
    };
    let logprobs = asked.params.logprobs.is_some();
    let reply_options = ReplyOptions { logprobs, include_usage: asked.include_usage, wait_reason, ignored, callable };
    let choices = Choices { prompts: asked.prompts.len(), answers_per_prompt: asked.answers };
    Box::new(Completion::new(shape, name, entropy, created, target.spell(app), choices, reply_options))
}

/// Refuses a history that would take many seconds to render, only to exceed the context.
fn check_history(field: &str, asked: &ParsedRequest) -> Result<(), ApiError> {
    let Some(Prompt::Chat(chat)) = asked.prompts.first() else { return Ok(()) };
    let calls = chat.messages.iter().map(|message| message.calls.len()).sum();
    let results = chat.messages.iter().filter(|message| message.role == "tool").count();
    for (count, what) in [(calls, "tool calls"), (results, "tool results")] {
        if count > CALLS_MAX {
            let message =
                format!("`{field}` has {count} {what}, but may have at most {CALLS_MAX}: leave out the oldest ones");
            return Err(ApiError::field(field, message).code("context_length_exceeded"));
        }
    }
    Ok(())
}

/// Refuses unknown fields in strict mode. Otherwise logs each unknown field name once.
pub(super) fn check_ignored(app: &App, ignored: &[Entry]) -> Result<(), ApiError> {
    let unknown = ignored.iter().filter(|entry| entry.is_unknown()).map(Entry::text);
    if app.strict
        && let Some(name) = unknown.clone().next()
    {
        let message = format!("this API does not know `{name}`: check its spelling, or leave it out");
        return Err(ApiError::field(name, message).code("unknown_parameter"));
    }
    let mut logged = lock(&app.ignored);
    for name in unknown {
        if logged.len() < IGNORED_LOGGED_MAX && logged.insert(name.to_owned()) {
            tracing::info!(name, "ignoring request fields that this API does not know");
        }
    }
    Ok(())
}

/// Maps a service error to an HTTP error, and logs it with its cause, which a key limited to inference is not told.
fn refusal(
    error: &RequestError,
    prompt_field: &str,
    scope: KeyScope,
    readiness: impl FnOnce() -> Readiness,
) -> ApiError {
    let refused = ApiError::from_request(error, prompt_field, readiness);
    tracing::info!(status = refused.status.as_u16(), message = refused.message, "refused");
    match scope {
        KeyScope::Full => refused,
        KeyScope::Inference => refused.without_cause(),
    }
}
