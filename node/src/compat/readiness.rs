//! The released [`ReadinessView`], which follows the [served](super::served) model.

use std::sync::Arc;

use coel_api::service::Readiness;
use tokio::sync::watch;

use crate::catalog::imports::Imports;
use crate::deployment::hosting::Loaded;
use crate::deployment::readiness::ModelReadiness;
use crate::mesh::{MeshView, ModelView};
use crate::placement::LeaderReport;

/// The handles from which readiness is derived. Cloning is cheap.
#[derive(Clone)]
pub struct ReadinessView {
    /// The mesh.
    pub view: MeshView,
    /// The model's engines and experts on this node.
    pub loaded: Loaded,
    /// The running import.
    pub imports: Imports,
    /// This node's planning report, while it is the leader.
    pub leader_report: Arc<watch::Sender<LeaderReport>>,
}

impl ReadinessView {
    pub(super) fn of(&self, view: ModelView) -> ModelReadiness {
        let Self { loaded, imports, leader_report, .. } = self.clone();
        ModelReadiness { view, loaded, imports, leader_report }
    }

    /// Whether a request would be served now.
    pub fn now(&self) -> Readiness {
        self.of(self.view.served()).now()
    }

    /// This node's planning report, while it is the leader.
    pub fn leader_report(&self) -> LeaderReport {
        self.leader_report.borrow().clone()
    }
}
