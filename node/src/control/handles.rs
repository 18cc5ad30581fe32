//! The handles that control requests use: those of the node, and those of each model.

use std::sync::Arc;

use coel_store::{BlobId, ModelId};
use tokio::sync::mpsc;

use crate::deployment::generation::AnswerGate;
use crate::deployment::hosting::{Loaded, PartStore};
use crate::deployment::readiness::ModelReadiness;
use crate::deployment::{LocalDeployment, LocalDeployments};
use crate::import::Importer;
use crate::mesh::membership::members::Departure;
use crate::mesh::planning::reports::ModelMeasurements;
use crate::mesh::{MeshView, ModelView};
use crate::monitor::status::StatusSource;
use crate::util::lifecycle::Lifecycle;

/// The handles of the whole node.
#[derive(Clone)]
pub(crate) struct NodeHandles {
    pub view: MeshView,
    pub models: Models,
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
    pub readiness: ModelReadiness,
    pub measurements: ModelMeasurements,
    /// `None` for the model of [`Models::One`], which is never unloaded and has all of the node's memory.
    pub deployment: Option<LocalDeployment>,
}

impl From<LocalDeployment> for ModelHandles {
    fn from(deployment: LocalDeployment) -> Self {
        Self {
            view: deployment.view.clone(),
            loaded: deployment.loaded.clone(),
            readiness: deployment.readiness.clone(),
            measurements: deployment.measurements(),
            deployment: Some(deployment),
        }
    }
}

/// The models of a node.
#[derive(Clone)]
pub(crate) enum Models {
    All(LocalDeployments),
    /// Looks up the only model of a node that a program has assembled from the released API. It may get one while a
    /// request runs.
    One(Arc<dyn Fn() -> Option<ModelHandles> + Send + Sync>),
}

impl Models {
    pub fn deployments(&self) -> Option<&LocalDeployments> {
        match self {
            Self::All(deployments) => Some(deployments),
            Self::One(_) => None,
        }
    }

    pub fn all(&self) -> Vec<ModelHandles> {
        match self {
            Self::All(deployments) => deployments.all().into_iter().map(ModelHandles::from).collect(),
            Self::One(only) => Vec::from_iter(only()),
        }
    }

    /// The model with this name, alias or id, or else the default model if there is one.
    pub fn find(&self, asked: Option<&str>) -> anyhow::Result<Option<ModelHandles>> {
        match self {
            Self::All(deployments) => Ok(deployments.find_or_default(asked)?.map(ModelHandles::from)),
            Self::One(only) => Ok(only()),
        }
    }

    pub fn get(&self, id: ModelId) -> Option<ModelHandles> {
        self.all().into_iter().find(|model| model.view.id() == id)
    }
}
