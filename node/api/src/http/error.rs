//! API errors, with their HTTP status, code and `Retry-After`.
//!
//! Invariants: every response with a status of 400 or above has the shape `{"error": {"message", "type", "param",
//! "code"}}`, or Anthropic's or Ollama's at their endpoints, so a client needs one error path; and every message states
//! the cause and the remedy.
//!
//! Statuses are chosen by how clients react: they retry 429 and 503 after the requested delay, and report 400, 401 and
//! 404 to their user.

use axum::Json;
use axum::body::Body;
use axum::http::header::{CONTENT_LENGTH, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use coel_store::Rounded;
use serde::Serialize;
use serde_json::json;

use crate::service::{Readiness, RequestError, ServiceError};

/// Values of `Retry-After`, in seconds. A busy node frees a slot as soon as a completion ends, and a node that is not
/// ready takes longer to get its weights. Missing experts take longest, because the mesh must first detect the dead
/// node and move its experts.
pub(super) const RETRY_BUSY_S: u32 = 1;
pub(super) const RETRY_NOT_READY_S: u32 = 2;
const RETRY_MISSING_S: u32 = 5;
/// The bytes kept from each end of a long message. Templates and grammar compilers may quote their whole input.
const MESSAGE_END_BYTES: usize = 1000;

/// An error response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiError {
    /// HTTP status, if the reply has not begun yet.
    pub status: StatusCode,
    /// OpenAI's error type, a coarse class.
    pub kind: &'static str,
    /// The cause and the remedy.
    pub message: String,
    /// The field at fault, as a path such as `messages[0].content`.
    pub param: Option<String>,
    /// A machine-readable code.
    pub code: Option<&'static str>,
    /// Seconds after which a retry makes sense.
    pub retry_after_s: Option<u32>,
}

impl ApiError {
    fn new(status: StatusCode, kind: &'static str, message: impl Into<String>) -> Self {
        Self { status, kind, message: abridge(message.into()), param: None, code: None, retry_after_s: None }
    }

    /// A 400 for the request as a whole.
    pub fn request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "invalid_request_error", message)
    }

    /// A 400 for one field.
    pub fn field(param: impl Into<String>, message: impl Into<String>) -> Self {
        Self { param: Some(param.into()), ..Self::request(message) }
    }

    /// A field that asks for something this API does not support.
    pub fn unsupported(param: impl Into<String>, message: impl Into<String>) -> Self {
        Self::field(param, message).code("unsupported_parameter")
    }

    /// A request refused before its body is examined.
    pub fn refused(status: StatusCode, message: impl Into<String>) -> Self {
        Self::new(status, "invalid_request_error", message)
    }

    /// No key, or a wrong one.
    pub fn unauthorized(message: impl Into<String>) -> Self {
        Self::refused(StatusCode::UNAUTHORIZED, message).code("invalid_api_key")
    }

    /// A 500 for a bug in this node.
    pub(super) fn internal(message: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "server_error", message).code("internal_error")
    }

    /// A 429 for a limit that other requests have reached.
    pub(super) fn busy(message: impl Into<String>) -> Self {
        Self::new(StatusCode::TOO_MANY_REQUESTS, "rate_limit_error", message)
            .code("rate_limit_exceeded")
            .retry_after(RETRY_BUSY_S)
    }

    /// A 503 for a request that has waited too long for its turn.
    pub(super) fn overloaded(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "server_error", message).code("overloaded").retry_after(RETRY_BUSY_S)
    }

    /// Sets the code.
    #[must_use]
    pub fn code(self, code: &'static str) -> Self {
        Self { code: Some(code), ..self }
    }

    /// Maps a service error to an HTTP error. `prompt` names the field that holds the prompt, and `readiness` gives the
    /// progress of a node that is not ready yet.
    pub fn from_service(error: &ServiceError, prompt: &str, readiness: impl FnOnce() -> Readiness) -> Self {
        let message = error.to_string();
        let server = |status, code, message: String| Self::new(status, "server_error", message).code(code);
        match error {
            ServiceError::ContextExceeded(_) => Self::field(prompt, message).code("context_length_exceeded"),
            // The service says `messages`, but the request's dialect may have another name for that field.
            ServiceError::Invalid { param: Some("messages"), .. } => Self::field(prompt, message),
            ServiceError::Invalid { param, .. } => Self { param: param.map(str::to_owned), ..Self::request(message) },
            ServiceError::UnknownModel { .. } => Self {
                param: Some("model".into()),
                ..Self::refused(StatusCode::NOT_FOUND, message).code("model_not_found")
            },
            ServiceError::NotReady(_) => {
                let readiness = readiness();
                // The service may have built its message from the same readiness.
                let is_quoted = message.contains(&readiness.to_string());
                let cause = if is_quoted { String::new() } else { format!("{readiness}; ") };
                Self::not_ready(with_progress(message, &cause, &readiness))
            }
            ServiceError::Busy(_) => Self::busy(message),
            ServiceError::MissingExperts(_) => {
                server(StatusCode::SERVICE_UNAVAILABLE, "missing_experts", message).retry_after(RETRY_MISSING_S)
            }
            ServiceError::Internal(_) => Self::internal(message),
        }
    }

    /// Like [`from_service`](Self::from_service), for a request that did not start.
    pub(super) fn from_request(error: &RequestError, prompt: &str, readiness: impl FnOnce() -> Readiness) -> Self {
        match error {
            RequestError::NotReady(_) => Self::not_ready(with_progress(error.to_string(), "", &readiness())),
            RequestError::Other(error) => Self::from_service(error, prompt, readiness),
        }
    }

    /// Replaces the message of a server error, which may name the mesh's machines and files.
    pub(super) fn without_cause(self) -> Self {
        let message = match self.status {
            StatusCode::SERVICE_UNAVAILABLE => {
                "not serving: the model is not ready; try again later, or ask another node"
            }
            StatusCode::INTERNAL_SERVER_ERROR => "the node has failed; its owner finds the cause in its log",
            _ => return self,
        };
        Self { message: message.into(), ..self }
    }

    fn not_ready(message: String) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "server_error", message)
            .code("not_ready")
            .retry_after(RETRY_NOT_READY_S)
    }

    fn retry_after(self, seconds: u32) -> Self {
        Self { retry_after_s: Some(seconds), ..self }
    }

    /// The reply's body.
    pub fn body(&self) -> impl Serialize {
        #[derive(Serialize)]
        struct Body {
            error: Fault,
        }
        #[derive(Serialize)]
        struct Fault {
            message: String,
            r#type: &'static str,
            param: Option<String>,
            code: Option<&'static str>,
        }
        let Self { kind, message, param, code, .. } = self.clone();
        Body { error: Fault { message, r#type: kind, param, code } }
    }
}

impl ApiError {
    /// The reply's body in Anthropic's shape.
    pub fn anthropic(&self) -> impl Serialize {
        let kind = match self.status.as_u16() {
            401 => "authentication_error",
            403 => "permission_error",
            404 => "not_found_error",
            413 => "request_too_large",
            429 => "rate_limit_error",
            503 => "overloaded_error",
            500.. => "api_error",
            _ => "invalid_request_error",
        };
        json!({ "type": "error", "error": { "type": kind, "message": self.message } })
    }

    /// The whole reply in Anthropic's shape.
    pub fn into_anthropic(self) -> Response {
        let body = Json(self.anthropic()).into_response().into_body();
        self.with_body(body)
    }

    /// The reply's body in Ollama's shape.
    pub(super) fn ollama(&self) -> serde_json::Value {
        // Ollama apps match on this prefix.
        let prefix = if self.code == Some("model_not_found") { "model not found: " } else { "" };
        json!({ "error": format!("{prefix}{}", self.message) })
    }

    /// The whole reply in Ollama's shape.
    pub(super) fn into_ollama(self) -> Response {
        let body = Json(self.ollama()).into_response().into_body();
        self.with_body(body)
    }

    /// The response with this error's status and headers, and `body` in place of OpenAI's.
    fn with_body(self, body: Body) -> Response {
        let (mut parts, _) = self.into_response().into_parts();
        parts.headers.remove(CONTENT_LENGTH);
        Response::from_parts(parts, body)
    }
}

fn abridge(message: String) -> String {
    if message.len() <= 2 * MESSAGE_END_BYTES {
        return message;
    }
    let head = message.floor_char_boundary(MESSAGE_END_BYTES);
    let tail = message.ceil_char_boundary(message.len() - MESSAGE_END_BYTES);
    format!("{}…{}", &message[..head], &message[tail..])
}

/// Appends a further `cause`, the model's coverage in the mesh, and the bytes of weights held locally to `message`.
/// Appends nothing if `readiness.ready` is set, as it is during a shutdown.
fn with_progress(message: String, cause: &str, readiness: &Readiness) -> String {
    if readiness.ready {
        return message;
    }
    let held = match readiness.bytes_assigned {
        0 => String::new(),
        assigned => format!(", {} of {} held here", Rounded::Nearest(readiness.bytes_held), Rounded::Nearest(assigned)),
    };
    format!("{message} ({cause}{:.0} % of the model ready in the mesh{held})", readiness.coverage * 100.0)
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut response = (self.status, Json(self.body())).into_response();
        if let Some(seconds) = self.retry_after_s {
            response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(seconds));
        }
        if self.status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}
