//! Named API keys: identifies the [`Caller`] of a request, and decides what it may do.
//!
//! Invariants: a key is looked up for every request, so its removal takes effect at once; and a named key keeps its
//! limits and its stored responses on a node that would also serve the request without it.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode};
use coel_store::TokenHash;

use super::auth::{Auth, given_keys};
use super::error::ApiError;
use super::ignored::Entry;
use super::page;
use crate::service::Audience;

/// The routes that a key which is limited to inference cannot use. The dashboard's routes show it only numbers.
const NOT_INFERENCE: [&str; 2] = ["/metrics", "/api/pull"];

/// The permissions of a key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum KeyScope {
    #[default]
    Full,
    /// Run requests and list models and nodes.
    Inference,
}

/// The keys that a node accepts besides its own. They may change at any time.
pub trait NamedKeys: Send + Sync {
    /// The scope of the key with this hash, if it exists.
    fn scope(&self, hash: &TokenHash) -> Option<KeyScope>;

    /// Records that a request has come with the key.
    fn note_use(&self, hash: &TokenHash);
}

/// The client of an admitted request, which has this as an extension.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Caller {
    /// The hash of its named key. `None` for the node's own key, and for any placeholder on a node that needs no key.
    pub key: Option<TokenHash>,
    scope: KeyScope,
}

impl Caller {
    pub fn of(request: &Request) -> Self {
        request.extensions().get().copied().unwrap_or_default()
    }

    /// Decides a request with `keep_alive: 0`, and returns whether to unload the model. If the caller may not, a request
    /// that also `has_input` is served all the same, and the field is added to `ignored`.
    pub fn may_unload(self, has_input: bool, ignored: &mut Vec<Entry>) -> Result<bool, ApiError> {
        match self.scope {
            KeyScope::Full => Ok(true),
            KeyScope::Inference if has_input => {
                ignored.push(Entry::no_effect("keep_alive"));
                Ok(false)
            }
            KeyScope::Inference => Err(beyond_inference("unload a model")),
        }
    }
}

/// Admits requests by the node's own rule or by a named key.
#[derive(Clone)]
pub(super) struct Gate {
    pub auth: Auth,
    pub keys: Option<Arc<dyn NamedKeys>>,
}

impl Gate {
    /// The caller of a request for `path`, and what the public routes show it.
    ///
    /// # Errors
    /// Those of [`Auth::check`], and 403 for a route outside the key's scope.
    pub fn admit(&self, path: &str, headers: &HeaderMap) -> Result<(Caller, Audience), ApiError> {
        if ["/healthz", "/health"].contains(&path) {
            return Ok((Caller::default(), Audience::Anyone));
        }
        let Some(caller) = self.named_caller(headers) else {
            return Ok((Caller::default(), self.audience_without_name(path, headers)?));
        };
        match caller.scope {
            KeyScope::Full => Ok((caller, Audience::KeyHolders)),
            KeyScope::Inference if NOT_INFERENCE.contains(&path) => Err(beyond_inference(&format!("use {path}"))),
            KeyScope::Inference => Ok((caller, Audience::Anyone)),
        }
    }

    /// Whether the key of a caller that was admitted earlier still exists.
    pub fn still_admits(&self, caller: Caller) -> bool {
        caller.key.is_none_or(|hash| self.keys.as_ref().is_some_and(|keys| keys.scope(&hash).is_some()))
    }

    fn named_caller(&self, headers: &HeaderMap) -> Option<Caller> {
        let keys = self.keys.as_ref()?;
        let (hash, scope) = given_keys(headers).map(TokenHash::of).find_map(|hash| Some((hash, keys.scope(&hash)?)))?;
        keys.note_use(&hash);
        Some(Caller { key: Some(hash), scope })
    }

    fn audience_without_name(&self, path: &str, headers: &HeaderMap) -> Result<Audience, ApiError> {
        match path {
            "/readyz" => Ok(self.auth.audience(headers).unwrap_or(Audience::Anyone)),
            path if page::is_open(path) => self.auth.audience(headers),
            _ => self.auth.check(headers).map(|()| Audience::KeyHolders),
        }
    }
}

fn beyond_inference(action: &str) -> ApiError {
    let message = format!("this API key is limited to inference, so it cannot {action}: use another key");
    ApiError::refused(StatusCode::FORBIDDEN, message).code("insufficient_permissions")
}
