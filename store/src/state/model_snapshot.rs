//! [`ModelSnapshot`], the replicated state as the code that serves one model reads it.

use super::mesh::{MeshState, ModelRecord, PrecisionSettings};
use super::{Model, Placement};
use crate::ids::{Epoch, ModelId};
use std::ops::Deref;
use std::sync::{Arc, LazyLock};

/// The state of the whole mesh, and the model to read from it. Cloning is cheap.
///
/// Its own methods concern the model. Whatever it gets from [`MeshState`] concerns the whole mesh. The model need not
/// be registered, since a reader may outlive a removal.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ModelSnapshot {
    pub model: ModelId,
    pub whole: Arc<MeshState>,
}

impl ModelSnapshot {
    pub fn new(model: ModelId, whole: Arc<MeshState>) -> Self {
        Self { model, whole }
    }

    /// The model's id, while it is registered.
    pub fn registered_id(&self) -> Option<ModelId> {
        self.whole.models.contains_key(&self.model).then_some(self.model)
    }

    /// The model's registration, while it is registered.
    pub fn registered(&self) -> Option<&Model> {
        self.whole.registration(self.model)
    }

    /// Whether the model is registered, and generates text.
    pub fn is_chat_model(&self) -> bool {
        self.registered().is_some() && !self.whole.is_embedder(self.model)
    }

    /// Whether `text` is an id, the name or an alias of the model.
    pub fn is_called(&self, text: &str) -> bool {
        self.whole.find(text) == Some(self.model)
    }

    /// The model's record, which is empty unless the model is registered.
    pub fn record(&self) -> &ModelRecord {
        static EMPTY: LazyLock<ModelRecord> = LazyLock::new(ModelRecord::default);
        self.whole.models.get(&self.model).map_or(&EMPTY, Arc::as_ref)
    }

    pub fn placement(&self) -> Option<&Placement> {
        self.record().placement.as_ref()
    }

    pub fn epoch(&self) -> Epoch {
        self.record().epoch()
    }

    pub fn precision(&self) -> &PrecisionSettings {
        &self.record().precision
    }
}

impl Deref for ModelSnapshot {
    type Target = MeshState;

    fn deref(&self) -> &MeshState {
        &self.whole
    }
}

impl MeshState {
    /// Whether the states agree in what serving `model` depends on: its record and aliases, the members and the
    /// settings.
    pub(crate) fn is_same_for(&self, other: &Self, model: ModelId) -> bool {
        self.mesh == other.mesh
            && self.members == other.members
            && self.settings == other.settings
            && self.models.get(&model) == other.models.get(&model)
            && self.aliases_of(model).eq(other.aliases_of(model))
    }

    fn aliases_of(&self, model: ModelId) -> impl Iterator<Item = &String> {
        self.aliases.iter().filter(move |(_, id)| **id == model).map(|(alias, _)| alias)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::precision::Preference;

    #[test]
    fn a_snapshot_reads_neither_the_default_model_nor_the_template() {
        let [default, other, removed] = [1, 2, 3].map(|byte| ModelId([byte; 32]));
        let precision = PrecisionSettings { preference: Preference::Speed, ..PrecisionSettings::default() };
        let changed = Arc::new(ModelRecord { precision, ..ModelRecord::default() });
        let models = [(default, changed.clone()), (other, Arc::default())].into();
        let whole = Arc::new(MeshState { default: Some(default), models, template: changed, ..MeshState::default() });
        let read = |model| {
            let snapshot = ModelSnapshot::new(model, whole.clone());
            (snapshot.registered_id(), snapshot.precision().preference == Preference::Speed)
        };
        assert_eq!([default, other, removed].map(read), [(Some(default), true), (Some(other), false), (None, false)]);
    }
}
