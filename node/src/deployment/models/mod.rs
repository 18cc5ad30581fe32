//! The [`LocalDeployment`] of every registered model.
//!
//! - [`admitter`]: admits requests to a model, or queues them until it is loaded.
//! - [`waiting`]: the timeouts of a queued request.
//! - [`supervisor`]: runs each deployment's tasks, and starts and stops its hosting as the log says.
//! - [`actions`]: an operator's load, unload and removal.
//! - [`local`]: enters and leaves local mode.
//! - [`summary`]: a model's summary for status, the dashboard and the API.
//!
//! The decisions are in [`Admission`](coel_placement::Admission), which is pure.

mod actions;
mod admitter;
mod local;
mod summary;
mod supervisor;
mod waiting;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use admitter::{Admitter, Hold};
use coel_api::service::{ModelInfo, Readiness};
use coel_base::metrics::Metrics;
use coel_model::speculation::draft_model::DraftModel;
use coel_placement::budget::Limits;
use coel_store::{MeshState, ModelId, Wish};
pub use summary::{ModelState, ModelSummary};
pub(crate) use supervisor::Supervisor;
use tokio::sync::{mpsc, watch};

use super::generation::registered_models;
use super::{Broker, DeploymentHandles, Encoders, LocalDeployment, readiness};
use crate::catalog::inventory::succession::successor;
use crate::mesh::MeshView;
use crate::util::lifecycle::Lifecycle;

/// The shortest prefix that names a model by its id.
const ID_PREFIX_MIN: usize = 6;
/// Names of the default model.
const DEFAULT_NAMES: [&str; 2] = ["default", "coel"];

/// Why a name or an id selects no registered model.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnknownModel {
    /// It was removed or replaced. `why` is from [`LocalDeployments::why_gone`].
    #[error("{why}")]
    Gone { why: String },
    #[error("unknown model '{asked}' (not registered yet); {progress}")]
    Importing { asked: String, progress: String },
    #[error("unknown model '{asked}'; the mesh has no models")]
    NoModels { asked: String },
    #[error("unknown model '{asked}'; the mesh has: {}", .names.join(", "))]
    NoMatch { asked: String, names: Vec<String> },
}

impl UnknownModel {
    /// The error for a name that none of the models in `log` has.
    pub fn among(log: &MeshState, asked: &str) -> Self {
        let mut names: Vec<_> = log.registrations().map(|(_, model)| model.name.clone()).collect();
        names.sort_unstable();
        if names.is_empty() {
            Self::NoModels { asked: asked.into() }
        } else {
            Self::NoMatch { asked: asked.into(), names }
        }
    }
}

/// One deployment for each registered model, loaded or not. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct LocalDeployments(Arc<Inner>);

struct Inner {
    node: DeploymentHandles,
    registered: watch::Sender<BTreeMap<ModelId, LocalDeployment>>,
    /// LocalDeployments of removed models whose tasks have not ended yet.
    retired: watch::Sender<Vec<LocalDeployment>>,
    /// The name of every model that this process has seen registered. The log forgets the name of a replaced model.
    names: watch::Sender<BTreeMap<ModelId, String>>,
    /// New deployments, for the supervisor. The log limits the number of models.
    created: mpsc::UnboundedSender<LocalDeployment>,
}

impl LocalDeployments {
    /// Nothing is loaded or served until the supervisor runs.
    pub fn new(node: DeploymentHandles) -> (Self, Supervisor) {
        let (created, unsupervised) = mpsc::unbounded_channel();
        let (registered, retired, names) = Default::default();
        let deployments = Self(Arc::new(Inner { node, registered, retired, names, created }));
        deployments.follow_log();
        (deployments.clone(), Supervisor::new(deployments, unsupervised))
    }

    /// The view of the whole mesh.
    pub fn view(&self) -> &MeshView {
        &self.0.node.view
    }

    pub fn encoders(&self) -> &Encoders {
        &self.0.node.encoders
    }

    /// The node's devices and their memory.
    pub fn broker(&self) -> &Broker {
        &self.0.node.broker
    }

    pub fn draft(&self) -> Option<&DraftModel> {
        self.0.node.config.draft.as_ref()
    }

    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.0.node.metrics
    }

    pub fn lifecycle(&self) -> &Lifecycle {
        &self.0.node.lifecycle
    }

    /// The parts of the node that all deployments share.
    pub(super) fn shared(&self) -> &DeploymentHandles {
        &self.0.node
    }

    /// Whether a request for the default model would be served now.
    pub fn readiness(&self) -> Readiness {
        match self.default() {
            Some(default) => default.readiness.now(),
            None => readiness::without_model(self.view(), &self.0.node.imports),
        }
    }

    /// Whether the node is leaving the mesh, and refuses new requests.
    pub fn is_leaving(&self) -> bool {
        self.0.node.answers.is_closed()
    }

    pub fn get(&self, id: ModelId) -> Option<LocalDeployment> {
        self.follow_log();
        self.0.registered.borrow().get(&id).cloned()
    }

    /// The model with this name, alias, id or id prefix.
    pub fn find(&self, asked: &str) -> Result<LocalDeployment, UnknownModel> {
        let log = self.view().mesh();
        resolve_model(&log, asked).and_then(|id| self.get(id)).ok_or_else(|| self.why_unknown(&log, asked))
    }

    /// The model that is [asked for](Self::find), or else the default model if there is one.
    pub fn find_or_default(&self, asked: Option<&str>) -> Result<Option<LocalDeployment>, UnknownModel> {
        asked.map_or_else(|| Ok(self.default()), |asked| self.find(asked).map(Some))
    }

    fn why_unknown(&self, log: &MeshState, asked: &str) -> UnknownModel {
        if let Some(why) = asked.parse().ok().and_then(|id| self.why_gone(id)) {
            return UnknownModel::Gone { why };
        }
        if let Some(progress) = self.view().import_progress(Some(asked)) {
            return UnknownModel::Importing { asked: asked.into(), progress };
        }
        UnknownModel::among(log, asked)
    }

    /// The current version of a model that has been replaced.
    pub fn successor(&self, old: ModelId) -> Option<ModelId> {
        successor(&self.view().mesh(), old, self.0.names.borrow().get(&old).map_or("", String::as_str))
    }

    /// A message that says whether the model was removed or replaced. `None` if this node has seen neither happen.
    pub fn why_gone(&self, id: ModelId) -> Option<String> {
        let name = self.0.names.borrow().get(&id)?.clone();
        let fate = if self.successor(id).is_some() { "replaced by a new version" } else { "removed" };
        let is_gone = self.view().mesh().models.get(&id).is_none_or(|record| record.wish == Some(Wish::Remove));
        is_gone.then(|| format!("the model '{name}' has been {fate}"))
    }

    /// The mesh's default model. There is one whenever a chat model is registered.
    pub fn default(&self) -> Option<LocalDeployment> {
        self.get(self.view().mesh().default?)
    }

    /// The registered models.
    pub fn all(&self) -> Vec<LocalDeployment> {
        self.follow_log();
        self.0.registered.borrow().values().cloned().collect()
    }

    /// Watches the registered models.
    pub fn changes(&self) -> watch::Receiver<BTreeMap<ModelId, LocalDeployment>> {
        self.0.registered.subscribe()
    }

    /// The memory of all models on this node, with embedding tokenizers and image rows as far as the budget holds them.
    pub fn ledger_bytes(&self) -> u64 {
        self.chat_model_bytes() + self.broker().loans().accounts().lent_bytes(0)
    }

    /// The memory of the chat models' engines and adapters.
    pub fn chat_model_bytes(&self) -> u64 {
        let retired = self.0.retired.borrow().clone();
        self.all().iter().chain(&retired).map(|deployment| deployment.loaded.ledger_bytes()).sum()
    }

    /// The total time for which the loaded engines have waited for experts from disk.
    pub(crate) fn disk_waits(&self) -> Duration {
        let engines = self.all().into_iter().flat_map(|deployment| deployment.loaded.engines());
        engines.map(|model| model.engine.offload_stats().stall).sum()
    }

    /// The memory of imported weights that no engine has taken yet.
    pub(crate) fn preloaded_bytes(&self) -> u64 {
        coel_store::Preload::of(&self.0.node.blobs).bytes()
    }

    /// The node's budget. If one model has all of it, these are the limits that its hosting has settled on.
    pub fn granted(&self) -> Limits {
        let whole = self.broker().limits();
        let all = self.all();
        let only = all.iter().find(|deployment| deployment.loaded.share_bytes() == Some(whole.memory_bytes));
        only.and_then(|deployment| deployment.loaded.granted()).unwrap_or(whole)
    }

    /// Resolves once no task of a removed model runs any more.
    pub async fn until_stopped(&self, id: ModelId) {
        self.follow_log();
        let is_stopped = |retired: &Vec<LocalDeployment>| retired.iter().all(|deployment| deployment.model != id);
        // This cannot fail, because `self` holds the sender.
        let _ = self.0.retired.subscribe().wait_for(is_stopped).await;
    }

    /// Creates and retires deployments to match the log. Every accessor calls this first, so that its result never lags
    /// behind the log.
    fn follow_log(&self) {
        if self.0.registered.borrow().keys().eq(self.view().mesh().models.keys()) {
            return;
        }
        self.0.registered.send_modify(|registered| {
            // Read under the lock, so that an older state never replaces a newer one.
            let state = self.view().mesh();
            for (_, deployment) in registered.extract_if(.., |id, _| !state.models.contains_key(id)) {
                self.0.retired.send_modify(|retired| retired.push(deployment.clone()));
                deployment.admitter.retire();
            }
            for (&id, record) in &state.models {
                // An update renames the old version. If that version is being removed, its new name is only a
                // placeholder, so keep the name that is already recorded.
                if !registered.contains_key(&id) || record.wish != Some(Wish::Remove) {
                    self.0.names.send_modify(|names| drop(names.insert(id, record.registration.name.clone())));
                }
                registered.entry(id).or_insert_with(|| {
                    let deployment = LocalDeployment::new(&self.0.node, id);
                    // The supervisor is gone only when the node stops.
                    let _ = self.0.created.send(deployment.clone());
                    deployment
                });
            }
        });
    }
}

/// Resolves any name that the API accepts, or a unique prefix of an id.
pub(crate) fn resolve_model(state: &MeshState, asked: &str) -> Option<ModelId> {
    let default = || state.default.filter(|_| DEFAULT_NAMES.contains(&asked));
    let by_api_name = || {
        let models = registered_models(state);
        let found = ModelInfo::find(&models, Some(asked))?;
        state.find(&found.id)
    };
    let by_id_prefix = || {
        let mut matching =
            state.ids().filter(|(id, _)| asked.len() >= ID_PREFIX_MIN && id.to_string().starts_with(asked));
        let (_, model) = matching.next()?;
        let is_unique = matching.next().is_none();
        is_unique.then_some(model)
    };
    // A pulled model's name omits the Hub's URL prefix.
    let pulled = || {
        let location = asked.parse::<coel_cloud::Location>().ok()?.to_string();
        state.find(location.strip_prefix("hf://")?)
    };
    state.find(asked).or_else(default).or_else(by_api_name).or_else(by_id_prefix).or_else(pulled)
}
