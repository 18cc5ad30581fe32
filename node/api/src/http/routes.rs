//! The route table and the authentication middleware.
//!
//! Invariants: the key is checked before anything else, including whether the path exists; a body is read within limits
//! ([`body`]) before it is parsed; and a request reaches the service only after a parser such as [`openai`] has
//! accepted it.
//!
//! Handlers only parse, and leave the rest to `answer`.

use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use axum::extract::{Request, State};
use axum::http::header::{CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderValue, StatusCode};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use coel_base::requests::Arrival;
use futures::FutureExt;
use serde_json::json;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::answer::{Dialect, answer, count};
use super::auth::is_addressed_locally;
use super::body::{self, Turns};
use super::error::{ApiError, RETRY_NOT_READY_S};
use super::keys::{Caller, Gate, NamedKeys};
use super::origin::Origin;
use super::responses::store::Store;
use super::{Cors, Options, anthropic, embeddings, models, ollama, openai, page, requests, responses, tls};
use crate::service::{Audience, Service};

const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The state that all handlers share.
#[derive(Clone)]
pub(super) struct App {
    pub service: Arc<dyn Service>,
    pub gate: Gate,
    pub cors: Cors,
    /// Whether fields that this API does not know are refused.
    pub strict: bool,
    /// The unknown field names that were logged.
    pub ignored: Arc<Mutex<BTreeSet<String>>>,
    /// The memory and the parsing lock for large bodies.
    pub turns: Turns,
    pub responses: Store,
    /// The heartbeat interval of streams.
    pub keepalive: Duration,
    /// Cancelled when the server begins to stop.
    pub stopping: CancellationToken,
    /// Cancelled when running generations must end.
    pub closing: CancellationToken,
    /// The server's start time in Unix seconds. It is reported as the creation date of models, which have none.
    pub started: u64,
}

pub(super) fn router(
    service: Arc<dyn Service>,
    options: Options,
    keys: Option<Arc<dyn NamedKeys>>,
    keepalive: Duration,
    stopping: CancellationToken,
    closing: CancellationToken,
) -> Router {
    let Options { auth, strict, cors } = options;
    let ledger = service.memory_ledger();
    let app = App {
        service,
        gate: Gate { auth, keys },
        cors: cors.clone(),
        strict,
        ignored: Arc::default(),
        turns: Turns::new(ledger.clone()),
        responses: Store::start(&ledger),
        keepalive,
        stopping,
        closing,
        started: unix_seconds(),
    };
    Router::new()
        .route("/healthz", get(async || "ok"))
        .route("/health", get(async || "ok"))
        .route("/readyz", get(ready))
        .route("/metrics", get(metrics))
        .route("/v1/models", get(models::list))
        // A wildcard, because a model name may contain slashes.
        .route("/v1/models/{*id}", get(models::get))
        .route("/v1/chat/completions", post(chat))
        .route("/v1/completions", post(completion))
        .route("/v1/messages", post(message))
        .route("/v1/messages/count_tokens", post(message_tokens))
        .route("/v1/coel/nodes", get(other_nodes))
        .route(requests::PATH, get(requests::list))
        .merge(responses::routes::routes())
        .merge(embeddings::routes())
        .merge(super::tokens::routes())
        .merge(ollama::routes())
        .merge(page::routes())
        .method_not_allowed_fallback(wrong_method)
        .fallback(unknown_route)
        .layer(middleware::from_fn_with_state(app.clone(), guard))
        // Outside the key check, because a preflight request has no key.
        .layer(tower::util::option_layer(cors.layer()))
        .with_state(app)
}

/// Gives the request its id and its span, checks the key, and records the caller and its [`Audience`].
async fn guard(State(app): State<App>, mut request: Request, next: Next) -> Response {
    let path = request.uri().path();
    let arrival = Arrival { id: rand::random(), at: Instant::now() };
    let id = arrival.id_text();
    let span = tracing::info_span!("http", method = %request.method(), path, %id);
    let refuse = refuser(path);
    let encrypted = tls::check_encrypted(&request);
    let origin = Origin::of(&request);
    async move {
        let allowed = match encrypted {
            Ok(()) => app.gate.admit(request.uri().path(), request.headers(), origin).await,
            Err(refused) => Err(refused),
        };
        let mut response = match allowed {
            Ok(_) if ollama::is_probe(&request) => ollama::probe(),
            Ok((caller, audience)) => {
                request.extensions_mut().insert(Caller { arrival, ..caller });
                request.extensions_mut().insert(audience);
                let is_local = super::origin::is_made_locally(&request);
                let handler = super::origin::scope(is_local, next.run(request));
                // A panic would otherwise close the connection without a response, and look like a network error.
                let handled = AssertUnwindSafe(handler).catch_unwind().await;
                handled
                    .unwrap_or_else(|_| refuse(ApiError::internal("the request hit a bug in coel; see the node's log")))
            }
            Err(refused) => refuse(refused),
        };
        response.headers_mut().insert(requests::REQUEST_ID, HeaderValue::from_str(&id).expect("it is hexadecimal"));
        tracing::debug!(status = response.status().as_u16(), "sending the response");
        response
    }
    .instrument(span)
    .await
}

/// The function that turns an error into a response, in the format of the API that `path` belongs to.
pub(super) fn refuser(path: &str) -> fn(ApiError) -> Response {
    if path.starts_with("/v1/messages") {
        ApiError::into_anthropic
    } else if path.starts_with(ollama::PREFIX) {
        ApiError::into_ollama
    } else {
        ApiError::into_response
    }
}

async fn unknown_route(request: Request) -> Response {
    if request.uri().path().starts_with(ollama::PREFIX) {
        return ollama::unknown_route(request.uri().path()).into_ollama();
    }
    refuser(request.uri().path())(super::unserved::refusal(request.uri().path()))
}

async fn wrong_method(request: Request) -> Response {
    let message = format!("{} does not accept {}: see the Allow header", request.uri().path(), request.method());
    refuser(request.uri().path())(ApiError::refused(StatusCode::METHOD_NOT_ALLOWED, message).code("method_not_allowed"))
}

async fn ready(State(app): State<App>, Extension(audience): Extension<Audience>) -> Response {
    let mut readiness = app.service.readiness();
    if audience == Audience::Anyone {
        // Hide these fields from clients without the key, because they name nodes and files.
        readiness.waiting_for = None;
        readiness.problem = None;
    }
    if readiness.ready {
        return Json(readiness).into_response();
    }
    let retry = [(RETRY_AFTER, RETRY_NOT_READY_S.to_string())];
    (StatusCode::SERVICE_UNAVAILABLE, retry, Json(readiness)).into_response()
}

async fn metrics(State(app): State<App>) -> Response {
    ([(CONTENT_TYPE, OPENMETRICS)], app.service.metrics()).into_response()
}

async fn other_nodes(State(app): State<App>, request: Request) -> Response {
    // Hide loopback addresses from remote clients, which would send their requests and their key to some other program
    // on their own machine.
    let is_local = is_addressed_locally(request.headers()) && Origin::of(&request) != Origin::Forwarded;
    let nodes = app.service.other_nodes().into_iter().filter(|node| is_local || !node.address.ip().is_loopback());
    let nodes: Vec<_> = nodes.map(|node| json!({ "name": node.name, "api": node.url() })).collect();
    Json(json!({ "nodes": nodes })).into_response()
}

async fn chat(State(app): State<App>, request: Request) -> Result<Response, ApiError> {
    let caller = Caller::of(&request);
    let takes_images = models::takes_images(&app);
    let (submission, turn) =
        body::read(request, &app.turns, move |body| openai::read_chat(body, rand::random(), &takes_images)).await?;
    answer(&app, caller, Dialect::Chat, submission, turn).await
}

async fn completion(State(app): State<App>, request: Request) -> Result<Response, ApiError> {
    let caller = Caller::of(&request);
    let (submission, turn) =
        body::read(request, &app.turns, |body| openai::read_completion(body, rand::random())).await?;
    answer(&app, caller, Dialect::Completion, submission, turn).await
}

async fn message(State(app): State<App>, request: Request) -> Response {
    let caller = Caller::of(&request);
    let answered = async {
        let takes_images = models::takes_images(&app);
        let (submission, turn) =
            body::read(request, &app.turns, move |body| anthropic::read(body, rand::random(), &takes_images)).await?;
        answer(&app, caller, Dialect::Message, submission, turn).await
    };
    answered.await.unwrap_or_else(ApiError::into_anthropic)
}

async fn message_tokens(State(app): State<App>, request: Request) -> Response {
    let caller = Caller::of(&request);
    let counted = async {
        let takes_images = models::takes_images(&app);
        let (submission, turn) =
            body::read(request, &app.turns, move |body| anthropic::read(body, 0, &takes_images)).await?;
        Ok(Json(count(&app, caller, Dialect::Message, submission, turn).await?).into_response())
    };
    counted.await.unwrap_or_else(ApiError::into_anthropic)
}

pub(super) fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |elapsed| elapsed.as_secs())
}
