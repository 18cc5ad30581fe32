//! The released [`CommandHandles`] and the tasks that take them. They follow the [served](super::served) model.

use std::sync::Arc;

use coel_gossip::Incoming;
use coel_store::BlobId;
use tokio::sync::mpsc;

use super::measurements::OwnMeasurements;
use super::status::StatusView;
use crate::control::Conversation;
use crate::control::dispatch::converse_with;
use crate::control::handles::{ModelHandles, Models, NodeHandles};
use crate::control::weights::pushing;
use crate::deployment::generation::AnswerGate;
use crate::deployment::hosting::PartStore;
use crate::import::Importer;
use crate::mesh::MeshView;
use crate::mesh::membership::members::Departure;
use crate::util::lifecycle::Lifecycle;

/// The node's handles that control requests use.
#[derive(Clone)]
pub struct CommandHandles {
    /// The mesh.
    pub view: MeshView,
    /// This node's measurements.
    pub measurements: OwnMeasurements,
    /// The status document.
    pub status: StatusView,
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
    /// The node's shutdown handle.
    pub lifecycle: Lifecycle,
}

impl CommandHandles {
    pub(super) fn served(&self) -> Option<ModelHandles> {
        let readiness = self.status.served()?;
        let view = readiness.view.clone();
        let measurements = self.measurements.of(view.clone());
        Some(ModelHandles { view, loaded: readiness.loaded.clone(), readiness, measurements, deployment: None })
    }

    /// The node's handles, whose model is always the one that is served.
    pub(super) fn current(&self) -> NodeHandles {
        let Self { view, status, importer, answers, parts, complain, departure, lifecycle, .. } = self.clone();
        let view = view.served().whole().clone();
        let handles = self.clone();
        let models = Models::One(Arc::new(move || handles.served()));
        NodeHandles { view, models, status: status.source(), importer, answers, parts, complain, departure, lifecycle }
    }
}

/// Handles one control connection.
pub async fn converse(conversation: Conversation, node: CommandHandles) {
    converse_with(conversation, node.current(), None).await;
}

/// Fetches the weights that members push, until the swarm stops.
pub async fn serve_pushes(incoming: Incoming, node: CommandHandles) {
    pushing::accept(incoming, || node.current()).await;
}
