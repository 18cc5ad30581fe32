//! The handles that control requests use: those of the node, and those of each model.

use coel_store::BlobId;
use tokio::sync::mpsc;

use crate::deployment::generation::AnswerGate;
use crate::deployment::hosting::{Loaded, PartStore};
use crate::deployment::{LocalDeployment, LocalDeployments};
use crate::import::Importer;
use crate::mesh::membership::members::Departure;
use crate::mesh::planning::reports::ModelMeasurements;
use crate::mesh::requests::MeshRequests;
use crate::mesh::{MeshView, ModelView};
use crate::monitor::status::StatusSource;
use crate::util::lifecycle::Lifecycle;
use crate::weights::ToolHandles;

/// The handles of the whole node.
#[derive(Clone)]
pub(crate) struct NodeHandles {
    pub view: MeshView,
    pub deployments: LocalDeployments,
    pub status: StatusSource,
    /// Runs imports and pulls.
    pub importer: Importer,
    /// Admits new generation requests.
    pub answers: AnswerGate,
    /// Model parts, derived locally or fetched.
    pub parts: PartStore,
    /// Queues a blob for verification after it was found damaged.
    pub complain: mpsc::Sender<BlobId>,
    /// Held while the node leaves.
    pub departure: Departure,
    pub lifecycle: Lifecycle,
}

/// The handles of one model.
#[derive(Clone)]
pub(crate) struct ModelHandles {
    pub view: ModelView,
    pub loaded: Loaded,
    pub measurements: ModelMeasurements,
    pub deployment: LocalDeployment,
}

impl From<LocalDeployment> for ModelHandles {
    fn from(deployment: LocalDeployment) -> Self {
        Self {
            view: deployment.view.clone(),
            loaded: deployment.loaded.clone(),
            measurements: deployment.measurements(),
            deployment,
        }
    }
}

impl NodeHandles {
    pub fn weight_tools(&self) -> ToolHandles {
        ToolHandles {
            view: self.view.clone(),
            deployments: self.deployments.clone(),
            importer: self.importer.clone(),
            parts: self.parts.clone(),
            complain: self.complain.clone(),
        }
    }

    pub fn requests(&self) -> MeshRequests {
        MeshRequests { view: self.view.clone(), metrics: self.deployments.metrics().clone() }
    }

    pub fn models(&self) -> Vec<ModelHandles> {
        self.deployments.all().into_iter().map(ModelHandles::from).collect()
    }

    /// The model with this name, alias or id, or else the default model if there is one.
    pub fn find_model(&self, asked: Option<&str>) -> anyhow::Result<Option<ModelHandles>> {
        Ok(self.deployments.find_or_default(asked)?.map(ModelHandles::from))
    }
}
