//! This node's part in fine-tuning one of the mesh's models.
//!
//! The training loop runs in the `coel train` process, which also computes the embedding and the loss. The node that
//! this process connects to ([`entry`]) divides the layers among nodes ([`plan`]) and relays one stream to each. On
//! each of those nodes, [`host`] runs a worker over its layers, with weights mapped from the blob store. A stage lasts
//! exactly as long as its stream.

mod admission;
pub(crate) mod entry;
mod gate;
mod host;
pub(crate) mod link;
mod plan;
pub(crate) mod tables;
mod weights;
pub(crate) mod wire;

use std::path::PathBuf;
use std::sync::Arc;

use admission::Runs;
use coel_gossip::Incoming;
use coel_model::system::guest::Foreground;
use coel_store::ModelId;
use link::Link;
use tokio::task::JoinSet;
use wire::Fault;
pub(crate) use wire::PROTOCOL;
pub use wire::{accepts, samples};

use crate::catalog::registry::ModelMeta;
use crate::config::NodeConfig;
use crate::deployment::hosting::ModelHosting;
use crate::deployment::{LocalDeployment, LocalDeployments};
use crate::mesh::foreground::{Need, Waiters};
use crate::util::ids;
use crate::util::training::TrainingLoad;

/// This node's part in training. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct Training {
    deployments: LocalDeployments,
    /// `--train-memory`.
    memory_bytes: Option<u64>,
    threads: usize,
    data: PathBuf,
    load: TrainingLoad,
    runs: Runs,
}

/// This node's part in training one model.
struct ModelTraining<'a> {
    all: &'a Training,
    model: ModelId,
    deployment: LocalDeployment,
    node: ModelHosting,
}

impl Training {
    pub fn new(deployments: LocalDeployments, config: &NodeConfig) -> Self {
        let memory_bytes = config.train_memory_bytes();
        let data = config.data.clone();
        Self {
            deployments,
            memory_bytes,
            threads: config.engine.threads,
            data,
            load: TrainingLoad::default(),
            runs: Runs::default(),
        }
    }

    pub fn load(&self) -> &TrainingLoad {
        &self.load
    }

    pub fn waiters(&self) -> &Waiters {
        self.deployments.view().waiters()
    }

    /// Serves the streams that members open, until the swarm stops. Dropping the future ends their stages.
    pub async fn serve(self, mut incoming: Incoming) {
        let mut sessions = JoinSet::new();
        while let Some((peer, stream)) = incoming.next().await {
            while sessions.try_join_next().is_some() {}
            let state = self.deployments.view().mesh();
            let Some(node) = state.node_of(&ids::peer_key(peer)) else { continue };
            let training = self.clone();
            let client = state.labels().of(node);
            sessions.spawn(async move {
                let mut link = Link::accepted(stream, training.deployments.metrics().clone());
                let served = training.host(&mut link, &client).await;
                link.finish(served).await;
            });
        }
    }

    fn of(&self, model: ModelId) -> Result<ModelTraining<'_>, Fault> {
        let Some(deployment) = self.deployments.get(model) else {
            // An unknown model is a retryable fault, because this node's log may be behind.
            let unknown = Fault::Lost("the model is not registered there, or has been removed".into());
            return Err(self.deployments.why_gone(model).map_or(unknown, Fault::Failed));
        };
        Ok(ModelTraining { all: self, model, node: deployment.hosting(), deployment })
    }
}

impl ModelTraining<'_> {
    /// A flag that is active while a `coel train` command runs on this machine.
    fn foreground(&self) -> Foreground {
        self.all.waiters().foreground(Need::Training)
    }

    /// The nice value of training threads. It is high enough that inference gets most of a core that both use.
    fn nice(&self) -> i32 {
        if self.node.low_priority && !self.foreground().is_active() { 19 } else { 10 }
    }

    fn meta(&self) -> Result<Arc<ModelMeta>, Fault> {
        self.node.view.model_meta(self.model).ok_or_else(|| Fault::Lost("it has not loaded the model yet".into()))
    }
}
