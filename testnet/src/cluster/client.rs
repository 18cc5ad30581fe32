//! A client of one node's HTTP API. Requests are sent from inside the node's network namespace.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use super::node::{MACHINE_API_PORT, Node};
use crate::ask::{Transcript, local_client};
use crate::network;

/// Timeout for a reply, as a guard against hangs. It exceeds the 120 s for which a node waits for missing layers.
const REPLY_TIMEOUT: Duration = Duration::from_secs(150);
const METRICS_TIMEOUT: Duration = Duration::from_secs(20);

/// A node's API endpoint. On loopback, it is valid until the node restarts.
#[derive(Debug, Clone)]
pub struct Client {
    namespace: Option<PathBuf>,
    api: String,
    limit: Duration,
}

/// A completion in progress. Dropping it closes the connection.
#[derive(Debug)]
pub struct Streaming {
    /// The number of tokens so far. The channel closes when the reply ends.
    received: watch::Receiver<usize>,
    task: JoinHandle<Result<Transcript>>,
}

/// A node's `/metrics` page.
#[derive(Debug)]
pub struct Metrics(String);

impl Client {
    /// # Errors
    /// The node is not up.
    pub fn of(node: &Node) -> Result<Self> {
        Ok(Self { namespace: node.host().map(|host| host.namespace()), api: node.api()?, limit: REPLY_TIMEOUT })
    }

    /// A client of a node that has an emulated machine to itself. The node need not be up yet.
    pub(crate) fn on_machine_of(node: &Node) -> Self {
        Self { namespace: node.host().map(|host| host.namespace()), ..Self::local(MACHINE_API_PORT) }
    }

    /// A client of another program's API on loopback.
    pub(crate) fn local(port: u16) -> Self {
        Self { namespace: None, api: format!("http://127.0.0.1:{port}"), limit: REPLY_TIMEOUT }
    }

    /// A client of another program's API on the same machine.
    pub(crate) fn at_port(self, port: u16) -> Self {
        Self { api: Self::local(port).api, ..self }
    }

    /// Sets the timeout of each reply.
    #[must_use]
    pub(crate) fn with_limit(self, limit: Duration) -> Self {
        Self { limit, ..self }
    }

    /// The chat completions URL for a body with `messages`, and the text completions URL otherwise.
    fn url(&self, body: &Value) -> String {
        format!("{}/v1/{}completions", self.api, if body["messages"].is_array() { "chat/" } else { "" })
    }

    /// Runs `task` in the node's network namespace, if it has one.
    async fn visit<F>(&self, task: F) -> Result<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        match &self.namespace {
            Some(namespace) => network::visit(namespace.clone(), || task).await,
            None => Ok(task.await),
        }
    }

    /// Sends a request in the background.
    pub fn start(&self, body: Value) -> Streaming {
        let client = self.clone();
        let url = self.url(&body);
        let limit = self.limit;
        let (sender, received) = watch::channel(0);
        let record = async move { Transcript::record(&url, body, limit, |count| _ = sender.send_replace(count)).await };
        Streaming { received, task: tokio::spawn(async move { client.visit(record).await }) }
    }

    /// Sends a request and waits for its whole reply.
    ///
    /// # Errors
    /// An incomplete reply.
    pub async fn complete(&self, body: Value) -> Result<Transcript> {
        Ok(self.start(body).finish().await?.complete()?)
    }

    /// Sends all requests at once from one thread, and returns their replies in the order in which they ended.
    pub(crate) async fn complete_all(&self, bodies: Vec<Value>) -> Result<Vec<Transcript>> {
        let client = self.clone();
        let all = async move {
            let record = |body: Value| {
                let url = client.url(&body);
                let limit = client.limit;
                async move { Transcript::record(&url, body, limit, |_| ()).await }
            };
            let requests: JoinSet<_> = bodies.into_iter().map(record).collect();
            requests.join_all().await
        };
        self.visit(all).await?.into_iter().map(|transcript| Ok(transcript.complete()?)).collect()
    }

    /// # Errors
    /// The node does not respond.
    pub async fn metrics(&self) -> Result<Metrics> {
        let url = format!("{}/metrics", self.api);
        let get = async move {
            let client = local_client().timeout(METRICS_TIMEOUT).build()?;
            client.get(url).send().await?.text().await
        };
        Ok(Metrics(self.visit(get).await??))
    }
}

impl Streaming {
    /// Waits for this many tokens. Returns `false` if the reply ended with fewer.
    pub async fn receives(&mut self, tokens: usize) -> bool {
        self.received.wait_for(|received| *received >= tokens).await.is_ok()
    }

    /// The number of tokens so far.
    pub fn received(&self) -> usize {
        *self.received.borrow()
    }

    /// Whether the reply has ended, successfully or not.
    pub fn has_ended(&self) -> bool {
        self.task.is_finished()
    }

    /// Waits for the end of the reply.
    ///
    /// # Errors
    /// The network namespace cannot be entered. The node's errors are in the transcript.
    pub async fn finish(mut self) -> Result<Transcript> {
        (&mut self.task).await?
    }
}

impl Drop for Streaming {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Metrics {
    /// The value of a metric such as `coel_kv_pages_used`. Any labels must be part of `name`.
    ///
    /// # Errors
    /// The node has no such metric.
    pub fn get(&self, name: &str) -> Result<f64> {
        let value = self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
        value.with_context(|| format!("the node has no metric {name}"))
    }
}
