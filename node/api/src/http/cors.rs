//! Cross-origin resource sharing (CORS).
//!
//! Invariant: without `--cors`, no other origin is allowed, so browsers keep other sites' scripts from reading replies.

use axum::http::HeaderValue;
use axum::http::header::RETRY_AFTER;
use tower_http::cors::{AllowHeaders, AllowMethods, AllowOrigin, CorsLayer};

use super::requests::REQUEST_ID;

/// The allowed origins; none by default.
#[derive(Debug, Clone, Default)]
pub struct Cors {
    /// In lower case.
    origins: Vec<String>,
}

/// A value of `--cors` that is not an origin.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "--cors {0}: an origin is a scheme and a host, such as http://localhost:3000; * matches any text, as in app://*"
)]
pub struct BadOrigin(String);

impl Cors {
    /// Allows these origins. A `*` matches any text, as in `OLLAMA_ORIGINS`, so `*` alone allows every origin.
    ///
    /// # Errors
    /// Names the first invalid origin.
    pub fn new(origins: &[String]) -> Result<Self, BadOrigin> {
        let parse = |given: &String| normalize(given).ok_or_else(|| BadOrigin(given.clone()));
        Ok(Self { origins: origins.iter().map(parse).collect::<Result<_, _>>()? })
    }

    pub(super) fn allows(&self, origin: &HeaderValue) -> bool {
        let origin = String::from_utf8_lossy(origin.as_bytes()).to_ascii_lowercase();
        self.origins.iter().any(|pattern| matches(pattern, &origin))
    }

    /// The layer that answers preflight requests and adds the CORS headers. `None` if no origin is allowed.
    pub(super) fn layer(&self) -> Option<CorsLayer> {
        let origin = match &self.origins[..] {
            [] => return None,
            origins if origins.iter().any(|origin| origin == "*") => AllowOrigin::any(),
            _ => {
                let cors = self.clone();
                AllowOrigin::predicate(move |origin, _| cors.allows(origin))
            }
        };
        // Browsers require Private Network Access permission before a public page may reach a private address.
        let layer =
            CorsLayer::new().allow_origin(origin).allow_private_network(true).expose_headers([RETRY_AFTER, REQUEST_ID]);
        Some(layer.allow_headers(AllowHeaders::mirror_request()).allow_methods(AllowMethods::mirror_request()))
    }
}

/// An origin pattern in lower case and without a trailing slash; `None` if it is invalid.
fn normalize(given: &str) -> Option<String> {
    let origin = given.trim().trim_end_matches('/');
    let host = match origin.split_once("://") {
        Some((_, host)) => host,
        // A leading wildcard covers the scheme.
        None if origin.starts_with('*') => origin,
        None => return None,
    };
    let is_valid = !host.is_empty() && !host.contains('/') && HeaderValue::from_str(origin).is_ok();
    is_valid.then(|| origin.to_ascii_lowercase())
}

/// Whether `origin` matches a pattern in which `*` stands for any text.
fn matches(pattern: &str, origin: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else { return pattern == origin };
    let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let Some(mut unmatched) = origin.strip_prefix(prefix).and_then(|rest| rest.strip_suffix(suffix)) else {
        return false;
    };
    for literal in middle.split('*') {
        let Some((_, after)) = unmatched.split_once(literal) else { return false };
        unmatched = after;
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_matches_any_text_and_the_rest_must_be_equal() {
        for (pattern, allowed, refused) in [
            ("app://notes.example*", "app://notes.example", "https://notes.example"),
            ("chrome-extension://*", "chrome-extension://abcdef", "moz-extension://abcdef"),
            ("file://*", "file://", "null"),
            ("http://localhost:*", "http://localhost:5173", "http://localhost.example:5173"),
            ("https://*.a.example", "https://x.y.a.example", "https://x.a.example.test"),
            ("*.a.example", "http://x.a.example", "http://xa.example"),
            ("*://*.a.example:*", "http://x.a.example:81", "http://x.b.example:81"),
            ("http://a*a", "http://aa", "http://a"),
            ("HTTP://Desk:3000/", "http://desk:3000", "http://desk:30000"),
        ] {
            let cors = Cors::new(&[pattern.into()]).unwrap();
            let allows = |origin| cors.allows(&HeaderValue::from_static(origin));
            assert_eq!([allows(allowed), allows(refused)], [true, false], "{pattern}");
        }
    }
}
