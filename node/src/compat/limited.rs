//! The view that is limited to one model, for `control` and `monitor`. It is to be removed: new code takes a
//! [`ModelView`](crate::mesh::ModelView) from a [`Deployment`], and no model is `None`.

use std::sync::Arc;

use coel_store::ModelId;
use coel_store::internal::MeshState;

use crate::mesh::MeshView;

impl MeshView {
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
