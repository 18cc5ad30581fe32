//! From a request that was read to its reply: finds the model, asks the service, and hands its events to the reply of the
//! request's dialect.
//!
//! The invariant: a fault before the first token has a status of its own, and names the field of the dialect.

use std::sync::{Arc, PoisonError};

use axum::response::Response;

use super::body::Turn;
use super::error::ApiError;
use super::models::Catalog;
use super::openai::{Asked, tools};
use super::reply::{self, Callable, Completion, Reply, Shape, Spell, Wishes};
use super::routes::{App, unix_seconds};
use super::stream::{self, Events};
use crate::service::{GenerateRequest, Prompt, PromptUsage, ServiceError};

/// Tool calls in a chat's history, and likewise tool results. With 8 tokens each, they fill a context of 128K.
pub(super) const CALLS_MAX: usize = 16_384;
/// Unknown fields are logged once each, up to this many: clients could make up names for ever.
const IGNORED_LOGGED_MAX: usize = 256;

/// How a client asks, and wants to be answered.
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

/// Answers a request.
///
/// # Errors
/// Everything that can be said before the first token.
pub(super) async fn answer(
    app: &App,
    dialect: Dialect,
    (mut asked, turn): (Asked, Turn),
) -> Result<Response, ApiError> {
    check_ignored(app, &asked.ignored)?;
    check_history(dialect, &asked)?;
    asked.ignored.extend(tools::unenforced(asked.form.as_ref()).await);
    let catalog = Catalog::of(app);
    let found = catalog.find(asked.model.as_deref()).map_err(|error| refusal(app, dialect, &error))?;
    let name = &asked.model.clone().unwrap_or_else(|| found.public_id(&catalog.models));
    tracing::debug!(model = name, ?dialect, stream = asked.stream, "asked");
    let tools = match asked.prompts.first() {
        Some(Prompt::Chat(conversation)) => conversation.tools.clone(),
        _ => Vec::new(),
    };
    let callable = Callable { tools, once: asked.one_call };
    let (prompts, echoed) = (asked.prompts.len(), if asked.echo { asked.prompts.clone() } else { Vec::new() });

    let mut receivers = Vec::new();
    for prompt in std::mem::take(&mut asked.prompts) {
        let request = GenerateRequest {
            model: found.pinned_id(),
            prompt,
            answers: asked.answers,
            params: asked.params.clone(),
            scores_prompt: asked.echo && asked.params.logprobs.is_some(),
            sampling: asked.sampling,
            form: asked.form.clone(),
        };
        let submitted = app.service.submit_traced(request).await;
        receivers.extend(submitted.map_err(|error| refusal(app, dialect, &error))?);
    }
    // Prompts are repeated once for each answer, so they are accepted first.
    let prompt = receivers.first().map(|answer| answer.prompt.clone()).unwrap_or_default();
    let reply = reply(app, dialect, (name, &found.model.id), &asked, (prompts, &echoed), callable, prompt);
    // What was large is tokens now.
    drop(turn);
    let events = Events::new(receivers, app.closing.clone());
    let reply = if asked.stream {
        let fault = {
            let app = app.clone();
            move |error: &ServiceError| refusal(&app, dialect, error)
        };
        stream::server_sent(reply, events, app.keepalive, fault).await
    } else {
        stream::whole(reply, events).await
    };
    reply.map_err(|error| refusal(app, dialect, &error))
}

/// The tokens of a request's prompts.
///
/// # Errors
/// As for an answer.
pub(super) async fn count(app: &App, dialect: Dialect, (asked, _turn): (Asked, Turn)) -> Result<usize, ApiError> {
    check_history(dialect, &asked)?;
    let catalog = Catalog::of(app);
    let found = catalog.find(asked.model.as_deref()).map_err(|error| refusal(app, dialect, &error))?;
    let mut tokens = 0;
    for prompt in asked.prompts {
        let counted = app.service.count(&found.model.id, prompt).await;
        tokens += counted.map_err(|error| refusal(app, dialect, &error))?;
    }
    Ok(tokens)
}

fn reply(
    app: &App,
    dialect: Dialect,
    (name, model): (&str, &str),
    asked: &Asked,
    (prompts, echoed): (usize, &[Prompt]),
    callable: Callable,
    prompt: Arc<PromptUsage>,
) -> Box<dyn Reply> {
    let (entropy, created) = (rand::random(), unix_seconds());
    let ignored = asked.ignored.clone();
    let shape = match dialect {
        Dialect::Chat => Shape::Chat,
        Dialect::Completion => Shape::Text,
        Dialect::Response => {
            let repeated = asked.repeated.clone();
            return Box::new(reply::Response::new(name, (entropy, created), callable, repeated, ignored));
        }
        Dialect::Message => return Box::new(reply::Message::new(name, entropy, callable, ignored).with_prompt(prompt)),
    };
    let spell = spell(app, model);
    let prefix = |prompt: &Prompt| match prompt {
        Prompt::Text(text) => text.clone(),
        Prompt::Tokens(tokens) => {
            let bytes: Vec<u8> = tokens.iter().flat_map(|token| spell(*token)).collect();
            String::from_utf8_lossy(&bytes).into_owned()
        }
        Prompt::Chat(_) => String::new(),
    };
    let prefixes = echoed.iter().map(prefix);
    let wishes = Wishes {
        logprobs: asked.params.logprobs.is_some(),
        include_usage: asked.include_usage,
        prefixes: prefixes.flat_map(|prefix| vec![prefix; asked.answers]).collect(),
        ignored,
        callable,
        source_type: app.service.source_type(model),
    };
    let answers = (prompts, asked.answers);
    Box::new(Completion::new((shape, name), (entropy, created), spell.clone(), answers, wishes))
}

/// Refuses a history that would take many seconds to render, only to exceed the context.
fn check_history(dialect: Dialect, asked: &Asked) -> Result<(), ApiError> {
    let Some(Prompt::Chat(chat)) = asked.prompts.first() else { return Ok(()) };
    let calls = chat.messages.iter().map(|message| message.calls.len()).sum();
    let results = chat.messages.iter().filter(|message| message.role == "tool").count();
    for (count, what) in [(calls, "tool calls"), (results, "tool results")] {
        if count > CALLS_MAX {
            let field = dialect.prompt_field();
            let message = format!("`{field}` has {count} {what}, but may have {CALLS_MAX}: leave out the oldest ones");
            return Err(ApiError::field(field, message).code("context_length_exceeded"));
        }
    }
    Ok(())
}

/// Refuses fields that this API does not know, or logs each of them once.
fn check_ignored(app: &App, ignored: &[String]) -> Result<(), ApiError> {
    let unknown = ignored.iter().filter(|name| !tools::is_unenforced(name));
    if let (true, Some(name)) = (app.strict, unknown.clone().next()) {
        let message = format!("this API does not know `{name}`: check its spelling, or leave it out");
        return Err(ApiError::field(name, message).code("unknown_parameter"));
    }
    let mut logged = app.ignored.lock().unwrap_or_else(PoisonError::into_inner);
    for name in unknown {
        if logged.len() < IGNORED_LOGGED_MAX && logged.insert(name.clone()) {
            tracing::info!(name, "ignoring request fields that this API does not know");
        }
    }
    Ok(())
}

fn spell(app: &App, model: &str) -> Spell {
    let service = app.service.clone();
    let model = model.to_owned();
    Arc::new(move |token| service.token_bytes(&model, token))
}

fn refusal(app: &App, dialect: Dialect, error: &ServiceError) -> ApiError {
    let refused = ApiError::from_service(error, dialect.prompt_field(), || app.service.readiness());
    tracing::info!(status = refused.status.as_u16(), message = refused.message, "refused");
    refused
}
