//! Requests on their entry node: admission, tokenization, and one task for each completion.
//!
//! Each task runs the model crate's generation loop on the best route: a local session on this node's complete copy, or
//! stages on any nodes. The task owns the tokens, so it survives the loss of either. A request has no deadline, except
//! on its wait for missing layers or experts. If its model is not loaded, the request is validated first, and then
//! waits for the load.

mod adapter;
mod answers;
mod backend;
mod completion;
mod context;
mod driver;
mod form;
mod hits;
mod holds;
mod images;
mod local_steps;
pub(crate) mod meter;
mod overflow;
mod permits;
mod prefill;
mod prompt;
mod reload;
mod score;
mod slot;
mod stopwatch;
mod submit;
#[cfg(test)]
mod tests;
mod usage;
mod windows;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use adapter::RequestAdapter;
pub use answers::{AnswerGate, Answering};
use coel_api::service::callable::take_callable_names;
use coel_api::service::submitted::RequestError;
use coel_api::service::tokenizing::Tokenizing;
use coel_api::service::{AdapterInfo, AnswerStream, ModelInfo, Prompt, Selected, ServiceError, take_final_message};
use coel_base::metrics::Metrics;
use coel_common::rounding::WireMode;
use coel_model::speculation::draft_model::DraftModel;
use coel_model::text::images::ChatImages;
use coel_os::sync::lock;
use coel_placement::budget::RUNNING_MAX;
use coel_store::{MeshState, Precision};
use futures::future::BoxFuture;
pub use hits::CacheHits;
use hits::HitLog;
use permits::Permits;
use prometheus_client::metrics::gauge::Gauge;
use prompt::Encoding;
use tokio::sync::Semaphore;

use super::Admitter;
use super::encoders::Encoders;
use super::experts::caller::ModelCaller;
use super::gate::OwnGate;
use crate::catalog::registry::ModelMeta;
use crate::deployment::adapters::Adapted;
use crate::deployment::hosting::Loaded;
use crate::deployment::readiness::ModelReadiness;
use crate::deployment::stages::Stages;
use crate::mesh::ModelView;
use crate::mesh::planning::reports::OwnTraffic;
use crate::util::lifecycle::Lifecycle;
use crate::util::rung_names::{RungNames, source_type};

/// How long a request waits for the tokenizer of a model that was just registered.
const FILES_WAIT_MAX: Duration = Duration::from_secs(30);

/// Starts the completion with this index again on the model's new version. `None` if the model has not been replaced.
pub(crate) type Resubmit = Arc<dyn Fn(usize) -> Option<Submission> + Send + Sync>;
pub(crate) type Submission = BoxFuture<'static, Result<Vec<AnswerStream>, RequestError>>;

/// Admits the requests for one model, and runs them.
pub(crate) struct Requests {
    node: RequestHandles,
    queue: Arc<Queue>,
    permits: Permits,
    hits: SharedHitLog,
    encoding: Encoding,
}

/// The parts of a deployment that requests use.
#[derive(Clone)]
pub(crate) struct RequestHandles {
    pub view: ModelView,
    /// The layers and experts that are loaded on this node.
    pub loaded: Loaded,
    /// The router for staged requests. Without it, only a node that runs all layers serves.
    pub stages: Option<Stages>,
    /// Sends the expert calls of local sessions. Without it, records do not show those.
    pub caller: Option<Arc<ModelCaller>>,
    /// Encodes images. Without it, only text is served.
    pub encoders: Option<Encoders>,
    /// Whether a request would be served.
    pub readiness: ModelReadiness,
    /// Keeps the model loaded for its requests.
    pub admitter: Admitter,
    /// Refuses new requests while the node is leaving.
    pub answers: AnswerGate,
    /// Routing statistics of the tokens that this node decodes.
    pub traffic: OwnTraffic,
    pub metrics: Arc<Metrics>,
    /// The node's shutdown signal.
    pub lifecycle: Lifecycle,
    /// Whether routers prefer this node's experts.
    pub gate_biased: bool,
    /// The gate that is fitted for `--gate-kl`.
    pub gate: OwnGate,
    /// The rounding of the rows sent to other nodes, and of the sums that they return.
    pub quality: WireMode,
    /// The configured KV cache size, in tokens.
    pub kv_tokens: usize,
    /// Whether `kv_tokens` is the default, in which case the KV pool grows into free memory.
    pub grows_kv: bool,
    /// Whether replies are decoded with drafts.
    pub speculates: bool,
    /// The draft model, for models with the same vocabulary.
    pub draft: Option<DraftModel>,
}

/// The semaphores that completions wait for.
struct Queue {
    running: Semaphore,
    /// One prompt at a time is scored.
    scoring: Semaphore,
}

#[derive(Clone, Default)]
struct SharedHitLog(Arc<Mutex<HitLog>>);

impl SharedHitLog {
    fn lock(&self) -> MutexGuard<'_, HitLog> {
        lock(&self.0)
    }
}

/// Increments a gauge until dropped.
struct Counted<'a>(&'a Gauge);

impl<'a> Counted<'a> {
    fn new(gauge: &'a Gauge) -> Self {
        gauge.inc();
        Self(gauge)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl Requests {
    pub fn new(node: RequestHandles) -> Self {
        let queue = Queue { running: Semaphore::new(RUNNING_MAX), scoring: Semaphore::new(1) };
        Self {
            node,
            queue: Arc::new(queue),
            permits: Permits::new(),
            hits: SharedHitLog::default(),
            encoding: Encoding::default(),
        }
    }

    pub fn node(&self) -> &RequestHandles {
        &self.node
    }

    /// The model's adapters.
    pub fn adapters(&self) -> Vec<AdapterInfo> {
        let model = self.node.view.id();
        let adapters = self.node.view.snapshot().record().deployment.adapters.clone();
        adapters.into_iter().map(|(name, versions)| AdapterInfo { model: model.to_string(), name, versions }).collect()
    }

    /// The context length, for prompt and completion together. `None` until this node has the model's metadata.
    pub fn max_model_len(&self) -> Option<usize> {
        let meta = self.node.view.meta()?;
        // Clients read this value only once, so it must not depend on whether the model is loaded.
        let pool = self.node.context().or_else(|| self.node.expected_context(&meta));
        let pool = pool.unwrap_or_else(|| meta.sizes.kv_tokens(self.node.kv_tokens));
        Some(pool.min(meta.spec().max_position_embeddings()))
    }

    /// The type of the model's source, if that is quantized.
    pub fn source_type(&self) -> Option<String> {
        let meta = self.node.view.meta()?;
        source_type(&meta.sizes)
    }

    /// The rung name for each precision, if the model is a precision ladder.
    pub fn rungs(&self) -> BTreeMap<Precision, String> {
        let meta = self.node.view.meta();
        meta.map(|meta| RungNames::of(meta.sizes.rungs()).0).unwrap_or_default()
    }

    /// Counts a prompt's tokens, even if they do not fit.
    pub async fn count(&self, model: &str, mut prompt: Prompt, images: ChatImages) -> Result<usize, ServiceError> {
        self.wait_for_tokenizer().await;
        let mut prefill = None;
        if let Prompt::Chat(chat) = &mut prompt {
            take_callable_names(chat);
            // Agents count the tokens of partial chats. A final message that cannot be continued is counted as complete.
            prefill = take_final_message(chat).unwrap_or_default();
        }
        let meta = match self.select(model)? {
            (meta, Some(adapter)) => adapter.adapt(meta).await?.meta,
            (meta, None) => meta,
        };
        let images = self.node.image_prompt(&meta, images, None)?;
        Ok(self.encoding.encode(meta, prompt, images, prefill, None).await?.tokens.len())
    }

    /// The tokens of a text.
    pub async fn tokenize(&self, model: &str, text: Tokenizing) -> Result<Vec<u32>, ServiceError> {
        self.wait_for_tokenizer().await;
        self.encoding.tokenize(self.model(model)?, text).await
    }

    /// The text of `tokens`, with the names of the special ones.
    pub async fn detokenize(&self, model: &str, tokens: &[u32]) -> Result<String, ServiceError> {
        self.wait_for_tokenizer().await;
        prompt::detokenize(&*self.model(model)?, tokens)
    }

    /// The bytes of a token. Empty for an unknown token, and until this node has the tokenizer.
    pub fn token_bytes(&self, token: u32) -> Vec<u8> {
        let meta = self.node.view.meta();
        meta.map(|meta| meta.text.tokenizer.token_bytes(token).to_vec()).unwrap_or_default()
    }

    /// Waits for the model's tokenizer and its current chat template, unless no live source has them.
    async fn wait_for_tokenizer(&self) {
        let view = &self.node.view;
        let model = view.id();
        // An adapter may bring the template, so wait for the adapters' task. A new version of a model gets requests
        // before that task has started.
        if !view.mesh().deployment(model).adapters.is_empty() {
            let _ = tokio::time::timeout(FILES_WAIT_MAX, self.node.loaded.adapters().until_started()).await;
        }
        if view.model_meta(model).is_some() {
            return view.refresh_model_meta(model).await;
        }
        let mut changes = view.changes();
        let is_coming = || view.model_meta(model).is_none() && view.why_not_loadable().is_none();
        let until_settled = async { while is_coming() && changes.changed().await {} };
        let waiting = self.node.lifecycle.stopping().run_until_cancelled(self.node.admitter.unless_gone(until_settled));
        // If the files have not arrived, the caller refuses the request.
        let _ = tokio::time::timeout(FILES_WAIT_MAX, waiting).await;
    }

    /// The model's metadata, if `asked` is its id, its name or an alias.
    fn model(&self, asked: &str) -> Result<Arc<ModelMeta>, RequestError> {
        let view = &self.node.view;
        let state = view.snapshot();
        if !view.is_member(&state) {
            return Err(self.not_ready());
        }
        if !state.is_called(asked) {
            return Err(unknown_model(&state, asked).into());
        }
        let meta = view.model_meta(view.id()).ok_or_else(|| self.not_ready())?;
        match view.registry().refusal(&view.mesh(), meta.id) {
            Some(why) => Err(ServiceError::Invalid { param: Some("model"), message: why.to_string() }.into()),
            None => Ok(meta),
        }
    }

    /// The model that `asked` names, and the version of its adapter if it names one.
    fn select(&self, asked: &str) -> Result<(Arc<ModelMeta>, Option<Arc<RequestAdapter>>), RequestError> {
        let models = registered_models(&self.node.view.mesh());
        let adapters = self.adapters();
        let Some(Selected { model, adapter: Some((name, version)), .. }) =
            Selected::find(&models, &adapters, Some(asked))
        else {
            return Ok((self.model(asked)?, None));
        };
        Ok((self.model(&model.id)?, Some(RequestAdapter::new(self.node.loaded.adapters(), name, &version)?)))
    }

    /// The model with the chat templates of the adapter that `asked` names, if it names one and this node has its
    /// manifest.
    pub fn adapted(&self, asked: &str) -> Option<Arc<ModelMeta>> {
        let (meta, adapter) = self.select(asked).ok()?;
        let manifest = self.node.loaded.adapters().known_manifest(adapter?.id)?;
        Some(Adapted::new(meta, &manifest).ok()?.meta)
    }

    fn not_ready(&self) -> RequestError {
        match self.node.view.why_not_loadable() {
            Some(obstacle) => ServiceError::NotReady(obstacle).into(),
            None => RequestError::NotReady(self.node.readiness.now()),
        }
    }

    /// Loads the model as a request would.
    pub async fn load(&self) -> Result<(), ServiceError> {
        Ok(self.node.admitter.hold().await.map(drop)?)
    }

    /// Completions that wait for a slot, plus sessions that wait for KV cache pages on this node.
    pub fn waiting(&self) -> usize {
        let running = RUNNING_MAX - self.queue.running.available_permits();
        self.permits.taken().saturating_sub(running) + meter::activity(&self.node.loaded.engines()).waiting_for_pages
    }

    /// Whether any completion is running or queued.
    pub fn is_serving(&self) -> bool {
        self.permits.taken() > 0
    }

    pub fn cache_hits(&self) -> CacheHits {
        self.hits.lock().hits()
    }
}

/// All models that are registered.
pub(crate) fn registered_models(state: &MeshState) -> Vec<ModelInfo> {
    state.registrations().map(|(id, model)| ModelInfo { id: id.to_string(), name: model.name.clone() }).collect()
}

pub(crate) fn unknown_model(state: &MeshState, asked: &str) -> ServiceError {
    let known = state.registrations().map(|(_, model)| model.name.clone()).collect();
    ServiceError::UnknownModel { asked: asked.to_owned(), known }
}

/// The refusal of a node whose [`AnswerGate`] is closed.
pub(crate) fn node_is_leaving() -> ServiceError {
    ServiceError::NotReady("this node is leaving the mesh; ask another one".into())
}

fn internal(error: &dyn std::fmt::Display) -> ServiceError {
    ServiceError::Internal(error.to_string())
}
