//! The records of requests: beginning one, and the route that lists them.

use axum::Json;
use axum::extract::{RawQuery, State};
use axum::http::{HeaderName, StatusCode};
use coel_base::requests::Recording;
use serde_json::{Value, json};

use super::error::ApiError;
use super::fields::shorten;
use super::keys::Caller;
use super::routes::App;

pub(super) const PATH: &str = "/v1/coel/requests";
/// The header with which every response names its request.
pub(super) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// Begins the record of the caller's request for `model`.
pub(super) fn begin(app: &App, caller: Caller, model: &str) -> Recording {
    let key = caller.key.and_then(|hash| app.gate.keys.as_ref()?.name(&hash));
    app.service.journal().begin(caller.arrival, key, model.to_owned())
}

/// Lists the mesh's requests or, with `?id=ID`, those that match it with their timelines.
pub(super) async fn list(State(app): State<App>, RawQuery(query): RawQuery) -> Result<Json<Value>, ApiError> {
    let id = query.iter().flat_map(|query| query.split('&')).find_map(|pair| pair.strip_prefix("id="));
    if id == Some("") {
        return Err(ApiError::field(
            "id",
            "`id` is empty: give the id of a reply, or leave it out to list all requests",
        ));
    }
    let records = app.service.records(id.map(str::to_owned)).await;
    if let Some(id) = id
        && records.is_empty()
    {
        let message = format!("no running node has a request with the id {}: each keeps its latest ones", shorten(id));
        return Err(ApiError::refused(StatusCode::NOT_FOUND, message).code("request_not_found"));
    }
    Ok(Json(json!({ "requests": records })))
}
