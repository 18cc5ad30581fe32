//! Which web pages may ask this API: cross-origin resource sharing, in browsers' terms.
//!
//! Browsers keep scripts of other sites from reading replies unless the API allows their origin. The invariant: without
//! `--cors` none is allowed.

use axum::http::HeaderValue;
use axum::http::header::RETRY_AFTER;
use tower_http::cors::{AllowHeaders, AllowMethods, AllowOrigin, CorsLayer};

/// The origins whose scripts may ask; none by default.
#[derive(Debug, Clone, Default)]
pub struct Cors {
    origins: Vec<HeaderValue>,
}

/// A value of `--cors` that is no origin.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("--cors {0}: an origin is a scheme and a host, such as http://localhost:3000, or * for every one")]
pub struct BadOrigin(String);

impl Cors {
    /// Allows these origins; `*` allows every one.
    ///
    /// # Errors
    /// Names the first that is none.
    pub fn new(origins: &[String]) -> Result<Self, BadOrigin> {
        let origin = |given: &String| {
            let bad = || BadOrigin(given.clone());
            let given = given.trim().trim_end_matches('/');
            let host = given.split_once("://").map(|(_, host)| host);
            let valid = given == "*" || host.is_some_and(|host| !host.is_empty() && !host.contains('/'));
            HeaderValue::from_str(given).ok().filter(|_| valid).ok_or_else(bad)
        };
        Ok(Self { origins: origins.iter().map(origin).collect::<Result<_, _>>()? })
    }

    /// Whether scripts of this origin may ask.
    pub(super) fn allows(&self, origin: &HeaderValue) -> bool {
        self.origins.iter().any(|allowed| allowed == "*" || allowed == origin)
    }

    /// Answers browsers that ask what they may do, and marks the replies that they may read.
    pub(super) fn layer(&self) -> Option<CorsLayer> {
        let origin = match &self.origins[..] {
            [] => return None,
            origins if origins.iter().any(|origin| origin == "*") => AllowOrigin::any(),
            origins => AllowOrigin::list(origins.to_vec()),
        };
        // Browsers ask once more before they let a public page reach a private address.
        let layer = CorsLayer::new().allow_origin(origin).allow_private_network(true).expose_headers([RETRY_AFTER]);
        Some(layer.allow_headers(AllowHeaders::mirror_request()).allow_methods(AllowMethods::mirror_request()))
    }
}
