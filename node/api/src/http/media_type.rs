//! The `Content-Type` of a request, which must be JSON.
//!
//! Only JSON types are accepted. A web page can post a form, plain text or an untyped body to any address without a
//! CORS preflight, so accepting those types would let any site use a node that has no API key. Ollama's routes accept
//! any type, but only from non-browser clients and allowed origins ([`assume_json`]).
//!
//! A `charset` parameter has no effect, as RFC 8259 specifies. Clients mislabel UTF-8, and a legacy character set
//! decodes any bytes, so trusting the label would change their text without an error.

use axum::http::header::{CONTENT_TYPE, ORIGIN, REFERER};
use axum::http::{HeaderMap, HeaderValue, StatusCode};

use super::cors::Cors;
use super::error::ApiError;
use super::fields::shorten;

/// # Errors
/// 415 unless the content type in `header` is JSON.
pub(super) fn require_json(header: &str) -> Result<(), ApiError> {
    let essence = header.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    if essence == "application/json" || (essence.starts_with("application/") && essence.ends_with("+json")) {
        return Ok(());
    }
    let given = if essence.is_empty() { "none".into() } else { shorten(&essence) };
    let message = format!(
        "the body must be JSON, but its content type is {given}: send `Content-Type: application/json` (curl: -H \
         \"Content-Type: application/json\", PowerShell: -ContentType 'application/json; charset=utf-8')"
    );
    Err(ApiError::refused(StatusCode::UNSUPPORTED_MEDIA_TYPE, message).code("unsupported_media_type"))
}

/// Sets the content type to JSON if it is anything else, unless the request comes from a web page whose origin is not
/// allowed.
///
/// Browsers add `Origin` to every POST, and scripts cannot remove it. Old browsers omitted it from form posts, so
/// `Referer` and `Sec-Fetch-Site` are also treated as signs of a browser.
pub(super) fn assume_json(headers: &mut HeaderMap, cors: &Cors) {
    let is_trusted = match headers.get(ORIGIN) {
        Some(origin) => cors.allows(origin),
        None => !headers.contains_key(REFERER) && !headers.contains_key("sec-fetch-site"),
    };
    let given = headers.get(CONTENT_TYPE).and_then(|given| given.to_str().ok());
    if is_trusted && require_json(given.unwrap_or_default()).is_err() {
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    }
}
