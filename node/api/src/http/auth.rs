//! API authentication: checks the API key, requires one on non-loopback addresses, and checks `Host` against an
//! allowlist if no key is set.
//!
//! Invariants:
//!
//! - An address that other machines can reach is never served without a key. A client without the key sees only health
//!   and aggregate numbers ([`Audience`]).
//! - Keys are compared in constant time.
//! - A blank key counts as no key everywhere, so an empty environment variable cannot expose a node.
//! - DNS rebinding cannot reach a node that has no key, because the browser sends the attacker's name in `Host`.
//!
//! Only the key's hash is kept. The module does not know where the key came from, and leaves named keys to
//! [`keys`](super::keys).

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use axum::http::header::{AUTHORIZATION, HOST};
use axum::http::{HeaderMap, StatusCode};

use super::error::ApiError;
use crate::service::Audience;

/// The access rule for requests: the API key if one is set, and otherwise an allowed name in `Host`.
#[derive(Clone, Default)]
pub struct Auth {
    key: Option<blake3::Hash>,
    /// Whether a request needs a key. Without `key`, only named keys are then left.
    requires_key: bool,
    /// Allowed host names besides `localhost` and IP addresses.
    names: Vec<String>,
}

impl Auth {
    /// Requires `key`, unless it is absent or blank. Surrounding white space is trimmed, as in a header. Without a key,
    /// requests may be addressed to `names`, `localhost` or an IP address.
    pub fn new(key: Option<&str>, names: &[String]) -> Self {
        let key = effective(key).map(|key| blake3::hash(key.as_bytes()));
        Self { key, requires_key: key.is_some(), names: names.to_vec() }
    }

    /// The same rule, but no request is served without a key, even if the node has none of its own.
    pub(super) fn requiring_key(self) -> Self {
        Self { requires_key: true, ..self }
    }

    /// Authenticates a request by its headers.
    ///
    /// # Errors
    /// 401, saying whether the key was missing, malformed or wrong; 403 for a host name that is not allowed.
    pub fn check(&self, headers: &HeaderMap) -> Result<(), ApiError> {
        if !self.requires_key {
            return self.check_host(headers);
        }
        // Hashes have equal length and are compared in constant time, so nothing reveals the length of the key.
        if given_keys(headers).any(|key| Some(blake3::hash(key)) == self.key) {
            return Ok(());
        }
        let fault = if headers.contains_key(AUTHORIZATION) && bearer_token(headers).is_none() {
            "the Authorization header is not of the form `Bearer KEY`: send the API key in that form"
        } else if given_keys(headers).next().is_none() {
            "an API key is required and none was given: send the header `Authorization: Bearer KEY`"
        } else {
            "the API key is wrong or was removed: send this node's own key, or one from `coel key add`"
        };
        Err(ApiError::unauthorized(fault))
    }
}

impl Auth {
    /// The audience of a request for a public route: [`Audience::Anyone`] if a key is required and none was given.
    ///
    /// # Errors
    /// Those of [`Self::check`].
    pub fn audience(&self, headers: &HeaderMap) -> Result<Audience, ApiError> {
        let is_key_given = headers.contains_key(AUTHORIZATION) || headers.contains_key("x-api-key");
        if self.requires_key && !is_key_given {
            return Ok(Audience::Anyone);
        }
        self.check(headers).map(|()| Audience::KeyHolders)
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

/// The keys that a request carries. Anthropic's clients use `x-api-key`.
pub(super) fn given_keys(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let anthropic = headers.get("x-api-key").map(|key| key.as_bytes().trim_ascii());
    anthropic.into_iter().chain(bearer_token(headers).map(str::as_bytes))
}

fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, key) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(key.trim())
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
