//! The HTTP server: OpenAI's, Anthropic's and Ollama's APIs, health, metrics and the dashboard.
//!
//! It only translates between these APIs and [`Service`], and sees a node only through that trait. Apart from stored
//! responses and records, no state of a generation outlives its connection. Invariants: every error has its API's shape;
//! closing a connection cancels its generation, because the response body owns the receiver; and a request body is
//! limited in size and time before it is parsed.
//!
//! | Modules | Job |
//! |---|---|
//! | [`openai`], [`responses`], [`anthropic`], `ollama` | Parse and validate each dialect's requests |
//! | `request`, `requests` | The parsed request; the records of requests |
//! | `thinking`, `truncation` | Reasoning settings in every dialect; chats that exceed the context |
//! | `tokens`, `unserved` | The routes for tokenizing; errors for other servers' routes |
//! | `models`, `answer` | Resolve the model, and submit the request |
//! | `images`, `embeddings` | The images of a prompt; the routes for embeddings and reranking |
//! | `reply`, `stream` | Build replies and chunks from tokens, and send them |
//! | `connections`, `routes`, `body` | Connection limits, routing, and reading bodies |
//! | `media_type`, `json`, `fields` | Decode a body, and read it field by field |
//! | `error`, `ignored`, `tool_result` | Errors, `coel.ignored`, and tool results as text |
//! | `auth`, `keys`, `tls`, `protection` | Who a caller is and what it may do, named keys, and HTTPS |
//! | `cors`, `origin` | Cross-origin requests, and detecting local clients and proxies |
//! | `page` | The dashboard |
//! | `fuzzing` | Entry points for the fuzzer |
//!
//! Quotas are deliberately left to a reverse proxy.

mod answer;
pub(crate) mod anthropic;
pub(crate) mod auth;
mod body;
mod connections;
mod cors;
mod embeddings;
mod error;
mod fields;
pub mod fuzzing;
pub mod ignored;
mod images;
mod json;
pub mod keys;
mod media_type;
mod models;
mod ollama;
pub(crate) mod openai;
mod origin;
mod page;
pub mod protection;
mod reply;
mod request;
mod requests;
pub(crate) mod responses;
mod routes;
mod stream;
#[cfg(test)]
mod tests;
pub mod thinking;
pub mod tls;
mod tokens;
mod tool_result;
mod truncation;
mod unserved;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

pub use auth::{Auth, BindRefused, check_bind};
use coel_os::process::open_files_max;
use connections::Limits;
pub use connections::bind;
pub use cors::{BadOrigin, Cors};
pub use openai::sampling::{BadSampling, check_sampling};
use protection::Protection;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::service::Service;

/// Access control and validation settings.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The key that requests must carry.
    pub auth: Auth,
    /// Whether fields that this API does not know are refused.
    pub strict: bool,
    /// The origins that may make cross-origin requests.
    pub cors: Cors,
}

/// The server's timeouts. A service normally ends its own generations when its node stops. The shutdown timeouts are a
/// fallback for a service that does not, and for clients that stop reading.
#[derive(Debug, Clone, Copy)]
struct Timeouts {
    /// The heartbeat interval of a stream that has no tokens to send, which keeps clients and proxies from closing it
    /// as idle.
    keepalive: Duration,
    /// From the start of a shutdown until running generations are ended with an error.
    drain: Duration,
    /// From the end of `drain` until the server stops waiting for connections to close.
    grace: Duration,
    limits: Limits,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            keepalive: Duration::from_secs(5),
            drain: Duration::from_secs(10),
            grace: Duration::from_secs(1),
            limits: Limits {
                connections: connections_max(),
                headers: Duration::from_secs(20),
                unread: Duration::from_secs(30),
            },
        }
    }
}

/// A quarter of the process's file descriptor limit. The mesh, the disk and the control socket need the rest.
fn connections_max() -> usize {
    (open_files_max() / 4).clamp(8, 1024)
}

async fn serve_with(
    listeners: Vec<TcpListener>,
    service: Arc<dyn Service>,
    options: Options,
    protection: Protection,
    shutdown: impl Future<Output = ()> + Send + 'static,
    timeouts: Timeouts,
) {
    let addresses: Vec<_> = listeners.iter().filter_map(|listener| listener.local_addr().ok()).collect();
    let Protection { keys, requires_key, tls } = protection;
    let options = if requires_key { Options { auth: options.auth.requiring_key(), ..options } } else { options };
    tracing::info!(?addresses, ?options, https = tls.is_some(), "serving the API");
    // `stopping` begins the shutdown, and `closing` ends the generations that outlast `drain`.
    let stopping = CancellationToken::new();
    let closing = CancellationToken::new();
    let app = routes::router(service, options, keys, timeouts.keepalive, stopping.clone(), closing.clone());
    let stop = async {
        shutdown.await;
        stopping.cancel();
        tracing::debug!(?addresses, "the API is stopping; running answers may finish");
        tokio::time::sleep(timeouts.drain).await;
        closing.cancel();
        tokio::time::sleep(timeouts.grace).await;
        tracing::warn!(?addresses, "connections were still open when the API stopped");
    };
    tokio::select! {
        () = connections::serve(listeners, app, tls, timeouts.limits, stopping.clone()) => {}
        () = stop => {}
    }
}
