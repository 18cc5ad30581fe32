//! The released views of one model, in which it is the default and the only one.

use crate::state::mesh::MeshState;
use crate::{Log, ModelId};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Log {
    /// A handle on the same log as if `model` were its only model.
    ///
    /// It reads the [projection](crate::Extensions::project), and is not woken by entries that leave that unchanged.
    /// Commands and updates that name no model, such as `Ready` and `Freeze`, apply to `model` instead of the default
    /// model.
    pub fn for_model(&self, model: ModelId) -> Self {
        self.with_model(Some(model))
    }

    /// A handle on the whole log.
    pub fn unscoped(&self) -> Self {
        self.with_model(None)
    }
}

impl MeshState {
    /// The state without the other models, and with `model` as its default. If `model` is `None`, returns the whole
    /// state.
    pub fn limited_to(&self, model: Option<ModelId>) -> Self {
        let Some(model) = model else { return self.clone() };
        let default = self.models.contains_key(&model).then_some(model);
        let is_implied = self.default == Some(model) && self.implied.is_none();
        let mut part = Self {
            default,
            implied: if is_implied { None } else { default },
            loads: if is_implied { self.loads } else { 0 },
            revision: 0,
            removed: BTreeMap::new(),
            tombstones: Arc::default(),
            template: Arc::default(),
            ..self.clone()
        };
        part.models.retain(|id, _| *id == model);
        part.aliases.retain(|_, id| *id == model);
        part
    }

    /// Whether the states are equal except for `applied`. Records that both states share are compared by pointer only.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        // Both sides get the same `applied`, so that it does not affect the comparison.
        let without_models = |state: &Self| Self { models: BTreeMap::new(), applied: self.applied, ..state.clone() };
        self.models.keys().eq(other.models.keys())
            && self.models.values().zip(other.models.values()).all(|(a, b)| Arc::ptr_eq(a, b) || a == b)
            && without_models(self) == without_models(other)
    }
}
