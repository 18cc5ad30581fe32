//! The log's state for tests that plan one model.

use std::sync::Arc;

use coel_store::{MeshState, Model, ModelId, ModelRecord, ModelSnapshot, Resident};

/// A mesh without members, whose only model is loaded.
pub(crate) fn with_model(id: ModelId, model: Model) -> ModelSnapshot {
    let resident = Some(Resident::new(0, None));
    let record = ModelRecord { registration: Arc::new(model), resident, ..ModelRecord::default() };
    let state = MeshState { default: Some(id), models: [(id, Arc::new(record))].into(), ..MeshState::default() };
    ModelSnapshot::new(id, Arc::new(state))
}

pub(crate) fn record_mut(state: &mut ModelSnapshot) -> &mut ModelRecord {
    Arc::make_mut(Arc::make_mut(&mut state.whole).models.get_mut(&state.model).unwrap())
}
