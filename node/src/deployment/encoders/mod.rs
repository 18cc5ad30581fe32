//! The node's service for encoders: vision towers, embedding models and rerankers.
//!
//! An encoder runs whole on the CPU of any node, in memory that the chat models [lend](super::hosting::loans) it. Only
//! its registration is in the log, so it needs neither the leader nor a quorum. The decisions are in
//! [`coel_placement::encoders`].
//!
//! | module | responsibility |
//! |---|---|
//! | [`embed`], [`dispatch`] | on the entry node: cut a request into jobs, and send them to hosts |
//! | [`tokenizers`] | on the entry node: build tokenizers within the budget |
//! | [`drain`] | wait for running requests |
//! | [`job`], [`wire`] | the jobs, and their protocol |
//! | [`queue`] | the order of waiting jobs |
//! | [`host`], [`lanes`] | on a host: load and free encoders, and compute |

mod dispatch;
mod drain;
mod embed;
mod host;
mod job;
mod lanes;
mod queue;
mod tokenizers;
pub mod wire;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coel_api::service::ServiceError;
use coel_api::service::encoders::ModelKind;
use coel_base::metrics::Metrics;
use coel_image::Image;
use coel_model::system::guest::Yields;
use coel_model::text::images::ChatImages;
use coel_os::sync::lock;
use coel_placement::Counts;
use coel_placement::encoders::{pace::Lane, schedule::Attempt};
use coel_store::{MeshState, ModelId, NodeId};
use futures::future::join_all;
use tokio::sync::{OnceCell, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use self::drain::OpenRequests;
pub(crate) use self::embed::embedder_details;
use self::host::Hosted;
use self::job::{Job, Registered};
use self::lanes::Lanes;
use self::queue::JobQueue;
use self::tokenizers::{ChargedTokenizer, TokenizerQueue};
use super::hosting::loans::Loans;
use crate::config::NodeConfig;
use crate::mesh::MeshView;
use crate::mesh::weights::encoders::EncoderStore;

/// The longest wait for the adverts to show a load or an unload.
const ADVERT_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest wait for the nodes to refuse an image. A node checks its memory first, so a slower one is loading.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// A handle to the service. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct Encoders(Arc<Inner>);

struct Inner {
    view: MeshView,
    store: EncoderStore,
    loans: Loans,
    metrics: Arc<Metrics>,
    stopping: CancellationToken,
    lanes: Lanes,
    hosted: watch::Sender<BTreeMap<ModelId, Arc<Hosted>>>,
    /// Held while an encoder takes memory, so that two do not count on the same bytes.
    borrowing: tokio::sync::Mutex<()>,
    records: Mutex<BTreeMap<ModelId, Arc<Record>>>,
    tokenizers: TokenizerQueue,
    /// Limits the calls to each lane of each peer. Every unfinished call holds a reference.
    calls: Mutex<BTreeMap<(NodeId, Lane), Arc<JobQueue>>>,
}

/// The state that this node keeps for a registered encoder, whether or not it is loaded.
#[derive(Default)]
struct Record {
    loading: Arc<tokio::sync::Mutex<()>>,
    usage: Mutex<Usage>,
    requests: OpenRequests,
}

#[derive(Default)]
struct Usage {
    counts: Counts,
    /// Freed like the weights. A request holds a reference while it tokenizes.
    tokenizer: Arc<OnceCell<Arc<ChargedTokenizer>>>,
    /// When a request last began or ended on this node.
    asked_at: Option<Instant>,
    /// The memory that stays set aside for it because it has run here.
    aside_bytes: u64,
    /// When it was last loaded, if that memory comes from a grown KV pool.
    displaced_at: Option<Instant>,
    /// Whether all nodes lacked the memory for this node's latest job for the tower.
    was_refused: bool,
}

impl Usage {
    fn free_tokenizer(&mut self, idle_max: Duration) {
        if self.counts.running == 0 && self.asked_at.is_some_and(|at| at.elapsed() >= idle_max) {
            self.asked_at = None;
            self.tokenizer = Arc::default();
        }
    }
}

impl Record {
    fn change<T>(&self, change: impl FnOnce(&mut Usage) -> T) -> T {
        change(&mut lock(&self.usage))
    }
}

/// A model's input and output modalities, according to the log.
pub(crate) fn model_kind(state: &MeshState, model: ModelId) -> ModelKind {
    let fallback = if state.is_embedder(model) { ModelKind::Embedding } else { ModelKind::Text };
    Registered::find(state, model).map_or(fallback, |encoder| encoder.kind())
}

/// Whether a dispatch has failed because every node lacks the memory. No other failure blames the model.
fn is_memory_refusal(error: &ServiceError) -> bool {
    matches!(error, ServiceError::Invalid { param: Some("model"), .. })
}

impl Encoders {
    /// Nothing is freed or advertised until [`Self::follow`] runs.
    pub fn new(
        config: &NodeConfig,
        view: MeshView,
        store: EncoderStore,
        loans: Loans,
        metrics: Arc<Metrics>,
        stopping: CancellationToken,
    ) -> Self {
        loans.change(|accounts| {
            accounts.budget_bytes = config.host_memory_bytes();
            accounts.draft_bytes = config.draft.as_ref().map_or(0, |draft| draft.bytes());
        });
        let lanes =
            Lanes::new(view.serving_signal().clone(), config.engine.yields != Yields::Never, config.engine.threads);
        let (hosted, borrowing, records, tokenizers, calls) = Default::default();
        let all = Inner { view, store, loans, metrics, stopping, lanes, hosted, borrowing, records, tokenizers, calls };
        Self(Arc::new(all))
    }

    pub fn store(&self) -> &EncoderStore {
        &self.0.store
    }

    fn record(&self, model: ModelId) -> Arc<Record> {
        lock(&self.0.records).entry(model).or_default().clone()
    }

    fn find(&self, model: ModelId) -> Result<Registered, ServiceError> {
        Registered::find(&self.0.view.mesh(), model).map_err(|error| ServiceError::NotReady(error.to_string()))
    }

    /// The tower's rows for `image`. Dropping the future cancels the work.
    pub async fn encode_image(
        &self,
        model: ModelId,
        image: Image,
        tokens_max: usize,
    ) -> Result<Vec<f32>, ServiceError> {
        self.run_tower(&self.find(model)?, Job::Encode { image, tokens_max }).await
    }

    async fn run_tower(&self, tower: &Registered, job: Job) -> Result<Vec<f32>, ServiceError> {
        let rows = self.dispatch(tower, Lane::Image, vec![job]).await;
        self.record(tower.model).change(|it| it.was_refused = rows.as_ref().is_err_and(is_memory_refusal));
        Ok(rows?.swap_remove(0))
    }

    /// Loads the tower before a request is admitted, unless some node has set enough memory aside for `images`. That
    /// may shrink a KV pool, which would otherwise wait for that request. A failure is left to the request, whose
    /// images may all be cached.
    pub async fn prepare_tower(&self, model: ModelId, images: &ChatImages) {
        let largest = (0..images.len()).filter_map(|index| images.get(index)).map(Image::decode_bytes).max();
        if let Some(decode_bytes) = largest {
            let _ = self.reserve_tower(model, decode_bytes).await;
        }
    }

    /// Whether no node has the memory for an image that takes `decode_bytes` to decode. This may load the tower.
    pub async fn refuses_image(&self, model: ModelId, decode_bytes: u64) -> bool {
        let reserved = timeout(REFUSAL_TIMEOUT, self.reserve_tower(model, decode_bytes)).await;
        matches!(reserved, Ok(Err(error)) if is_memory_refusal(&error))
    }

    async fn reserve_tower(&self, model: ModelId, decode_bytes: u64) -> Result<(), ServiceError> {
        let tower = self.find(model)?;
        let job = Job::Load { decode_bytes };
        let aside_bytes = self.0.view.encoder_nodes(model).iter().map(|it| it.aside_bytes).max();
        // `None` is less than any size, so this also holds if no node advertises the tower.
        let needs_more_memory = tower.memory_bytes(&job).ok() > aside_bytes;
        if needs_more_memory || self.record(model).change(|it| it.was_refused) {
            self.run_tower(&tower, job).await?;
        }
        Ok(())
    }

    /// Loads an embedding model on the node that would run this node's next query.
    pub async fn load(&self, model: ModelId) -> Result<(), ServiceError> {
        self.dispatch(&self.find(model)?, Lane::Query, vec![Job::Load { decode_bytes: 0 }]).await?;
        self.until_advertised(model, true).await;
        Ok(())
    }

    /// Frees the model's encoder, if it has one, on every node that is up.
    pub async fn unload(&self, model: ModelId) {
        let Ok(encoder) = self.find(model) else { return };
        self.unload_here(model);
        let mut calls = Vec::new();
        for it in self.0.view.encoder_nodes(model) {
            let attempt = Attempt { node: it.node, displaces: false };
            calls.push(self.call(&encoder, attempt, Lane::Query, Arc::new(Job::Unload)));
        }
        join_all(calls).await;
        self.until_advertised(model, false).await;
    }

    /// Waits up to [`ADVERT_TIMEOUT`] until the adverts show the encoder as loaded somewhere, or as loaded nowhere.
    async fn until_advertised(&self, model: ModelId, is_loaded: bool) {
        let mut changes = self.0.view.changes();
        let is_advertised = || !self.hosts(model).is_empty();
        let shown = async { while is_advertised() != is_loaded && changes.changed().await {} };
        let _ = timeout(ADVERT_TIMEOUT, shown).await;
    }

    pub fn kind(&self, model: ModelId) -> ModelKind {
        model_kind(&self.0.view.mesh(), model)
    }

    /// The live members that have the model's encoder in memory.
    pub fn hosts(&self, model: ModelId) -> Vec<NodeId> {
        self.0.view.encoder_nodes(model).into_iter().filter(|it| it.is_loaded).map(|it| it.node).collect()
    }

    /// This node's requests and loads for an embedding model.
    pub fn counts(&self, model: ModelId) -> Counts {
        self.record(model).change(|it| it.counts)
    }

    /// The memory of the model's encoder on this node.
    pub fn memory_bytes(&self, model: ModelId) -> u64 {
        self.0.hosted.borrow().get(&model).map_or(0, |it| it.loan.bytes())
    }

    /// The memory of all encoders on this node, with their tokenizers and image rows.
    pub fn held_bytes(&self) -> u64 {
        self.0.loans.accounts().encoder_bytes()
    }
}
