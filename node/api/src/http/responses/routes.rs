//! The routes under `/v1/responses`: creating a response, and counting its input, and fetching or deleting a stored one.

use axum::body::Bytes;
use axum::extract::{Request, State};
use axum::http::Uri;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, post};
use axum::{Extension, Json, Router};
use serde_json::json;

use super::references::References;
use super::store::not_found;
use super::{Keeper, Read};
use crate::http::answer::{Dialect, answer, count};
use crate::http::body::{self, Held, Turn};
use crate::http::error::ApiError;
use crate::http::fields::shorten;
use crate::http::ignored::{Ignored, texts};
use crate::http::keys::Caller;
use crate::http::routes::App;
use crate::http::{models, unserved};

pub(in crate::http) fn routes() -> Router<App> {
    Router::new()
        .route("/v1/responses", post(create))
        .route("/v1/responses/input_tokens", post(input_tokens))
        // Otherwise `compact` would be taken for an id.
        .route("/v1/responses/compact", any(async |uri: Uri| unserved::refusal(uri.path())))
        .route("/v1/responses/{id}", get(fetch).delete(delete))
}

async fn create(State(app): State<App>, request: Request) -> Result<Response, ApiError> {
    let caller = Caller::of(&request);
    let store = app.responses.of(caller);
    let (Read { mut submission, conversation, held_bytes }, turn) = read(&app, request).await?;
    submission.keeper = Keeper::new(&store, conversation, app.turns.hold(held_bytes)?);
    answer(&app, caller, Dialect::Response, submission, turn).await
}

async fn input_tokens(State(app): State<App>, request: Request) -> Result<Response, ApiError> {
    let caller = Caller::of(&request);
    let (Read { submission, .. }, turn) = read(&app, request).await?;
    let mut reply = count(&app, caller, Dialect::Response, submission, turn).await?;
    reply["object"] = "response.input_tokens".into();
    Ok(Json(reply).into_response())
}

/// Reads a request, with the stored items that it refers to.
async fn read(app: &App, request: Request) -> Result<(Read, Turn), ApiError> {
    let earlier = app.responses.of(Caller::of(&request));
    let parse = move |body: &[u8]| {
        let body = crate::http::json::parse(body)?;
        References::find(&body, &earlier).map(|references| (body, references))
    };
    let ((body, references), turn) = body::read(request, &app.turns, parse).await?;
    let added = references.size();
    let takes_images = models::takes_images(app);
    let read = move || super::read(body, references, rand::random(), &takes_images);
    body::expand(&app.turns, turn, added, read).await
}

async fn fetch(State(app): State<App>, Extension(caller): Extension<Caller>, uri: Uri) -> Result<Response, ApiError> {
    let ignored = unread_parameters(&uri)?;
    let stored = app.responses.of(caller).response(id(&uri)).ok_or_else(|| unknown(&uri))?;
    let size = stored.size;
    let memory = app.turns.hold(size.bytes)?;
    let json = if ignored.is_empty() {
        stored.json().to_owned()
    } else {
        let with_ignored = move || {
            let mut response = stored.value();
            response["coel"]["ignored"] = ignored.into();
            Ok(response.to_string())
        };
        body::expand(&app.turns, None, size, with_ignored).await?.0
    };
    Ok(([(CONTENT_TYPE, "application/json")], Bytes::from_owner(Fetched { json, _memory: memory })).into_response())
}

/// The copy of a stored response that is being sent. Its memory stays reserved until the client has read it.
struct Fetched {
    json: String,
    _memory: Option<Held>,
}

impl AsRef<[u8]> for Fetched {
    fn as_ref(&self) -> &[u8] {
        self.json.as_bytes()
    }
}

/// The entries in `coel.ignored` for the query of a `GET`.
fn unread_parameters(uri: &Uri) -> Result<Vec<String>, ApiError> {
    let ignored = Ignored::default();
    for parameter in uri.query().unwrap_or_default().split('&').filter(|parameter| !parameter.is_empty()) {
        match parameter.split_once('=').unwrap_or((parameter, "")) {
            (_, "false") => {}
            ("stream", _) => {
                let message = "`stream` is not supported for a stored response: leave it out";
                return Err(ApiError::unsupported("stream", message));
            }
            (name, _) => ignored.no_effect(&shorten(name.trim_end_matches("%5B%5D").trim_end_matches("[]"))),
        }
    }
    Ok(texts(ignored.take()))
}

async fn delete(State(app): State<App>, Extension(caller): Extension<Caller>, uri: Uri) -> Result<Response, ApiError> {
    let was_stored = app.responses.of(caller).delete(id(&uri));
    if !was_stored {
        return Err(unknown(&uri));
    }
    Ok(Json(json!({ "id": id(&uri), "object": "response", "deleted": true })).into_response())
}

/// Ids are plain ASCII, so one that would need decoding is unknown.
fn id(uri: &Uri) -> &str {
    uri.path().rsplit('/').next().unwrap_or_default()
}

fn unknown(uri: &Uri) -> ApiError {
    not_found("response", id(uri), None).code("response_not_found")
}
