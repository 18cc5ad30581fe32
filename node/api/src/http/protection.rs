//! Serves the API with the access control that a node adds to its [`Options`].

use std::sync::Arc;

use tokio::net::TcpListener;

use super::keys::NamedKeys;
use super::tls::Tls;
use super::{Options, Timeouts, serve_with};
use crate::service::Service;

#[derive(Clone, Default)]
pub struct Protection {
    pub keys: Option<Arc<dyn NamedKeys>>,
    /// Whether requests need a key even if [`Options::auth`] has none.
    pub requires_key: bool,
    pub tls: Option<Tls>,
}

/// Serves the API on the listeners until `shutdown` completes.
///
/// It then accepts no connections, closes idle ones, and lets running requests finish. After ten seconds they are ended
/// with an error. It returns at most a second later, whatever the clients do.
pub async fn serve_protected(
    listeners: Vec<TcpListener>,
    service: Arc<dyn Service>,
    options: Options,
    protection: Protection,
    shutdown: impl Future<Output = ()> + Send + 'static,
) {
    serve_with(listeners, service, options, protection, shutdown, Timeouts::default()).await;
}
