//! The routes for embeddings and reranking. `request` parses their bodies, and `reply` writes their replies.
//!
//! Invariants: a batch does not hold the parsing lock while it is computed, so indexing never delays a large chat
//! request; and the memory of its inputs and vectors is reserved until the client has read the reply.

mod reply;
mod request;

use std::time::Instant;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::post;
use coel_base::requests::Phase;
use tracing::Instrument;

use super::answer::{Target, check_ignored, until_closing};
use super::body::{self, memory::HELD_BYTES};
use super::error::ApiError;
use super::fields::outside;
use super::keys::Caller;
use super::models::{self, Catalog};
use super::ollama::{self, Unload};
use super::requests;
use super::routes::{App, refuser};
use crate::service::{ALIASES, EmbedInput, EmbedRequest, Embeddings, ModelKind, ServiceError};
use request::Settings;

/// Maximum number of inputs or documents in a request. OpenAI's limit is 2,048, but Ollama has none, and its clients
/// send all passages of a document at once.
pub(super) const INPUTS_MAX: usize = 16_384;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Endpoint {
    OpenAi,
    Ollama,
    /// Ollama's older route, which takes one text.
    OllamaLegacy,
    /// The format of Cohere and Jina, with the field names of Voyage as well.
    Rerank,
}

impl Endpoint {
    /// The request's field that holds the inputs.
    fn field(self) -> &'static str {
        match self {
            Self::OpenAi | Self::Ollama => "input",
            Self::OllamaLegacy => "prompt",
            Self::Rerank => "documents",
        }
    }
}

pub(super) fn routes() -> Router<App> {
    let handler = |endpoint: Endpoint| {
        post(move |State(app): State<App>, request: Request| async move {
            let refuse = refuser(request.uri().path());
            handle(&app, endpoint, request).await.unwrap_or_else(refuse)
        })
    };
    Router::new()
        .route("/v1/embeddings", handler(Endpoint::OpenAi))
        .route("/v1/rerank", handler(Endpoint::Rerank))
        .route("/v2/rerank", handler(Endpoint::Rerank))
        .route("/rerank", handler(Endpoint::Rerank))
        .route("/api/embed", handler(Endpoint::Ollama))
        .route("/api/embeddings", handler(Endpoint::OllamaLegacy))
}

async fn handle(app: &App, endpoint: Endpoint, request: Request) -> Result<Response, ApiError> {
    let began = Instant::now();
    let caller = Caller::of(&request);
    let parse = move |body: &[u8]| request::read(endpoint, body);
    let ((mut batch, mut settings), turn) = match endpoint {
        Endpoint::Ollama | Endpoint::OllamaLegacy => ollama::read(app, request, parse).await?,
        Endpoint::OpenAi | Endpoint::Rerank => body::read(request, &app.turns, parse).await?,
    };
    check_ignored(app, &settings.ignored)?;
    settings.unloads = settings.unloads && caller.may_unload(!batch.inputs.is_empty(), &mut settings.ignored)?;
    let target = find(app, caller, endpoint, &batch.model).await?;
    batch.model.clone_from(&target.id);
    let width = app.service.model_details(&target.id).map(|details| details.hidden_size);
    // On Ollama's routes, a `dimensions` that is too large gives the whole vector instead.
    if endpoint == Endpoint::OpenAi
        && let Some(asked) = settings.dimensions
        && let Some(width) = width
        && asked > width
    {
        return Err(outside("dimensions", asked, &format!("at most {width} for the model '{}'", target.name)));
    }
    let memory = app.turns.hold(memory_bytes(&batch, &settings, width.unwrap_or_default())?)?;
    drop(turn);

    let embeddings = if batch.inputs.is_empty() {
        // A request without inputs only loads or unloads the model.
        let change = if settings.unloads { app.service.unload(&target.id) } else { app.service.load(&target.id) };
        until_closing(app, change).await.map_err(|error| target.refusal(app, &error))?;
        Embeddings::default()
    } else {
        let _unload = settings.unloads.then(|| Unload::new(app, &target));
        compute(app, caller, &target, batch).await?
    };
    Ok(reply::write(endpoint, &target.name, began.elapsed(), settings, embeddings, memory))
}

/// Resolves the model. A request for the default gets the only model of the right kind, if there is just one.
async fn find(app: &App, caller: Caller, endpoint: Endpoint, asked: &str) -> Result<Target, ApiError> {
    let wanted = if endpoint == Endpoint::Rerank { ModelKind::Reranker } else { ModelKind::Embedding };
    let is_default = asked.is_empty() || ALIASES.contains(&asked);
    let names = if is_default { Catalog::of(app).names_of_kind(app, wanted) } else { vec![asked.to_owned()] };
    let [name] = &names[..] else {
        let message = format!("`model` has no default here: {}", models::suggestion(app, wanted));
        return Err(ApiError::field("model", message).code("missing_required_parameter"));
    };
    let target = Target::find(app, caller, Some(name), endpoint.field()).await?;
    models::check_kind(app, &target, wanted)?;
    Ok(target)
}

/// The memory of a batch's inputs and of their vectors.
fn memory_bytes(batch: &EmbedRequest, settings: &Settings, width: usize) -> Result<usize, ApiError> {
    let bytes = |input: &EmbedInput| match input {
        EmbedInput::Text(text) => text.len(),
        EmbedInput::Tokens(tokens) => size_of_val(&tokens[..]),
    };
    let texts: usize = batch.query.iter().chain(&settings.documents).map(String::len).sum();
    let total = texts + batch.inputs.iter().map(|input| bytes(input) + width * size_of::<f32>()).sum::<usize>();
    if total > HELD_BYTES {
        let message = format!("the inputs and their vectors exceed {} MiB: send several requests", HELD_BYTES >> 20);
        return Err(ApiError::refused(StatusCode::PAYLOAD_TOO_LARGE, message).code("body_too_large"));
    }
    Ok(total)
}

async fn compute(app: &App, caller: Caller, target: &Target, batch: EmbedRequest) -> Result<Embeddings, ApiError> {
    let has_ids = batch.inputs.iter().any(|input| matches!(input, EmbedInput::Tokens(_)));
    let may_truncate = batch.truncate;
    let recording = requests::begin(app, caller, &target.name);
    let prefill = recording.span().in_scope(|| Phase::Prefill.span());
    let embeddings = until_closing(app, app.service.embed(batch)).instrument(prefill).await.map_err(|error| {
        recording.fail(error.kind());
        let mut refused = target.refusal(app, &error);
        refused.message.push_str(match error {
            ServiceError::ContextExceeded(_) if !may_truncate => ": split it, or set `truncate` to true",
            ServiceError::Invalid { param: Some("input"), .. } if has_ids => {
                "; token ids must come from this model's tokenizer (in LangChain, set check_embedding_ctx_length=False)"
            }
            _ => "",
        });
        refused
    })?;
    // JSON would have `null` for such a value.
    if embeddings.vectors.iter().flatten().any(|value| !value.is_finite()) {
        let message = format!("the model '{}' returned values that are not finite; check its files", target.name);
        recording.fail("internal");
        return Err(ApiError::internal(message));
    }
    recording.add_prompt_tokens(embeddings.tokens);
    recording.finish();
    Ok(embeddings)
}
