//! The errors for routes that clients expect of other servers, each with what to use instead.

use axum::http::StatusCode;

use super::error::ApiError;
use super::fields::shorten;

/// The routes that llama-server also has without `/v1`.
const VERSIONED: [&str; 7] = [
    "/chat/completions",
    "/completions",
    "/responses",
    "/messages",
    "/messages/count_tokens",
    "/embeddings",
    "/models",
];

/// 501 for a known route of OpenAI or llama-server, and 404 for any other path.
pub(super) fn refusal(path: &str) -> ApiError {
    let shown = shorten(path);
    if let Some(remedy) = remedy(path) {
        let message = format!("coel does not support {shown}: {remedy}");
        return ApiError::refused(StatusCode::NOT_IMPLEMENTED, message).code("unsupported_route");
    }
    let message = if VERSIONED.contains(&path) {
        format!("there is no {shown}: use /v1{shown}, or add /v1 to the client's base URL")
    } else {
        format!(
            "there is no {shown}: this API serves /v1/chat/completions, /v1/completions, /v1/responses, /v1/messages, \
             /v1/embeddings, /v1/rerank, /v1/models, /tokenize, /detokenize, /healthz, /readyz and /metrics"
        )
    };
    ApiError::refused(StatusCode::NOT_FOUND, message).code("unknown_url")
}

fn remedy(path: &str) -> Option<&'static str> {
    let segments: Vec<_> = path.split('/').skip(1).collect();
    Some(match segments[..] {
        ["v1", "responses", "compact"] => "summarize the history in the client, or set `truncation` to `auto`",
        ["v1", "responses", _, "input_items"] => "a response's input is stored only for `previous_response_id`",
        ["v1", "responses", _, "cancel"] => "close the request's connection to cancel it",
        ["props"] => "GET /v1/models has each model's context length and capabilities",
        ["slots", ..] => "GET /metrics counts the running requests",
        ["completion"] => "use /v1/completions",
        ["embedding"] => "use /v1/embeddings",
        ["infill"] => "use /api/generate with `suffix`",
        ["apply-template"] => "count a chat's tokens with /v1/responses/input_tokens or /v1/messages/count_tokens",
        _ => return None,
    })
}
