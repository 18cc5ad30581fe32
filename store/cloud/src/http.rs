//! Sends single HTTP requests and validates each response before its body is read.
//!
//! A token is sent only to its own origin, never along a redirect to another. A range request must be answered with 206
//! and exactly that range. `object_store` uses this client too, so buckets follow the same rules. Retries are left to
//! the caller.

mod certificate;
mod connector;
mod login;
mod resolve;

pub use certificate::RefusedCertificate;
pub(crate) use connector::Connector;
pub(crate) use resolve::Target;

use crate::environment::{Environment, Secret};
use crate::error::Problem;
use crate::retry::{Limits, rate_limit_reset, retry_after};
use futures::{StreamExt, TryStreamExt, stream::BoxStream};
use reqwest::header::{
    ACCEPT_ENCODING, CONTENT_RANGE, DATE, ETAG, HeaderMap, LAST_MODIFIED, LOCATION, RANGE, RETRY_AFTER,
};
use reqwest::{Method, NoProxy, Proxy, Response, StatusCode, Url};
use resolve::Targets;
use rustls::{ClientConfig, RootCertStore};
use std::error::Error;
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

/// A response body: a file or a range of it.
pub(crate) struct Part {
    /// The whole file's size, if the server reports it.
    pub total: Option<u64>,
    /// An ETag or modification time that identifies the file's version, if the server reports one.
    pub version: Option<String>,
    pub body: BoxStream<'static, Result<bytes::Bytes, Problem>>,
}

/// Maximum number of redirects to follow.
const REDIRECTS_MAX: usize = 5;
/// Instance metadata services, which are never reached through a proxy.
const METADATA_HOSTS: &str = "169.254.169.254,169.254.170.2,169.254.170.23,metadata.google.internal";

/// The client behind every request.
pub(crate) struct Http {
    client: reqwest::Client,
    settings: Settings,
    targets: Targets,
    /// The token that the server has last answered with 401.
    rejected: Mutex<Option<Secret>>,
}

/// Configuration shared by clients with different connect timeouts.
struct Settings {
    tls: ClientConfig,
    proxies: Vec<Proxy>,
}

impl Settings {
    fn has_proxy(&self) -> bool {
        !self.proxies.is_empty()
    }

    fn client(&self, connect: Duration) -> Result<reqwest::Client, Problem> {
        let builder = reqwest::Client::builder()
            .user_agent(concat!("coel/", env!("CARGO_PKG_VERSION")))
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(connect)
            .tls_backend_preconfigured(self.tls.clone())
            .no_proxy();
        let builder = self.proxies.iter().cloned().fold(builder, reqwest::ClientBuilder::proxy);
        builder.build().map_err(|error| Problem::Environment(innermost(&error)))
    }
}

impl fmt::Debug for Http {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Http")
    }
}

impl Http {
    pub(crate) fn new(environment: &Environment, limits: &Limits) -> Result<Self, Problem> {
        let unusable = |scheme: &str| {
            let name = format!("{}_PROXY", scheme.to_uppercase());
            Problem::Environment(format!("the environment's {name} is not the address of an HTTP or SOCKS proxy"))
        };
        let mut proxies = Vec::new();
        let excluded = format!("{METADATA_HOSTS},{}", environment.proxy("no").unwrap_or_default());
        let constructors = [("http", Proxy::http as fn(Url) -> _), ("https", Proxy::https), ("all", Proxy::all)];
        for (scheme, new_proxy) in constructors {
            if let Some(address) = environment.proxy(scheme) {
                let proxy = proxy_url(address).and_then(|url| new_proxy(url).ok()).ok_or_else(|| unusable(scheme))?;
                proxies.push(proxy.no_proxy(NoProxy::from_string(&excluded)));
            }
        }
        let settings = Settings { tls: tls()?, proxies };
        Ok(Self {
            client: settings.client(limits.connect)?,
            settings,
            targets: Targets::default(),
            rejected: Mutex::default(),
        })
    }

    /// Requests a file or a range of it.
    pub(crate) async fn get(
        &self,
        url: &Url,
        token: Option<&Secret>,
        range: Option<Range<u64>>,
        is_retry: bool,
    ) -> Result<Part, Problem> {
        match range {
            Some(range) => self.get_range(url, token, &range, is_retry).await,
            None => self.follow(url, token, None).await.map(|(_, part)| part),
        }
    }

    /// Sends one request.
    async fn send_once(
        &self,
        method: Method,
        url: &Url,
        token: Option<&Secret>,
        range: Option<&Range<u64>>,
    ) -> Result<Response, Problem> {
        let mut request = self.client.request(method, url.clone()).header(ACCEPT_ENCODING, "identity");
        if let Some(token) = token {
            // `bearer_auth` marks the header as sensitive, which keeps it out of library logs.
            request = request.bearer_auth(token.reveal());
        }
        if let Some(range) = range {
            request = request.header(RANGE, format!("bytes={}-{}", range.start, range.end.saturating_sub(1)));
        }
        request.send().await.map_err(|error| unanswered(error, self.settings.has_proxy()))
    }

    /// Sends a GET and follows redirects. Also returns the final URL.
    async fn follow(
        &self,
        url: &Url,
        token: Option<&Secret>,
        range: Option<&Range<u64>>,
    ) -> Result<(Url, Part), Problem> {
        let mut current = url.clone();
        let mut token = token;
        for _ in 0..=REDIRECTS_MAX {
            let response = self.send(Method::GET, &current, token, range).await?;
            let Some(next) = redirect(&current, &response)? else {
                let total_in_content_range = check_response(response.status(), response.headers(), range)?;
                let total = if range.is_some() { total_in_content_range } else { response.content_length() };
                let version = version(response.headers());
                return Ok((
                    current,
                    Part { total, version, body: response.bytes_stream().map_err(unreachable).boxed() },
                ));
            };
            if next.origin() != url.origin() {
                token = None;
            }
            current = next;
        }
        Err(too_many_redirects())
    }
}

fn too_many_redirects() -> Problem {
    Problem::Malformed(format!("the server redirects more than {REDIRECTS_MAX} times; check the address and any proxy"))
}

/// Trusts the system's root certificates and the bundled web PKI roots. Loading the system's takes 15 ms, so only this
/// client does it. The program's other HTTP clients connect only to this machine.
pub fn tls() -> Result<ClientConfig, Problem> {
    let mut roots = RootCertStore::from_iter(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
    // System stores often contain unparsable certificates, which are skipped.
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    let config =
        config.with_safe_default_protocol_versions().map_err(|error| Problem::Environment(error.to_string()))?;
    Ok(config.with_root_certificates(roots).with_no_client_auth())
}

/// The URL of a proxy variable. `None` for one that the client cannot use, since it would then connect directly.
fn proxy_url(address: &str) -> Option<Url> {
    const SCHEMES: [&str; 6] = ["http", "https", "socks4", "socks4a", "socks5", "socks5h"];
    let (scheme, rest) = address.split_once("://").unwrap_or(("http", address));
    // Desktops write `socks://`, without a version.
    let scheme = if scheme.eq_ignore_ascii_case("socks") { "socks5h" } else { scheme };
    let url = Url::parse(&format!("{scheme}://{rest}")).ok()?;
    (SCHEMES.contains(&url.scheme()) && url.has_host() && url.as_str().parse::<http::Uri>().is_ok()).then_some(url)
}

/// The redirect target, if any. A downgrade from HTTPS to HTTP is an error.
fn redirect(from: &Url, response: &Response) -> Result<Option<Url>, Problem> {
    if !matches!(response.status().as_u16(), 301 | 302 | 303 | 307 | 308) {
        return Ok(None);
    }
    let target = response.headers().get(LOCATION).and_then(|value| value.to_str().ok());
    let target = target.and_then(|target| from.join(target).ok());
    match target {
        Some(target) if target.scheme() == "https" || (target.scheme() == "http" && from.scheme() == "http") => {
            Ok(Some(target))
        }
        _ => Err(Problem::Malformed("the server redirects to an invalid or insecure address".into())),
    }
}

/// Validates a response's status and headers. For a range request, returns the whole file's size if it is reported.
fn check_response(status: StatusCode, headers: &HeaderMap, asked: Option<&Range<u64>>) -> Result<Option<u64>, Problem> {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    match (status.as_u16(), asked) {
        (206, Some(asked)) => {
            let got = text(CONTENT_RANGE.as_str()).unwrap_or_default();
            match content_range(got) {
                Some((range, total)) if range == *asked => Ok(total),
                _ => Err(Problem::WrongRange { asked: asked.clone(), got: got.chars().take(80).collect() }),
            }
        }
        (200, Some(_)) => Err(Problem::NoRanges),
        (200..=299, _) => Ok(None),
        (300..=399, _) => Err(Problem::Elsewhere {
            region: text("x-amz-bucket-region").map(|region| region.chars().take(40).collect()),
        }),
        (401 | 403, _) if text("x-error-code") == Some("GatedRepo") => Err(Problem::Gated),
        (status @ (401 | 403), _) => Err(Problem::Denied { status }),
        (404 | 410, _) => Err(Problem::Missing),
        (416, _) => Err(Problem::PastEnd),
        (status @ (408 | 425 | 429 | 500..), _) => {
            let wait =
                text(RETRY_AFTER.as_str()).and_then(|value| retry_after(value, text(DATE.as_str()), SystemTime::now()));
            Err(Problem::Busy { status, wait: wait.or_else(|| text("ratelimit").and_then(rate_limit_reset)) })
        }
        (status, _) => Err(Problem::Status(status)),
    }
}

/// Parses `bytes FIRST-LAST/TOTAL` into a range and, if known, the total.
fn content_range(value: &str) -> Option<(Range<u64>, Option<u64>)> {
    let (range, total) = value.trim().strip_prefix("bytes ")?.split_once('/')?;
    let (first, last) = range.split_once('-')?;
    let range = first.parse().ok()?..last.parse::<u64>().ok()?.checked_add(1)?;
    let total = if total == "*" { None } else { Some(total.parse().ok()?) };
    (range.start < range.end && total.is_none_or(|total| range.end <= total)).then_some((range, total))
}

/// Appends percent-encoded path segments to a URL.
pub(crate) fn below<'a>(folder: &Url, segments: impl Iterator<Item = &'a str>) -> Url {
    let mut url = folder.clone();
    if let Ok(mut path) = url.path_segments_mut() {
        path.pop_if_empty().extend(segments);
    }
    url
}

/// The strong ETag, or else `Last-Modified`. Weak ETags do not identify the bytes. A modification time less than a
/// second old is ignored, because the file could change again within that second.
fn version(headers: &HeaderMap) -> Option<String> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let tag = text(ETAG).filter(|tag| !tag.starts_with("W/"));
    let settled_modification_time = || {
        let changed = text(LAST_MODIFIED)?;
        let changed_at = httpdate::parse_http_date(changed).ok()?;
        let now = httpdate::parse_http_date(text(DATE)?).ok()?;
        let age = now.duration_since(changed_at).ok()?;
        (age >= Duration::from_secs(1)).then_some(changed)
    };
    tag.or_else(settled_modification_time).map(str::to_owned)
}

/// The problem of a request that got no response. A failure to connect names the server, because the location need not:
/// the server may come from a variable or a redirect.
fn unanswered(error: reqwest::Error, has_proxy: bool) -> Problem {
    let server = error.url().filter(|_| error.is_connect()).and_then(host_and_port);
    let Some(server) = server else { return unreachable(error) };
    if let Some(refused) = RefusedCertificate::behind(&error) {
        return Problem::Unreachable(format!("no connection to {server}: {refused}"));
    }
    // The error does not tell whether the request went through the proxy.
    let or_proxy = if has_proxy { " or to the proxy" } else { "" };
    Problem::Unreachable(format!("no connection to {server}{or_proxy}: {}", innermost(&error.without_url())))
}

fn unreachable(error: reqwest::Error) -> Problem {
    let was_connected = !error.is_connect() && !error.is_timeout() && !error.is_builder();
    let cause = innermost(&error.without_url());
    if !was_connected {
        return Problem::Unreachable(cause);
    }
    // The HTTP library's wording of these faults tells a user nothing more.
    tracing::info!(cause, "a request failed on an open connection");
    Problem::Unreachable("the connection broke, or the reply is not HTTP".into())
}

/// The part of a URL that is safe to show: it has no login, path or signed query.
fn host_and_port(url: &Url) -> Option<String> {
    Some(format!("{}:{}", url.host_str()?, url.port_or_known_default()?))
}

/// The message of the root cause. The outer errors add nothing, and some contain the URL.
pub(crate) fn innermost(error: &dyn Error) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// Parses `bytes=FIRST-LAST`, the only form of `Range` that this crate sends.
pub(crate) fn asked_range(value: &str) -> Option<Range<u64>> {
    let (first, last) = value.strip_prefix("bytes=")?.split_once('-')?;
    Some(first.parse().ok()?..last.parse::<u64>().ok()?.checked_add(1)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_is_a_strong_etag_or_a_settled_modification_time() {
        let of = |headers: &[(reqwest::header::HeaderName, &'static str)]| {
            version(&headers.iter().map(|(name, value)| (name.clone(), value.parse().unwrap())).collect())
        };
        let (then, now) = ("Thu, 01 Jan 2026 00:00:00 GMT", "Thu, 01 Jan 2026 00:00:01 GMT");
        assert_eq!(of(&[(ETAG, "\"a\""), (LAST_MODIFIED, then), (DATE, now)]).unwrap(), "\"a\"");
        assert_eq!(of(&[(ETAG, "W/\"a\""), (LAST_MODIFIED, then), (DATE, now)]).unwrap(), then);
        assert_eq!(of(&[(LAST_MODIFIED, now), (DATE, now)]), None, "it may change within this second");
        assert_eq!(of(&[(LAST_MODIFIED, then)]), None);
        assert_eq!(of(&[(ETAG, "W/\"a\"")]), None);
    }

    #[test]
    fn a_proxy_address_is_used_or_refused() {
        for (address, expected) in [
            ("proxy:3128", "http://proxy:3128/"),
            ("ftp:3128", "http://ftp:3128/"),
            ("me:pw@proxy:3128", "http://me:pw@proxy:3128/"),
            ("SOCKS5://proxy:1080", "socks5://proxy:1080"),
            ("socks://proxy:1080/", "socks5h://proxy:1080/"),
        ] {
            assert_eq!(proxy_url(address).unwrap().as_str(), expected);
        }
        for address in ["htp://proxy:3128", "ftp://proxy", "socks5://", "not a proxy"] {
            assert_eq!(proxy_url(address), None, "{address}");
        }
    }

    #[test]
    fn a_content_range_is_read_exactly() {
        assert_eq!(content_range("bytes 0-9/100"), Some((0..10, Some(100))));
        assert_eq!(content_range("bytes 5-5/*"), Some((5..6, None)));
        for value in
            ["", "bytes */100", "bytes 9-5/100", "bytes 0-100/100", "bytes 0-18446744073709551615/*", "items 0-9/100"]
        {
            assert_eq!(content_range(value), None, "{value}");
        }
    }

    #[test]
    fn redirects_never_downgrade_to_http() {
        let to = |from: &str, target: &str| {
            let response = http::Response::builder().status(302).header(LOCATION, target).body("").unwrap();
            redirect(&from.parse().unwrap(), &response.into())
        };
        assert_eq!(to("https://a/x", "/y").unwrap().unwrap().as_str(), "https://a/y");
        assert_eq!(to("https://a/x", "https://b/y").unwrap().unwrap().as_str(), "https://b/y");
        assert_eq!(to("http://a/x", "http://b/y").unwrap().unwrap().as_str(), "http://b/y");
        for target in ["http://a/y", "file:///etc/passwd", "http://"] {
            assert!(matches!(to("https://a/x", target), Err(Problem::Malformed(_))), "{target}");
        }
    }
}
