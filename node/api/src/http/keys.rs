//! Named API keys, the [`Caller`] of a request, and the [`Gate`] that admits it.
//!
//! Invariants: a key is looked up for every request, so its removal takes effect at once; and a named key keeps its
//! limits and its stored responses on a node that would also serve the request without it.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode};
use coel_base::requests::Arrival;
use coel_store::TokenHash;
use futures::future::BoxFuture;

use super::auth::{Auth, depends_on_named_keys};
use super::error::ApiError;
use super::ignored::Entry;
use super::origin::Origin;
use crate::service::Audience;

/// The start of every named key, by which nodes, people and secret scanners recognize one.
pub const KEY_PREFIX: &str = "sk-coel-";

/// Whether `key` has the form of a named key. Such a key is valid only while the mesh has it.
pub fn is_named(key: &[u8]) -> bool {
    key.trim_ascii().starts_with(KEY_PREFIX.as_bytes())
}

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

    /// The name of the key with this hash, if it exists.
    fn name(&self, hash: &TokenHash) -> Option<String>;

    /// Records that a request has come with the key.
    fn note_use(&self, hash: &TokenHash);

    /// Waits until [`Self::scope`] knows of the changes that were made while this node was off.
    fn until_current(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

/// The client of an admitted request, which has this as an extension.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Caller {
    /// The hash of its named key. `None` for the node's own key, the owner's, and a request that needs no key.
    pub key: Option<TokenHash>,
    pub scope: KeyScope,
    pub arrival: Arrival,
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
    /// Applies [`Auth::decide`] with the present keys, and records the use of a named one.
    pub async fn admit(&self, path: &str, headers: &HeaderMap, origin: Origin) -> Result<(Caller, Audience), ApiError> {
        if let Some(keys) = &self.keys
            && depends_on_named_keys(path, headers)
        {
            keys.until_current().await;
        }
        self.auth.decide(path, headers, origin, |hash| {
            let keys = self.keys.as_ref()?;
            keys.scope(hash).inspect(|_| keys.note_use(hash))
        })
    }

    /// Whether the key of a caller that was admitted earlier still exists.
    pub fn still_admits(&self, caller: Caller) -> bool {
        caller.key.is_none_or(|hash| self.keys.as_ref().is_some_and(|keys| keys.scope(&hash).is_some()))
    }
}

pub(super) fn beyond_inference(action: &str) -> ApiError {
    let message = format!("this API key is limited to inference, so it cannot {action}: use another key");
    ApiError::refused(StatusCode::FORBIDDEN, message).code("insufficient_permissions")
}
