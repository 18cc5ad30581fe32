//! The released [`Service`] for a manually assembled node that serves one model.

use std::collections::BTreeMap;
use std::sync::Arc;

use coel_api::internal::SubmittedRequest;
use coel_api::service::{
    AdapterInfo, Event, GenerateRequest, ModelInfo, NodeApi, Overview, Prompt, Readiness, Service, ServiceError,
    SubmitOptions, TracedAnswer,
};
use coel_model::nn::rounding::WireMode;
use coel_store::ModelId;
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use tokio::sync::{mpsc, watch};

use super::readiness::ReadinessView;
use crate::deployment::Admitter;
use crate::deployment::generation::{AnswerGate, RequestHandles, Requests, meter, registered_models};
use crate::deployment::hosting::Loaded;
use crate::mesh::MeshView;
use crate::mesh::advert::api_address;
use crate::mesh::planning::reports::OwnTraffic;
use crate::monitor::dashboard::Dashboard;
use crate::monitor::status::{update_loaded, update_placement};
use crate::util::lifecycle::Lifecycle;
use crate::util::memo::Memo;
use crate::util::metrics::Metrics;

/// A node's [`Service`].
pub struct Generator {
    node: GeneratorHandles,
    /// The request handler of the [served](super::served) model.
    requests: Memo<ModelId, Requests>,
}

/// The node's handles and settings that a [`Generator`] uses.
#[derive(Clone)]
pub struct GeneratorHandles {
    /// The mesh.
    pub view: MeshView,
    /// The locally loaded model.
    pub loaded: Loaded,
    /// Whether a request would be served.
    pub readiness: ReadinessView,
    /// Admits new requests.
    pub answers: AnswerGate,
    /// Routing statistics of the tokens decoded on this node.
    pub traffic: OwnTraffic,
    /// This node's metrics.
    pub metrics: Arc<Metrics>,
    /// The source of the dashboard's overview.
    pub dashboard: Dashboard,
    /// The node's shutdown handle.
    pub lifecycle: Lifecycle,
    /// Routers prefer experts that this node holds.
    pub gate_biased: bool,
    /// Wire precision of rows sent to other nodes, and of the sums that they return.
    pub quality: WireMode,
    /// The configured KV cache size, in tokens.
    pub kv_tokens: usize,
    /// The configured memory budget for models, in bytes.
    pub memory_bytes: u64,
}

impl Generator {
    /// A generator for a node that runs all layers of one model itself. Only [`run`](crate::runtime::run) connects a
    /// node to the stages and the other models of a mesh.
    pub fn new(node: GeneratorHandles) -> Self {
        Self { node, requests: Memo::default() }
    }

    fn requests(&self) -> Arc<Requests> {
        let view = self.node.view.served();
        self.requests.get(view.id(), |_| {
            let node = self.node.clone();
            let readiness = node.readiness.of(view.clone());
            Requests::new(RequestHandles {
                view,
                loaded: node.loaded,
                stages: None,
                encoders: None,
                admitter: Admitter::unsupervised(readiness.clone(), node.lifecycle.clone()),
                readiness,
                answers: node.answers,
                traffic: node.traffic,
                metrics: node.metrics,
                lifecycle: node.lifecycle,
                gate_biased: node.gate_biased,
                gate: Default::default(),
                quality: node.quality,
                kv_tokens: node.kv_tokens,
                grows_kv: false,
                speculates: true,
                draft: None,
            })
        })
    }

    /// The request handler, unless `asked` is a registered model other than the served one.
    fn requests_for(&self, asked: &str) -> Result<Arc<Requests>, ServiceError> {
        let state = self.node.view.served().snapshot();
        match state.registered() {
            Some(served) if state.find(asked).is_some_and(|named| named != state.model) => {
                Err(ServiceError::NotReady(format!("the mesh serves '{}' only", served.name)))
            }
            _ => Ok(self.requests()),
        }
    }

    /// The request handler, if `asked` is the served model.
    fn requests_if_served(&self, asked: &str) -> Option<Arc<Requests>> {
        self.node.view.served().snapshot().is_called(asked).then(|| self.requests())
    }
}

impl Service for Generator {
    fn models(&self) -> Vec<ModelInfo> {
        registered_models(&self.node.view.mesh())
    }

    fn adapters(&self) -> Vec<AdapterInfo> {
        self.requests().adapters()
    }

    fn readiness(&self) -> Readiness {
        self.node.readiness.now()
    }

    fn load(&self, _model: &str) -> BoxFuture<'_, Result<(), ServiceError>> {
        async move { self.requests().load().await }.boxed()
    }

    fn aliases(&self) -> BTreeMap<String, String> {
        let state = self.node.view.mesh();
        state.aliases.iter().map(|(alias, id)| (alias.clone(), id.to_string())).collect()
    }

    fn max_model_len(&self, model: &str) -> Option<usize> {
        self.requests_if_served(model)?.max_model_len()
    }

    fn source_type(&self, model: &str) -> Option<String> {
        self.requests_if_served(model)?.source_type()
    }

    fn submit(&self, request: GenerateRequest) -> BoxFuture<'_, Result<Vec<mpsc::Receiver<Event>>, ServiceError>> {
        self.submit_traced(request).map_ok(|all| all.into_iter().map(|answer| answer.events).collect()).boxed()
    }

    fn submit_traced(&self, request: GenerateRequest) -> BoxFuture<'_, Result<Vec<TracedAnswer>, ServiceError>> {
        self.submit_with(request, SubmitOptions::default())
    }

    fn submit_with(
        &self,
        request: GenerateRequest,
        options: SubmitOptions,
    ) -> BoxFuture<'_, Result<Vec<TracedAnswer>, ServiceError>> {
        async move {
            let requests = self.requests_for(&request.model)?;
            Ok(requests.submit(SubmittedRequest { request, options, images: Default::default() }, None).await?)
        }
        .boxed()
    }

    fn count(&self, model: &str, prompt: Prompt) -> BoxFuture<'_, Result<usize, ServiceError>> {
        let model = model.to_owned();
        async move { self.requests_for(&model)?.count(&model, prompt, Default::default()).await }.boxed()
    }

    fn count_pinned(
        &self,
        _model: &str,
        pinned_id: &str,
        prompt: Prompt,
    ) -> BoxFuture<'_, Result<usize, ServiceError>> {
        Service::count(self, pinned_id, prompt)
    }

    fn token_bytes(&self, model: &str, token: u32) -> Vec<u8> {
        self.requests_if_served(model).map(|requests| requests.token_bytes(token)).unwrap_or_default()
    }

    fn other_nodes(&self) -> Vec<NodeApi> {
        api_address::of_members(&self.node.view)
    }

    fn metrics(&self) -> String {
        let GeneratorHandles { view, loaded, metrics, .. } = &self.node;
        let state = view.served().snapshot();
        metrics.epoch.set(state.epoch().0 as i64);
        metrics.nodes_up.set(state.members.len() as i64 - view.down().len() as i64);
        metrics.coverage.set(self.readiness().coverage);
        metrics.memory_bytes.set(loaded.ledger_bytes() as i64);
        metrics
            .memory_budget_bytes
            .set(loaded.granted().map_or(self.node.memory_bytes, |limits| limits.memory_bytes) as i64);
        let engines = loaded.engines();
        metrics.note_engine(meter::activity(&engines));
        metrics.note_offload(&meter::offload(&engines));
        metrics.sessions_waiting.set(self.requests().waiting() as i64);
        update_placement(view, view.served().snapshot().registered_id(), metrics);
        update_loaded(&[loaded], metrics);
        metrics.text()
    }

    fn overview(&self) -> watch::Receiver<Arc<Overview>> {
        self.node.dashboard.watch()
    }
}
