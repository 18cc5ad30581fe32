//! Ollama's API: the routes under `/api/`, and its probe at `/`.
//!
//! - `request`, `messages`, `options`: parsing. `context`: the conversation state of `/api/generate`.
//! - `listing`, `template`: model descriptions. `pull`: downloads.

pub(super) mod context;
mod listing;
mod messages;
mod options;
mod pull;
pub(super) mod request;
mod template;

use std::sync::Arc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{ACCEPT, USER_AGENT, VARY};
use axum::http::{HeaderName, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use coel_model::text::chat::Message;
use futures::StreamExt;
use serde_json::{Value, json};

use super::answer::{self, Prepared, Target, until_closing};
use super::body::{self, Turn};
use super::error::ApiError;
use super::fields::{Fields, shorten};
use super::ignored;
use super::images::PLACEHOLDER;
use super::keys::Caller;
use super::media_type::assume_json;
use super::models::{self, Catalog};
use super::reply::{Clock, Ollama, OllamaShape};
use super::routes::App;
use super::stream::Framing;
use super::truncation::truncate;
use crate::service::{Prompt, Service, ServiceError};
use request::Read;

/// The path prefix of this API.
pub(super) const PREFIX: &str = "/api/";
/// The Ollama version that coel reports, by which apps enable features. It introduced `logprobs`, the newest feature
/// that is served here.
const VERSION: &str = "0.12.11";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Endpoint {
    Chat,
    Generate,
}

pub(super) fn routes() -> Router<App> {
    let generation = |endpoint: Endpoint| {
        post(move |State(app): State<App>, request: Request| async move {
            generate(&app, endpoint, request).await.unwrap_or_else(ApiError::into_ollama)
        })
    };
    let show = async |State(app): State<App>, request: Request| {
        show(&app, request).await.unwrap_or_else(ApiError::into_ollama)
    };
    let pull = async |State(app): State<App>, request: Request| {
        pull::pull(&app, request).await.unwrap_or_else(ApiError::into_ollama)
    };
    Router::new()
        .route("/api/version", get(async || Json(json!({ "version": VERSION, "coel": env!("CARGO_PKG_VERSION") }))))
        .route("/api/tags", get(async |State(app): State<App>| Json(listing::tags(&app))))
        .route("/api/ps", get(async |State(app): State<App>| Json(listing::running(&app))))
        .route("/api/show", post(show))
        .route("/api/pull", post(pull))
        .route("/api/chat", generation(Endpoint::Chat))
        .route("/api/generate", generation(Endpoint::Generate))
}

/// Whether a request for `/` is an app probing for Ollama, and not a browser that wants the dashboard.
pub(super) fn is_probe(request: &Request) -> bool {
    let header =
        |name: HeaderName| request.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let accepts = |kind| header(ACCEPT).contains(kind);
    let reads_root = request.uri().path() == "/" && [Method::GET, Method::HEAD].contains(request.method());
    if !reads_root || accepts("text/html") {
        return false;
    }
    accepts("application/json") || accepts("text/plain") || header(USER_AGENT).starts_with("ollama")
}

/// The response that such apps expect.
pub(super) fn probe() -> Response {
    ([(VARY, "accept, user-agent")], "Ollama is running").into_response()
}

/// 501 for the routes of Ollama that coel does not have, and 404 for any other path.
pub(super) fn unknown_route(path: &str) -> ApiError {
    let remedy = match path.trim_start_matches(PREFIX).split('/').next().unwrap_or_default() {
        "create" | "blobs" => "add a model with `coel model import`",
        "copy" => "give a model another name with `coel model alias`",
        "delete" => "remove a model with `coel model rm`",
        "push" => "it does not upload models to a registry",
        _ => {
            let message = format!(
                "there is no {}: of Ollama's API, coel serves /api/chat, /api/generate, /api/tags, /api/show, /api/ps, \
                 /api/embed, /api/embeddings, /api/pull and /api/version",
                shorten(path)
            );
            return ApiError::refused(StatusCode::NOT_FOUND, message);
        }
    };
    ApiError::refused(StatusCode::NOT_IMPLEMENTED, format!("coel does not support {}: {remedy}", shorten(path)))
}

/// Reads a body of any content type as JSON, because Ollama's own examples omit the type.
pub(super) async fn read<T: Send + 'static>(
    app: &App,
    mut request: Request,
    parse: impl FnOnce(&[u8]) -> Result<T, ApiError> + Send + 'static,
) -> Result<(T, Turn), ApiError> {
    assume_json(request.headers_mut(), &app.cors);
    body::read(request, &app.turns, parse).await
}

async fn show(app: &App, request: Request) -> Result<Response, ApiError> {
    let parse = |body: &[u8]| {
        let mut fields = Fields::parse(body)?;
        Ok((request::model_name(&mut fields)?, request::remarks(fields)))
    };
    let ((name, remarks), _) = read(app, request, parse).await?;
    let catalog = Catalog::for_name(app, name.as_deref()).await;
    let found = catalog.find(name.as_deref());
    let found = found.map_err(|error| ApiError::from_service(&error, "model", || app.service.readiness()))?;
    Ok(Json(with_remarks(listing::show(app, &catalog, found), remarks)).into_response())
}

fn with_remarks(mut reply: Value, remarks: Option<Value>) -> Value {
    if let Some(remarks) = remarks {
        reply["coel"] = remarks;
    }
    reply
}

async fn generate(app: &App, endpoint: Endpoint, request: Request) -> Result<Response, ApiError> {
    let caller = Caller::of(&request);
    let takes_images = models::takes_images(app);
    let parse = move |body: &[u8]| match endpoint {
        Endpoint::Chat => request::chat(body, rand::random(), &takes_images),
        Endpoint::Generate => request::generate(body, rand::random(), &takes_images),
    };
    let (Read { mut asked, mut images, options, suffix, unloads, truncates, context_max }, mut turn) =
        read(app, request, parse).await?;
    let unloads = unloads && caller.may_unload(!asked.prompts.is_empty(), &mut asked.ignored)?;
    let prompt_field = if endpoint == Endpoint::Chat { "messages" } else { "prompt" };
    let target = answer::check(app, caller, prompt_field, &mut asked).await?;
    tracing::debug!(model = target.name, ?endpoint, stream = asked.stream, "received an Ollama request");

    images.limit(app, Some(&target), &mut asked, &mut turn).await;
    if truncates {
        truncate(app, &target, &mut asked, &images.files, context_max, &mut turn).await?;
    }
    // The messages from which `/api/generate` builds the `context` of its reply.
    let mut history = None;
    if let Some(Prompt::Chat(chat)) = asked.prompts.first() {
        // As in Ollama, `context` carries no images.
        let as_text = |message: &Message| {
            Message::new(&message.role, images.files.replace(&message.content, |_| PLACEHOLDER.into()))
        };
        history = (endpoint == Endpoint::Generate).then(|| chat.messages.iter().map(as_text).collect());
    }
    if truncates {
        let fitted = until_closing(app, images.fit(&*app.service, &target, &mut asked, &mut turn)).await;
        fitted.map_err(|error| target.refusal(app, &error))?;
    }
    if endpoint == Endpoint::Generate
        && let Some(prompt) = asked.prompts.first_mut()
    {
        adapt_prompt(app, &target, prompt, suffix)?;
    }
    let shape = if endpoint == Endpoint::Chat { OllamaShape::Chat } else { OllamaShape::Generate(history) };
    let callable = matches!(asked.prompts[..], [Prompt::Chat(_)]).then(|| answer::callable(&asked));
    let ignored = ignored::texts(std::mem::take(&mut asked.ignored));
    let reply = Ollama::new(shape, &target.name, rand::random(), clock(), target.spell(app), callable, ignored);

    // A request without a prompt only loads or unloads the model.
    if asked.prompts.is_empty() {
        drop(turn);
        let (change, reason) =
            if unloads { (app.service.unload(&target.id), "unload") } else { (app.service.load(&target.id), "load") };
        until_closing(app, change).await.map_err(|error| target.refusal(app, &error))?;
        return Ok(Json(reply.without_answer(reason)).into_response());
    }
    let is_streamed = asked.stream;
    let prepared = Prepared { asked, images, options, turn };
    let response = answer::respond(app, caller, &target, prepared, Box::new(reply), Framing::Lines).await?;
    if !unloads {
        return Ok(response);
    }
    let unload = Unload::new(app, &target);
    if !is_streamed {
        drop(unload);
        return Ok(response);
    }
    // The stream owns the guard, so the model is unloaded once the body is dropped.
    let keep_guard = move |_: &_| _ = &unload;
    Ok(response.map(|body| Body::from_stream(body.into_data_stream().inspect(keep_guard))))
}

/// Applies the model-dependent rewrites to a prompt of `/api/generate`: adds fill-in-the-middle tokens for a `suffix`,
/// and turns a chat into plain text if the model has no chat template.
fn adapt_prompt(app: &App, target: &Target, prompt: &mut Prompt, suffix: Option<String>) -> Result<(), ApiError> {
    let details = || app.service.model_details(&target.pinned_id).or_else(|| app.service.model_details(&target.id));
    match (&*prompt, suffix) {
        (Prompt::Text(prefix), Some(suffix)) => {
            let no_tokenizer = || ServiceError::NotReady("the model's tokenizer has not reached this node yet".into());
            let infill = details().ok_or_else(|| target.refusal(app, &no_tokenizer()))?.infill;
            let Some([before, between, after]) = infill else {
                let message = format!(
                    "{} does not support insert: its tokenizer has no fill-in-the-middle tokens, so leave out `suffix`",
                    target.name
                );
                return Err(ApiError::unsupported("suffix", message));
            };
            *prompt = Prompt::Text(format!("{before}{prefix}{between}{suffix}{after}"));
        }
        (Prompt::Chat(chat), _) if details().is_some_and(|details| !details.chats) => {
            let text = |message: &Message| {
                format!("{}{}", message.content, if message.role == "system" { "\n\n" } else { "" })
            };
            *prompt = Prompt::Text(chat.messages.iter().map(text).collect());
        }
        _ => {}
    }
    Ok(())
}

/// A clock of Unix time that never runs backwards.
fn clock() -> Clock {
    let unix_time_at_start = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let began = Instant::now();
    Box::new(move || unix_time_at_start + began.elapsed())
}

/// Unloads a model when dropped, which is when the reply has ended or its client has left.
pub(super) struct Unload {
    service: Arc<dyn Service>,
    model: String,
}

impl Unload {
    pub fn new(app: &App, target: &Target) -> Self {
        Self { service: app.service.clone(), model: target.id.clone() }
    }
}

impl Drop for Unload {
    fn drop(&mut self) {
        let service = self.service.clone();
        let model = std::mem::take(&mut self.model);
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                if let Err(error) = service.unload(&model).await {
                    tracing::info!(%error, model, "`keep_alive` is 0, but the model stays loaded");
                }
            });
        }
    }
}
