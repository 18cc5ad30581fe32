//! The node over HTTP: OpenAI's API, Anthropic's and Ollama's, health and metrics, and a page for people.
//!
//! Owns the translation between these APIs and [`Service`], and nothing else: apart from stored responses, the
//! module keeps no state of a generation that outlives its connection, and sees a node only through that trait. The invariants: every fault is
//! reported in OpenAI's error shape; a closed connection cancels its generation, because the receiver lives in the
//! reply's body; and a request body is limited in size and in time before it is parsed.
//!
//! - [`openai`], [`responses`], [`anthropic`]: requests of each dialect, read into one form and checked, pure.
//! - `ollama`: Ollama's routes and requests. `models`: the model that a request selects.
//! - `reply`: replies and stream chunks of each dialect, built from tokens, pure. `answer`: from the one to the other.
//! - `stream`: the events of the answers to a request as one reply or as a stream.
//! - `connections`: who is connected, and for how long. `routes`: the table of routes. `body`: the reading of bodies.
//! - `error`: every fault in OpenAI's shape. `fields`: a JSON object read field by field. `ignored`: what was not applied.
//! - `media_type`, `json`: from a body's bytes to JSON. `tool_result`: the parts of a tool result as text.
//! - `page`: the page at `/`, and the mesh as it shows it.
//! - `auth`: the API key, and who may do without one. `cors`: the web pages that may ask.
//!
//! TLS and quotas are deliberately left to a reverse proxy.

mod answer;
pub mod anthropic;
mod auth;
mod body;
mod connections;
mod cors;
mod error;
mod fields;
mod ignored;
mod json;
mod media_type;
mod models;
mod ollama;
pub mod openai;
mod origin;
mod page;
mod reply;
pub mod responses;
mod routes;
mod stream;
#[cfg(test)]
mod tests;
mod tool_result;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

pub use auth::{Auth, BindRefused, check_bind};
pub use connections::bind;
pub use cors::{BadOrigin, Cors};
pub use error::ApiError;

use crate::service::Service;
use coel_base::system::open_files_max;
use connections::Limits;

/// Who may ask, and how strictly requests are read.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The key that requests must carry.
    pub auth: Auth,
    /// Whether fields that this API does not know are refused.
    pub strict: bool,
    /// The web pages whose scripts may ask.
    pub cors: Cors,
}

/// How long silence may last, and how long answers may go on once the server stops. A service ends its own generations when its
/// node stops; the limits of a stop are for a service that does not, and for clients that do not read.
#[derive(Debug, Clone, Copy)]
struct Patience {
    /// A stream without a token sends a heartbeat after this time, and again: clients and proxies close silent connections.
    keepalive: Duration,
    /// From the shutdown until running answers are ended with an error.
    drain: Duration,
    /// From then until the server stops waiting for connections.
    farewell: Duration,
    /// What clients may take.
    limits: Limits,
}

impl Default for Patience {
    fn default() -> Self {
        Self {
            keepalive: Duration::from_secs(5),
            drain: Duration::from_secs(10),
            farewell: Duration::from_secs(1),
            limits: Limits {
                connections: connections_max(),
                headers: Duration::from_secs(20),
                unread: Duration::from_secs(30),
            },
        }
    }
}

/// A quarter of the descriptors that this process may have: the mesh, the disk and the control socket need the others.
fn connections_max() -> usize {
    (open_files_max() / 4).clamp(8, 1024)
}

/// Serves the API on the listeners until `shutdown` completes.
///
/// From then on no connection is accepted, idle ones are closed, and running answers may finish. Answers that do not
/// finish within ten seconds are ended with an error. Returns at most a second later, whatever the clients do.
pub async fn serve(
    listeners: Vec<TcpListener>,
    service: Arc<dyn Service>,
    options: Options,
    shutdown: impl Future<Output = ()> + Send + 'static,
) {
    serve_with(listeners, service, options, shutdown, Patience::default()).await;
}

async fn serve_with(
    listeners: Vec<TcpListener>,
    service: Arc<dyn Service>,
    options: Options,
    shutdown: impl Future<Output = ()> + Send + 'static,
    patience: Patience,
) {
    let addresses: Vec<_> = listeners.iter().filter_map(|listener| listener.local_addr().ok()).collect();
    tracing::info!(?addresses, ?options, "serving the API");
    let (stopping, closing) = (CancellationToken::new(), CancellationToken::new());
    let app = routes::router(service, options, patience.keepalive, [stopping.clone(), closing.clone()]);
    let stop = async {
        shutdown.await;
        stopping.cancel();
        tracing::debug!(?addresses, "the API is stopping; running answers may finish");
        tokio::time::sleep(patience.drain).await;
        closing.cancel();
        tokio::time::sleep(patience.farewell).await;
        tracing::warn!(?addresses, "connections were still open when the API stopped");
    };
    tokio::select! {
        () = connections::serve(listeners, app, patience.limits, stopping.clone()) => {}
        () = stop => {}
    }
}
