//! Implements the HTTP API's view of the node: each model's requests, the metrics and the dashboard.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;

use coel_api::service::encoders::{EmbedRequest, Embeddings, ModelKind};
use coel_api::service::submitted::{RequestError, SubmittedRequest};
use coel_api::service::tokenizing::Tokenizing;
use coel_api::service::{
    AdapterInfo, AnswerStream, ModelDetails, ModelInfo, ModelState, NodeApi, Overview, Prompt, Pull, PullRefusal,
    Readiness, Selected, Service, ServiceError, ThinkingLevels,
};
use coel_base::memory::MemoryLedger;
use coel_base::requests::{Journal, Record};
use coel_base::shell::shell_operand;
use coel_model::serve::device_name::Device;
use coel_model::text::images::ChatImages;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::watch;

use super::api_pull::ApiPuller;
use crate::config::NodeConfig;
use crate::deployment::generation::{Requests, Resubmit, node_is_leaving, registered_models, unknown_model};
use crate::deployment::{self, LocalDeployment, LocalDeployments};
use crate::mesh::advert::api_address;
use crate::mesh::foreground::Need;
use crate::mesh::requests::MeshRequests;
use crate::monitor::dashboard::Dashboard;
use crate::monitor::status::update_node_metrics;

/// A node's [`Service`].
#[derive(Clone)]
pub(super) struct NodeService {
    deployments: LocalDeployments,
    dashboard: Dashboard,
    /// Present with `--api-pull`.
    puller: Option<Arc<ApiPuller>>,
    checks_token_ids: bool,
    keeps_reasoning: bool,
}

impl NodeService {
    pub(super) fn new(
        deployments: LocalDeployments,
        dashboard: Dashboard,
        puller: Option<ApiPuller>,
        config: &NodeConfig,
    ) -> Self {
        let NodeConfig { checks_token_ids, keeps_reasoning, .. } = *config;
        Self { deployments, dashboard, puller: puller.map(Arc::new), checks_token_ids, keeps_reasoning }
    }

    /// The deployment of a model or an adapter.
    fn deployment(&self, asked: &str) -> Option<LocalDeployment> {
        let state = self.deployments.view().mesh();
        let of_adapter = || {
            let models = self.models();
            let adapters = self.adapters();
            state.find(&Selected::find(&models, &adapters, Some(asked))?.model.id)
        };
        self.deployments.get(state.find(asked).or_else(of_adapter)?)
    }

    /// The request handler of a model or an adapter. Until this node has caught up with the log, no name is unknown.
    fn requests(&self, asked: &str) -> Result<Arc<Requests>, RequestError> {
        let view = self.deployments.view();
        match self.registered(asked) {
            Err(_) if !view.is_member(&view.mesh()) => Err(RequestError::NotReady(self.deployments.readiness())),
            found => Ok(found?.requests),
        }
    }

    /// Rewrites `ID[:ADAPTER]` to the id of the model's new version. `None` if the model has not been replaced.
    fn redirected(&self, asked: &str) -> Option<String> {
        let (id, adapter) = asked.split_at(asked.find(':').unwrap_or(asked.len()));
        Some(format!("{}{adapter}", self.deployments.successor(id.parse().ok()?)?))
    }

    /// Runs `call` on the model named `asked`. If the call fails and a new version has replaced the model meanwhile,
    /// retries on the new version.
    async fn call_current<T, E, F: Future<Output = Result<T, E>>>(
        &self,
        mut asked: String,
        call: impl Fn(String) -> F,
    ) -> Result<T, E> {
        loop {
            asked = self.redirected(&asked).unwrap_or(asked);
            match call(asked.clone()).await {
                Err(_) if self.redirected(&asked).is_some() => {}
                result => return result,
            }
        }
    }

    /// A callback that resubmits the answer with a given index to the model's new version, if there is one.
    fn resubmitter(&self, submitted: SubmittedRequest) -> Resubmit {
        let service = self.clone();
        Arc::new(move |index: usize| {
            let model = service.redirected(&submitted.request.model)?;
            let service = service.clone();
            let mut again = submitted.clone();
            let request = &mut again.request;
            request.model = model;
            request.answers = 1;
            request.params.sampling.seed = request.params.sampling.seed.wrapping_add(index as u64);
            Some(async move { service.generate(again).await }.boxed())
        })
    }

    fn registered(&self, asked: &str) -> Result<LocalDeployment, ServiceError> {
        self.deployment(asked).ok_or_else(|| unknown_model(&self.deployments.view().mesh(), asked))
    }
}

impl Service for NodeService {
    fn models(&self) -> Vec<ModelInfo> {
        registered_models(&self.deployments.view().mesh())
    }

    fn refresh_models(&self) -> BoxFuture<'_, ()> {
        self.deployments.view().until_level_with_peers().boxed()
    }

    fn import_progress(&self, model: Option<&str>) -> Option<String> {
        self.deployments.view().import_progress(model)
    }

    fn adapters(&self) -> Vec<AdapterInfo> {
        let all = self.deployments.all().into_iter().flat_map(|it| it.requests.adapters());
        all.filter(|adapter| self.redirected(&adapter.model).is_none()).collect()
    }

    fn default_model(&self) -> Option<String> {
        Some(self.deployments.default()?.model.to_string())
    }

    fn aliases(&self) -> BTreeMap<String, String> {
        let state = self.deployments.view().mesh();
        state.aliases.iter().map(|(alias, id)| (alias.clone(), id.to_string())).collect()
    }

    fn other_ids(&self) -> BTreeMap<String, String> {
        let state = self.deployments.view().mesh();
        state.ids().filter(|(id, model)| id != model).map(|(id, model)| (id.to_string(), model.to_string())).collect()
    }

    fn readiness(&self) -> Readiness {
        // A mesh that has only embedding models, and is importing no other, is ready to serve those.
        let lacks_chat_model = self.deployments.default().is_none() && self.import_progress(None).is_none();
        let embedders = if lacks_chat_model { self.deployments.all() } else { Vec::new() };
        let best = embedders.iter().map(|model| model.readiness.now()).max_by_key(|readiness| readiness.ready);
        best.unwrap_or_else(|| self.deployments.readiness())
    }

    fn wait_reason(&self, model: &str) -> Option<String> {
        self.deployment(model)?.readiness.now().reason()
    }

    fn model_kind(&self, model: &str) -> ModelKind {
        let id = self.deployments.view().mesh().find(model);
        id.map(|id| self.deployments.encoders().kind(id)).unwrap_or_default()
    }

    fn model_state(&self, model: &str) -> ModelState {
        match self.deployment(model).map(|deployment| deployment.state()) {
            None | Some(deployment::ModelState::Loaded) => ModelState::Loaded,
            Some(deployment::ModelState::Loading) => ModelState::Loading,
            Some(deployment::ModelState::Unloaded) => ModelState::Unloaded,
            Some(deployment::ModelState::Unloading | deployment::ModelState::Removing) => ModelState::Unloading,
        }
    }

    fn model_details(&self, model: &str) -> Option<ModelDetails> {
        let deployment = self.deployment(model)?;
        if let Some(id) = deployment.embedder() {
            return deployment.encoders.details(id);
        }
        let meta = deployment.requests.adapted(model).or_else(|| deployment.view.meta())?;
        let mut details = ModelDetails::new(meta.sizes.spec(), &meta.text);
        details.weight_type = crate::util::rung_names::source_type(&meta.sizes).unwrap_or(details.weight_type);
        details.size_bytes = deployment.size_bytes()?;
        details.memory_bytes = deployment.loaded.ledger_bytes();
        details.memory_bytes += deployment.encoders.memory_bytes(deployment.model);
        for model in deployment.loaded.engines() {
            if matches!(model.engine.device(), Device::Cuda(_) | Device::Vulkan(_)) {
                let ledger = model.engine.memory();
                details.gpu_memory_bytes += ledger.total().saturating_sub(ledger.cpu_offload_bytes);
            }
        }
        Some(details)
    }

    fn thinking_levels(&self, model: &str) -> Option<ThinkingLevels> {
        let deployment = self.deployment(model)?;
        let meta = deployment.requests.adapted(model).or_else(|| deployment.view.meta())?;
        Some(ThinkingLevels::new(&meta.text))
    }

    fn prioritize(&self, model: &str) -> Option<Arc<dyn Any + Send + Sync>> {
        Some(self.deployments.view().waiters().wait_for(Need::Model(model.parse().ok()?))?)
    }

    fn load(&self, model: &str) -> BoxFuture<'_, Result<(), ServiceError>> {
        self.call_current(model.to_owned(), move |model| async move {
            let deployment = self.registered(&model)?;
            match deployment.embedder() {
                Some(id) => deployment.encoders.load(id).await,
                None => deployment.requests.load().await,
            }
        })
        .boxed()
    }

    fn unload(&self, model: &str) -> BoxFuture<'_, Result<(), ServiceError>> {
        let deployment = self.registered(model);
        async move {
            let invalid = |message| ServiceError::Invalid { param: Some("model"), message };
            let deployment = deployment?;
            let id = deployment.model;
            if deployment.view.mesh().record(id).pinned {
                let name = deployment.name();
                return Err(invalid(format!(
                    "the model '{name}' is pinned; unload it with `coel model unload {}`",
                    shell_operand(&name)
                )));
            }
            let is_unloaded =
                matches!(deployment.state(), deployment::ModelState::Unloaded | deployment::ModelState::Removing);
            if is_unloaded && deployment.embedder().is_none() {
                return Ok(());
            }
            self.deployments.unload(id).await.map_err(|error| ServiceError::NotReady(error.to_string()))
        }
        .boxed()
    }

    fn max_model_len(&self, model: &str) -> Option<usize> {
        let deployment = self.deployment(model)?;
        match deployment.embedder() {
            Some(id) => Some(self.deployments.encoders().details(id)?.context_tokens),
            None => deployment.requests.max_model_len(),
        }
    }

    fn rungs(&self, model: &str) -> BTreeMap<coel_store::Precision, String> {
        self.deployment(model).map(|deployment| deployment.requests.rungs()).unwrap_or_default()
    }

    fn source_type(&self, model: &str) -> Option<String> {
        self.deployment(model)?.requests.source_type()
    }

    fn generate(&self, submitted: SubmittedRequest) -> BoxFuture<'_, Result<Vec<AnswerStream>, RequestError>> {
        self.call_current(submitted.request.model.clone(), move |model| {
            let mut submitted = submitted.clone();
            submitted.request.model = model;
            let resubmit = self.resubmitter(submitted.clone());
            async move {
                if self.deployments.is_leaving() {
                    return Err(node_is_leaving().into());
                }
                let requests = self.requests(&submitted.request.model)?;
                self.deployments.encoders().prepare_tower(requests.node().view.id(), &submitted.images).await;
                requests.submit(submitted, Some(resubmit)).await
            }
        })
        .boxed()
    }

    fn memory_ledger(&self) -> MemoryLedger {
        self.deployments.metrics().ledger.clone()
    }

    fn refuses_image(&self, model: &str, decode_bytes: u64) -> BoxFuture<'_, bool> {
        match self.deployment(model) {
            Some(deployment) => self.deployments.encoders().refuses_image(deployment.model, decode_bytes).boxed(),
            None => std::future::ready(false).boxed(),
        }
    }

    fn embed(&self, request: EmbedRequest) -> BoxFuture<'_, Result<Embeddings, ServiceError>> {
        let request = Arc::new(request);
        self.call_current(request.model.clone(), move |model| {
            let request = request.clone();
            async move {
                let id = self.registered(&model)?.model;
                let embedded = self.deployments.encoders().embed(id, request, self.checks_token_ids).await;
                // Report a removal instead of the failure that it has caused.
                embedded.map_err(|error| self.registered(&model).err().unwrap_or(error))
            }
        })
        .boxed()
    }

    fn pull(&self, name: &str) -> Result<Pull, PullRefusal> {
        self.puller.as_ref().ok_or(PullRefusal::Disabled)?.start(name)
    }

    fn count(&self, pinned_id: &str, prompt: Prompt, images: ChatImages) -> BoxFuture<'_, Result<usize, ServiceError>> {
        self.call_current(pinned_id.to_owned(), move |model| {
            let prompt = prompt.clone();
            let images = images.clone();
            async move { self.requests(&model)?.count(&model, prompt, images).await }
        })
        .boxed()
    }

    fn keeps_reasoning(&self) -> bool {
        self.keeps_reasoning
    }

    fn tokenize(&self, model: &str, text: Tokenizing) -> BoxFuture<'_, Result<Vec<u32>, ServiceError>> {
        self.call_current(model.to_owned(), move |model| {
            let text = text.clone();
            async move { self.requests(&model)?.tokenize(&model, text).await }
        })
        .boxed()
    }

    fn detokenize(&self, model: &str, tokens: Vec<u32>) -> BoxFuture<'_, Result<String, ServiceError>> {
        self.call_current(model.to_owned(), move |model| {
            let tokens = tokens.clone();
            async move { self.requests(&model)?.detokenize(&model, &tokens).await }
        })
        .boxed()
    }

    fn token_bytes(&self, model: &str, token: u32) -> Vec<u8> {
        // Use the old version's tokenizer as long as its deployment exists. The new version starts serving only after
        // that deployment is gone.
        let successor = self.redirected(model).filter(|_| self.deployment(model).is_none());
        let model = successor.as_deref().unwrap_or(model);
        self.deployment(model).map(|deployment| deployment.requests.token_bytes(token)).unwrap_or_default()
    }

    fn other_nodes(&self) -> Vec<NodeApi> {
        api_address::of_members(self.deployments.view())
    }

    fn journal(&self) -> &Journal {
        &self.deployments.metrics().journal
    }

    fn records(&self, id: Option<String>) -> BoxFuture<'_, Vec<Record>> {
        let requests =
            MeshRequests { view: self.deployments.view().clone(), metrics: self.deployments.metrics().clone() };
        async move { requests.gather(id.as_deref()).await }.boxed()
    }

    fn metrics(&self) -> String {
        let metrics = self.deployments.metrics();
        update_node_metrics(&self.deployments, metrics);
        metrics.text()
    }

    fn overview(&self) -> watch::Receiver<Arc<Overview>> {
        self.dashboard.watch()
    }

    fn overview_of(&self, model: &str) -> watch::Receiver<Arc<Overview>> {
        let model = self.deployments.find(model).ok().map(|deployment| deployment.model);
        model.map_or_else(|| self.dashboard.watch(), |model| self.dashboard.watch_model(model))
    }
}
