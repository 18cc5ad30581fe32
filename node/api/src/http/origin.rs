//! Distinguishes requests made on this machine from remote ones, including remote requests that a local proxy forwards.
//!
//! A proxy can hide itself, and a client can pose as one. So a sign of a proxy may only take rights away.

use std::net::IpAddr;

use axum::extract::Request;
use axum::http::Version;
use axum::http::header::CONNECTION;
use coel_base::system::host_name;

use super::auth;

/// Headers that reverse proxies and tunnels add, besides `X-Forwarded-*`.
const PROXY_HEADERS: [&str; 4] = ["forwarded", "via", "x-real-ip", "cf-connecting-ip"];

tokio::task_local! {
    static IS_LOCAL: bool;
}

/// The addresses of a connection. Each of its requests has them as an extension.
#[derive(Debug, Clone, Copy)]
pub(super) struct Endpoints {
    pub client: IpAddr,
    pub server: IpAddr,
}

impl Endpoints {
    pub fn are_on_one_machine(&self) -> bool {
        self.client.to_canonical().is_loopback() || self.client == self.server
    }
}

/// Where a request comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// This machine, without a sign of a proxy.
    Local,
    /// Another machine, without a sign of a proxy.
    Remote,
    Forwarded,
}

impl Origin {
    pub fn of(request: &Request) -> Self {
        let headers = request.headers();
        let is_of_proxy = |name: &str| name.starts_with("x-forwarded-") || PROXY_HEADERS.contains(&name);
        // A bare `proxy_pass` of nginx adds no header. It speaks HTTP/1.0, and spells out that version's default.
        let is_bare_nginx = request.version() == Version::HTTP_10
            && headers.get(CONNECTION).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"close"));
        if is_bare_nginx || headers.keys().any(|name| is_of_proxy(name.as_str())) {
            Self::Forwarded
        } else if request.extensions().get().is_some_and(Endpoints::are_on_one_machine) {
            Self::Local
        } else {
            Self::Remote
        }
    }
}

/// Whether a request gets the CPU priority of this machine's user. Unlike access, that also heeds signs of a proxy
/// which a local app may show too.
pub(super) fn is_made_locally(request: &Request) -> bool {
    let Some(endpoints) = request.extensions().get::<Endpoints>() else { return false };
    let headers = request.headers();
    let is_loopback = endpoints.client.to_canonical().is_loopback();
    // A proxy may pass on the host name that its client used.
    let has_foreign_name = || {
        let name = auth::host_name(headers);
        let machine_name = host_name();
        !auth::is_addressed_locally(headers)
            && !name.ends_with(".localhost")
            && !name.eq_ignore_ascii_case(&machine_name)
    };
    let may_be_forwarded = request.version() == Version::HTTP_10 || (is_loopback && has_foreign_name());
    Origin::of(request) == Origin::Local && !may_be_forwarded
}

/// Runs a request's `handler`, within which [`is_local`] returns the given value.
pub(super) fn scope<F: Future>(is_local: bool, handler: F) -> impl Future<Output = F::Output> {
    IS_LOCAL.scope(is_local, handler)
}

/// Whether the request that this task is handling was made on this machine.
pub(super) fn is_local() -> bool {
    IS_LOCAL.try_with(|is_local| *is_local).unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    fn request(client: &str, server: &str, host: &str) -> Request {
        let endpoints = Endpoints { client: client.parse().unwrap(), server: server.parse().unwrap() };
        Request::builder().header("host", host).extension(endpoints).body(Body::empty()).unwrap()
    }

    #[test]
    fn a_request_is_local_on_any_address_of_this_machine() {
        for (client, server, host, is_local) in [
            ("127.0.0.1", "127.0.0.1", "localhost:4680", true),
            ("::1", "::1", "[::1]:4680", true),
            ("::ffff:127.0.0.1", "::ffff:127.0.0.1", "127.0.0.1:4680", true),
            ("127.0.0.1", "127.0.1.1", &host_name(), true),
            ("192.0.2.7", "192.0.2.7", "desktop.lan:4680", true),
            ("192.0.2.8", "192.0.2.7", "localhost", false),
            ("127.0.0.1", "127.0.0.1", "llm.example.org", false),
        ] {
            assert_eq!(is_made_locally(&request(client, server, host)), is_local, "{client} to {host}");
        }
    }

    #[test]
    fn a_forwarded_request_is_not_local() {
        let direct = || request("127.0.0.1", "127.0.0.1", "127.0.0.1:4680");
        for header in ["Forwarded", "X-Forwarded-For", "X-Forwarded-Prefix", "X-Real-IP", "Via"] {
            let mut request = direct();
            request.headers_mut().insert(header.parse::<axum::http::HeaderName>().unwrap(), "x".parse().unwrap());
            assert!(!is_made_locally(&request), "{header}");
            assert_eq!(Origin::of(&request), Origin::Forwarded, "{header}");
        }
        let mut request = direct();
        *request.version_mut() = Version::HTTP_10;
        assert!(!is_made_locally(&request));
        assert_eq!(Origin::of(&request), Origin::Local, "a local app may speak HTTP/1.0");
        request.headers_mut().insert(CONNECTION, "close".parse().unwrap());
        assert_eq!(Origin::of(&request), Origin::Forwarded);
    }
}
