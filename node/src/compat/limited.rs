//! The view that is limited to one model, for `control` and `monitor`. It is to be removed: new code takes a
//! [`ModelView`](crate::mesh::ModelView) from a [`Deployment`], and no model is `None`.

use std::sync::Arc;

use coel_store::ModelId;
use coel_store::internal::MeshState;

use super::measurements::OwnMeasurements;
use super::readiness::ReadinessView;
use crate::deployment::Deployment;
use crate::deployment::readiness::ModelReadiness;
use crate::mesh::MeshView;
use crate::mesh::planning::reports::ModelMeasurements;

impl MeshView {
    pub(crate) fn for_model(&self, id: ModelId) -> Self {
        let mut view = self.clone();
        view.log = self.log.for_model(id);
        view
    }

    pub(crate) fn unscoped(&self) -> Self {
        let mut view = self.clone();
        view.log = self.log.unscoped();
        view
    }

    pub(crate) fn model(&self) -> Option<ModelId> {
        self.log.model()
    }

    pub(crate) fn limit(&self, whole: Arc<MeshState>) -> Arc<MeshState> {
        if self.model().is_some() { Arc::new(whole.only(self.model())) } else { whole }
    }
}

impl Deployment {
    pub(crate) fn limited_view(&self) -> MeshView {
        self.view.for_model(self.model)
    }

    pub(crate) fn limited_readiness(&self) -> ReadinessView {
        let ModelReadiness { loaded, imports, leader_report, .. } = self.readiness.clone();
        ReadinessView { view: self.limited_view(), loaded, imports, leader_report }
    }

    pub(crate) fn limited_measurements(&self) -> OwnMeasurements {
        let ModelMeasurements { traffic, wire, ways, speed, .. } = self.measurements();
        OwnMeasurements { view: self.limited_view(), traffic, wire, ways, speed }
    }
}
