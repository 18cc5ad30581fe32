//! The node as the HTTP API sees it: a deployment's requests, together with the metrics and the dashboard.

use std::sync::Arc;

use coel_api::service::{
    AdapterInfo, Event, GenerateRequest, ModelInfo, NodeApi, Overview, Prompt, Readiness, Service, ServiceError,
    TracedAnswer,
};
use coel_model::nn::rounding::WireMode;
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use tokio::sync::{mpsc, watch};

use crate::base::lifecycle::Lifecycle;
use crate::base::metrics::Metrics;
use crate::deployment::generation::{AnswerGate, RequestHandles, Requests};
use crate::deployment::hosting::Loaded;
use crate::deployment::readiness::ReadinessView;
use crate::mesh::reports::OwnTraffic;
use crate::mesh::{MeshView, api_address};
use crate::monitor::dashboard::Dashboard;
use crate::monitor::status::update_metrics;

/// A node's [`Service`].
pub struct Generator {
    requests: Arc<Requests>,
    dashboard: Dashboard,
    /// The configured memory budget, which is reported until hosting has settled on one.
    memory_bytes: u64,
}

/// What a generator needs of the node.
#[derive(Clone)]
pub struct GeneratorHandles {
    /// The mesh.
    pub view: MeshView,
    /// What is loaded here.
    pub loaded: Loaded,
    /// Whether a request would be served.
    pub readiness: ReadinessView,
    /// Lets answers begin.
    pub answers: AnswerGate,
    /// What tokens that are written here need.
    pub traffic: OwnTraffic,
    /// What this node counts.
    pub metrics: Arc<Metrics>,
    /// Where the mesh is seen at a glance.
    pub dashboard: Dashboard,
    /// How the node ends.
    pub lifecycle: Lifecycle,
    /// Routers prefer experts that this node holds.
    pub gate_biased: bool,
    /// How exactly rows travel to other nodes, and their sums back.
    pub quality: WireMode,
    /// KV cache that was configured, in tokens.
    pub kv_tokens: usize,
    /// Memory for models that was configured, in bytes.
    pub memory_bytes: u64,
}

impl Generator {
    /// A generator for a node that runs all layers itself. Only [`run`](super::run) connects one to the stages of a mesh.
    pub fn new(node: GeneratorHandles) -> Self {
        let requests = Requests::new(RequestHandles {
            view: node.view,
            loaded: node.loaded,
            stages: None,
            readiness: node.readiness,
            answers: node.answers,
            traffic: node.traffic,
            metrics: node.metrics,
            lifecycle: node.lifecycle,
            gate_biased: node.gate_biased,
            gate: Default::default(),
            quality: node.quality,
            kv_tokens: node.kv_tokens,
        });
        Self::with_requests(Arc::new(requests), node.dashboard, node.memory_bytes)
    }

    pub(super) fn with_requests(requests: Arc<Requests>, dashboard: Dashboard, memory_bytes: u64) -> Self {
        Self { requests, dashboard, memory_bytes }
    }
}

impl Service for Generator {
    fn models(&self) -> Vec<ModelInfo> {
        self.requests.models()
    }

    fn adapters(&self) -> Vec<AdapterInfo> {
        self.requests.adapters()
    }

    fn readiness(&self) -> Readiness {
        self.requests.node().readiness.now()
    }

    fn max_model_len(&self, model: &str) -> Option<usize> {
        self.requests.max_model_len(model)
    }

    fn source_type(&self, model: &str) -> Option<String> {
        self.requests.source_type(model)
    }

    fn submit(&self, request: GenerateRequest) -> BoxFuture<'_, Result<Vec<mpsc::Receiver<Event>>, ServiceError>> {
        self.requests.submit(request).map_ok(|all| all.into_iter().map(|answer| answer.events).collect()).boxed()
    }

    fn submit_traced(&self, request: GenerateRequest) -> BoxFuture<'_, Result<Vec<TracedAnswer>, ServiceError>> {
        self.requests.submit(request).boxed()
    }

    fn count(&self, model: &str, prompt: Prompt) -> BoxFuture<'_, Result<usize, ServiceError>> {
        let model = model.to_owned();
        async move { self.requests.count(&model, prompt).await }.boxed()
    }

    fn token_bytes(&self, model: &str, token: u32) -> Vec<u8> {
        self.requests.token_bytes(model, token)
    }

    fn other_nodes(&self) -> Vec<NodeApi> {
        let known = api_address::of_members(&self.requests.node().view);
        known.into_iter().map(|(name, address)| NodeApi::new(name, address)).collect()
    }

    fn metrics(&self) -> String {
        let RequestHandles { view, loaded, metrics, .. } = self.requests.node();
        let state = view.state();
        metrics.epoch.set(state.epoch().0 as i64);
        metrics.nodes_up.set(state.members.len() as i64 - view.down().len() as i64);
        metrics.coverage.set(self.readiness().coverage);
        metrics.memory_bytes.set(loaded.ledger_bytes() as i64);
        metrics
            .memory_budget_bytes
            .set(loaded.granted().map_or(self.memory_bytes, |limits| limits.memory_bytes) as i64);
        self.requests.update_metrics();
        update_metrics(view, loaded, metrics);
        metrics.text()
    }

    fn overview(&self) -> watch::Receiver<Arc<Overview>> {
        self.dashboard.watch()
    }
}
