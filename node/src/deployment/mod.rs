//! This node's part in serving models: the weights it hosts, its stages, its expert calls and its requests.
//!
//! Each registered model has a [`LocalDeployment`], which reads the mesh through a [`ModelView`]. [`LocalDeployments`] holds all
//! of them. All state of the serving path is reached through these handles, and none of it is global. Status and the
//! dashboard read that state, but this module does not depend on them.

pub mod encoders;
pub(crate) mod experts;
pub(crate) mod gate;
pub(crate) mod generation;
pub mod hosting;
mod models;
pub(crate) mod purge;
pub mod readiness;
pub(crate) mod served;
pub mod stages;
mod tasks;

use std::sync::Arc;

use coel_api::service::ServiceError;
use coel_base::metrics::Metrics;
use coel_model::speculation::draft_model::VocabularyMismatch;
use coel_model::system::guest::Yields;
use coel_placement::budget::Limits;
use coel_store::{Blobs, ModelId};
use coel_transfer::fetch::Fetcher;
use encoders::Encoders;
use experts::caller::{ModelCaller, ModelCallerHandles};
use gate::OwnGate;
use generation::{AnswerGate, RequestHandles, Requests};
pub(crate) use hosting::adapters;
use hosting::{Broker, Loaded, ModelHosting, PartStore};
pub(crate) use models::{Admitter, Hold, LocalDeployments, Supervisor, UnknownModel, resolve_model};
pub use models::{ModelState, ModelSummary};
use readiness::ModelReadiness;
use stages::{StageHandles, Stages};

use crate::catalog::cloud::CloudModels;
use crate::catalog::imports::Imports;
use crate::catalog::registry::ModelRegistry;
use crate::config::NodeConfig;
use crate::mesh::planning::reports::{ModelMeasurements, OwnTraffic};
use crate::mesh::{MeshView, ModelOffer, ModelView};
use crate::util::lifecycle::Lifecycle;

/// The parts of a node that a deployment uses but does not own.
pub(crate) struct DeploymentHandles {
    pub config: NodeConfig,
    /// The configured limits on the selected device, before the model is known.
    pub limits: Limits,
    /// Divides the node's memory among the models.
    pub broker: Broker,
    pub encoders: Encoders,
    pub view: MeshView,
    pub registry: ModelRegistry,
    pub blobs: Arc<Blobs>,
    pub fetcher: Fetcher,
    pub parts: PartStore,
    pub cloud: CloudModels,
    pub imports: Imports,
    /// Closed when the node leaves the mesh.
    pub answers: AnswerGate,
    pub metrics: Arc<Metrics>,
    pub lifecycle: Lifecycle,
    /// Whether the node has just joined.
    pub newcomer: bool,
}

/// The serving path of one model on this node, whether or not it is loaded. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct LocalDeployment {
    pub model: ModelId,
    pub view: ModelView,
    pub offer: ModelOffer,
    /// The engines, and the experts that they hold.
    pub loaded: Loaded,
    pub readiness: ModelReadiness,
    /// The experts that recent tokens were routed to.
    pub traffic: OwnTraffic,
    pub requests: Arc<Requests>,
    pub stages: Stages,
    pub admitter: Admitter,
    /// Shared by all models.
    pub encoders: Encoders,
    wiring: Arc<Wiring>,
}

/// The configuration and handles for starting a deployment's tasks.
struct Wiring {
    config: NodeConfig,
    caller: Arc<ModelCaller>,
    hosting: ModelHosting,
    broker: Broker,
}

impl LocalDeployment {
    /// Nothing is loaded or served until the tasks run.
    fn new(node: &DeploymentHandles, model: ModelId) -> Self {
        let DeploymentHandles { config, limits, imports, metrics, lifecycle, .. } = node;
        let view = node.view.model_view(model);
        let offer = view.offer().clone();
        let loaded = Loaded::new(config.quality, config.is_gate_biased());
        let traffic = OwnTraffic::default();
        let encoders = node.encoders.clone();
        let caller = Arc::new(ModelCaller::new(ModelCallerHandles {
            loaded: loaded.downgrade(),
            view: view.clone(),
            metrics: metrics.clone(),
            wire: config.quality,
        }));
        let stages = Stages::new(StageHandles {
            view: view.clone(),
            loaded: loaded.clone(),
            offer: offer.clone(),
            traffic: traffic.clone(),
            metrics: metrics.clone(),
            loans: node.broker.loans().clone(),
            keeps_standby: config.keeps_standby(),
        });
        let hosting = ModelHosting {
            limits: *limits,
            low_priority: config.engine.yields != Yields::Never,
            view: view.clone(),
            registry: node.registry.clone(),
            blobs: node.blobs.clone(),
            fetcher: node.fetcher.clone(),
            parts: node.parts.clone(),
            offer: offer.clone(),
            loaded: loaded.clone(),
            imports: imports.clone(),
            cloud: node.cloud.clone(),
            traffic: traffic.clone(),
            metrics: metrics.clone(),
            lifecycle: lifecycle.clone(),
            newcomer: node.newcomer,
            rows_max: coel_calls::wire::rows_max,
        };
        let readiness = ModelReadiness {
            view: view.clone(),
            loaded: loaded.clone(),
            imports: imports.clone(),
            leader_report: Arc::default(),
        };
        let admitter = Admitter::new(readiness.clone(), lifecycle.clone());
        let requests = Arc::new(Requests::new(RequestHandles {
            view: view.clone(),
            loaded: loaded.clone(),
            stages: Some(stages.clone()),
            caller: Some(caller.clone()),
            encoders: Some(encoders.clone()),
            readiness: readiness.clone(),
            admitter: admitter.clone(),
            answers: node.answers.clone(),
            traffic: traffic.clone(),
            metrics: metrics.clone(),
            lifecycle: lifecycle.clone(),
            gate_biased: config.is_gate_biased(),
            gate: OwnGate::new(config.gate_kl),
            quality: config.quality,
            kv_tokens: limits.kv_tokens,
            grows_kv: config.kv_tokens_is_default(),
            speculates: config.speculates,
            draft: config.draft.clone(),
        }));
        let wiring = Arc::new(Wiring { config: config.clone(), caller, hosting, broker: node.broker.clone() });
        Self { model, view, offer, loaded, readiness, traffic, requests, stages, admitter, encoders, wiring }
    }

    /// The model's id if it is an embedding model or a reranker. Those run on [`Encoders`], not on engines.
    pub fn embedder(&self) -> Option<ModelId> {
        self.view.mesh().is_embedder(self.model).then_some(self.model)
    }

    /// The handles through which weights reach this node's disk.
    pub fn hosting(&self) -> ModelHosting {
        self.wiring.hosting.clone()
    }

    /// This node's measurements from serving the model.
    pub fn measurements(&self) -> ModelMeasurements {
        let caller = self.wiring.caller.clone();
        let loaded = self.loaded.downgrade();
        ModelMeasurements {
            view: self.view.clone(),
            traffic: self.traffic.clone(),
            wire: self.wiring.config.quality,
            ways: Arc::new(move || caller.ways()),
            speed: Arc::new(move || loaded.upgrade()?.speed_of(0)),
        }
    }

    /// The reason that the node's draft model cannot be used with this model, if any.
    pub fn draft_mismatch(&self) -> Option<VocabularyMismatch> {
        let draft = self.wiring.config.draft.as_ref()?;
        draft.check(&self.view.model_meta(self.model)?.text.tokenizer).err()
    }

    /// Loads the model if necessary, and keeps it loaded until the hold is dropped.
    pub async fn hold(&self) -> Result<Hold, ServiceError> {
        Ok(self.admitter.hold().await?)
    }
}
