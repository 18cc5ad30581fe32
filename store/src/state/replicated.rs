//! The state and its extensions as of one log entry.

use super::State;
use super::extensions::Extensions;
use crate::ids::ModelId;
use std::sync::Arc;

/// Everything that the log replicates, as of one entry. Cloning it is cheap.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Replicated {
    /// The state.
    pub state: Arc<State>,
    /// The extensions that go with it.
    pub extensions: Arc<Extensions>,
}

impl Replicated {
    /// This state with these extensions.
    pub fn new(state: impl Into<Arc<State>>, extensions: impl Into<Arc<Extensions>>) -> Self {
        Self { state: state.into(), extensions: extensions.into() }
    }

    /// [`Extensions::project`], without a copy if `model` is the only model.
    pub fn for_model(&self, model: ModelId) -> Self {
        if self.extensions.is_sole(&self.state, model) {
            return self.clone();
        }
        let (state, extensions) = self.extensions.project(&self.state, model);
        Self::new(state, extensions)
    }
}
