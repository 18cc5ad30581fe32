//! Decides who a caller is and what it may do ([`Auth::decide`]), and which addresses may be served ([`check_bind`]).
//! Pure.
//!
//! Invariants:
//!
//! - An address that other machines can reach is never served without a key. A client without the key sees only health
//!   and aggregate numbers ([`Audience`]).
//! - Removing a named key, or forwarding a request through a proxy that shows itself, never adds to a request's rights.
//! - Keys are compared in constant time.
//! - A blank key counts as no key everywhere, so an empty environment variable cannot expose a node.
//! - DNS rebinding cannot reach a node that has no key, because the browser sends the attacker's name in `Host`.
//!
//! Only the hashes of keys are kept.

#[cfg(test)]
mod tests;

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use axum::http::header::{AUTHORIZATION, HOST};
use axum::http::{HeaderMap, StatusCode};
use coel_store::TokenHash;
use data_encoding::BASE64;

use super::error::ApiError;
use super::keys::{Caller, KeyScope, beyond_inference, is_named};
use super::origin::Origin;
use super::{page, requests};
use crate::service::Audience;

/// The routes that a key which is limited to inference cannot use. The dashboard's routes show it only numbers.
const NOT_INFERENCE: [&str; 3] = ["/metrics", "/api/pull", requests::PATH];

/// A node's settings for access to its API.
#[derive(Clone, Default)]
pub struct Auth {
    key: Option<blake3::Hash>,
    owner_key: Option<blake3::Hash>,
    /// Whether a request needs a key. Without `key`, only named keys and the owner's are then left.
    requires_key: bool,
    trusts_proxy: bool,
    /// Allowed host names besides `localhost` and IP addresses.
    names: Vec<String>,
}

impl Auth {
    /// Requires a key, unless `key` is absent or blank. It becomes the node's own, unless it is a named key.
    /// Surrounding white space is trimmed, as in a header. Without a key, requests may be addressed to `names`,
    /// `localhost` or an IP address.
    pub fn new(key: Option<&str>, names: &[String]) -> Self {
        let given = effective(key).map(str::as_bytes);
        let key = given.filter(|key| !is_named(key)).map(blake3::hash);
        Self { key, requires_key: given.is_some(), names: names.to_vec(), ..Self::default() }
    }

    /// The hash of the node's own key.
    pub fn key_hash(&self) -> Option<blake3::Hash> {
        self.key
    }

    /// Makes the key with this hash the node's own, and requires a key.
    pub fn with_key_hash(self, hash: blake3::Hash) -> Self {
        Self { key: Some(hash), ..self.requiring_key() }
    }

    /// Also accepts `key`, but only from this machine.
    pub fn with_owner_key(self, key: &str) -> Self {
        Self { owner_key: Some(blake3::hash(key.as_bytes())), ..self }
    }

    /// Sets whether a forwarded request needs a key only if every request does.
    pub fn trusting_proxy(self, trusts_proxy: bool) -> Self {
        Self { trusts_proxy, ..self }
    }

    /// The same rule, but no request is served without a key, even if the node has none of its own.
    pub(super) fn requiring_key(self) -> Self {
        Self { requires_key: true, ..self }
    }

    /// The caller of a request for `path`, and what the public routes show it. `scope_of` looks up a named key.
    ///
    /// # Errors
    /// 401, saying whether the key was missing, malformed or wrong; 403 for a host name that is not allowed, and for a
    /// route outside the key's scope.
    pub(super) fn decide(
        &self,
        path: &str,
        headers: &HeaderMap,
        origin: Origin,
        scope_of: impl Fn(&TokenHash) -> Option<KeyScope>,
    ) -> Result<(Caller, Audience), ApiError> {
        let stranger = (Caller::default(), Audience::Anyone);
        if is_health(path) {
            return Ok(stranger);
        }
        match self.identify(headers, origin, scope_of) {
            Ok(caller) => match caller.scope {
                KeyScope::Full => Ok((caller, Audience::KeyHolders)),
                KeyScope::Inference if NOT_INFERENCE.contains(&path) => Err(beyond_inference(&format!("use {path}"))),
                KeyScope::Inference => Ok((caller, Audience::Anyone)),
            },
            Err(_) if path == "/readyz" => Ok(stranger),
            Err(_) if page::is_file(path) && self.requires_key => Ok(stranger),
            Err(_) if page::is_file(path) => self.check_host(headers).map(|()| stranger),
            // On a 401, a browser forgets the password of the proxy's login, and asks for it again.
            Err(refused) if path == page::MESH && origin == Origin::Forwarded => {
                Err(ApiError { status: StatusCode::FORBIDDEN, ..refused })
            }
            Err(_) if path == page::MESH && self.requires_key && !claims_key(headers) => Ok(stranger),
            Err(refused) => Err(refused),
        }
    }

    /// The caller, unless it may use only the public routes.
    fn identify(
        &self,
        headers: &HeaderMap,
        origin: Origin,
        scope_of: impl Fn(&TokenHash) -> Option<KeyScope>,
    ) -> Result<Caller, ApiError> {
        let given = given_keys(headers);
        let mut named = None;
        for key in &given {
            let hash = TokenHash::of(key);
            match scope_of(&hash) {
                Some(scope) => named = named.or(Some(Caller { key: Some(hash), scope, ..Caller::default() })),
                None if is_named(key) => {
                    return Err(ApiError::unauthorized(
                        "the API key is wrong or was removed: `coel key add` creates another",
                    ));
                }
                None => {}
            }
        }
        if let Some(caller) = named {
            return Ok(caller);
        }
        // Hashes have equal length and are compared in constant time, so nothing reveals the length of the key.
        let has = |hash: Option<blake3::Hash>| given.iter().any(|key| Some(blake3::hash(key)) == hash);
        if has(self.key) || (origin == Origin::Local && has(self.owner_key)) {
            return Ok(Caller::default());
        }
        let fault = if !self.requires_key {
            if origin != Origin::Forwarded || self.trusts_proxy {
                return self.check_host(headers).map(|()| Caller::default());
            }
            "an API key is required, because a proxy has forwarded this request: send one from `coel key add`, or start \
             the node with --trust-proxy if the proxy has its own login"
        } else if !given.is_empty() {
            "the API key is wrong or was removed: send this node's own key, or one from `coel key add`"
        } else if headers.contains_key(AUTHORIZATION) {
            "the Authorization header is not of the form `Bearer KEY`: send the API key in that form"
        } else {
            "an API key is required and none was given: send the header `Authorization: Bearer KEY`"
        };
        Err(ApiError::unauthorized(fault))
    }

    fn check_host(&self, headers: &HeaderMap) -> Result<(), ApiError> {
        let name = host_name(headers);
        // An IP address cannot be rebound. Browsers always send `Host`, so an empty one is safe too.
        let is_address = name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        let is_localhost = name == "localhost" || name.ends_with(".localhost");
        let is_listed = self.names.iter().any(|allowed| allowed.eq_ignore_ascii_case(&name));
        if name.is_empty() || is_address || is_localhost || is_listed {
            return Ok(());
        }
        let name: String = name.chars().take(100).collect();
        let message = format!(
            "this node was addressed as {name}, which is not an allowed host: use localhost, or start the node with \
             --api-name {name} or with an API key"
        );
        Err(ApiError::refused(StatusCode::FORBIDDEN, message).code("unknown_host"))
    }
}

fn is_health(path: &str) -> bool {
    ["/healthz", "/health"].contains(&path)
}

/// Whether the decision about a request depends on which named keys exist.
pub(super) fn depends_on_named_keys(path: &str, headers: &HeaderMap) -> bool {
    !is_health(path) && given_keys(headers).iter().any(|key| is_named(key))
}

/// The keys that a request carries. Anthropic's clients use `x-api-key`.
fn given_keys(headers: &HeaderMap) -> Vec<Vec<u8>> {
    let anthropic = headers.get("x-api-key").map(|key| key.as_bytes().trim_ascii().to_vec());
    let bearer = credentials(headers, "bearer").map(|key| key.as_bytes().to_vec());
    [anthropic, bearer, basic_password(headers)].into_iter().flatten().collect()
}

/// Whether the client means to send a key. A password may be meant for a proxy.
fn claims_key(headers: &HeaderMap) -> bool {
    match basic_password(headers) {
        Some(password) if !is_named(&password) => headers.contains_key("x-api-key"),
        _ => headers.contains_key("x-api-key") || headers.contains_key(AUTHORIZATION),
    }
}

fn credentials<'a>(headers: &'a HeaderMap, scheme: &str) -> Option<&'a str> {
    let (given, credentials) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    given.eq_ignore_ascii_case(scheme).then_some(credentials.trim())
}

fn basic_password(headers: &HeaderMap) -> Option<Vec<u8>> {
    let login = BASE64.decode(credentials(headers, "basic")?.as_bytes()).ok()?;
    let colon = login.iter().position(|byte| *byte == b':')?;
    Some(login[colon + 1..].trim_ascii().to_vec())
}

/// The `Host` header in lower case, without its port.
pub(super) fn host_name(headers: &HeaderMap) -> String {
    let host = headers.get(HOST).map(|host| String::from_utf8_lossy(host.as_bytes())).unwrap_or_default();
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|digit| digit.is_ascii_digit()) => name,
        _ => &host,
    };
    name.trim_end_matches('.').to_ascii_lowercase()
}

/// Whether the client used a name or address that only works on this machine.
pub(super) fn is_addressed_locally(headers: &HeaderMap) -> bool {
    let name = host_name(headers);
    let address = name.trim_matches(['[', ']']).parse::<IpAddr>();
    name == "localhost" || address.is_ok_and(|ip| ip.to_canonical().is_loopback() || ip.is_unspecified())
}

impl fmt::Debug for Auth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.requires_key { "Auth(key required)" } else { "Auth(open)" })
    }
}

/// The error for a non-loopback address without a key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the API address {address} can be reached from other machines, but the API key is {key}: \
     give one with --api-key (COEL_API_KEY), accept only the keys of `coel key add` with --require-key, or use \
     --api 127.0.0.1:{port} instead",
    port = .address.port()
)]
pub struct BindRefused {
    /// The requested address.
    pub address: SocketAddr,
    /// Either "blank" or "not set"; never the key itself.
    pub key: &'static str,
}

/// Checks that an address may be served: loopback always, any other only with a key.
///
/// # Errors
/// Names the address, the state of the key, and both remedies.
pub fn check_bind(address: SocketAddr, key: Option<&str>) -> Result<(), BindRefused> {
    // `::ffff:127.0.0.1` is loopback too.
    if address.ip().to_canonical().is_loopback() || effective(key).is_some() {
        return Ok(());
    }
    Err(BindRefused { address, key: if key.is_some() { "blank" } else { "not set" } })
}

/// The key without surrounding white space, or `None` if it is blank.
fn effective(key: Option<&str>) -> Option<&str> {
    key.map(str::trim).filter(|key| !key.is_empty())
}
