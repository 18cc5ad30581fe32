//! The model planner's input type in the released API. Each method converts it to [`ResidencyFacts`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use coel_store::internal::gather;
use coel_store::{Bounds, Extensions, ModelId, NodeId, State};

use crate::budget::ModelSizes;
use crate::models::facts::ResidencyFacts;
use crate::models::{ModelPlanner, NodeFacts, Step, Unloadable};

/// One node's snapshot of the mesh.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Facts {
    /// This node.
    pub node: NodeId,
    /// The leader, if one is known.
    pub leader: Option<NodeId>,
    /// The committed state of the log, for all models.
    pub state: Arc<State>,
    /// The state's extensions, as of the same log entry.
    pub extensions: Arc<Extensions>,
    /// The members known through gossip, including this node. A member that is missing here is down.
    pub nodes: BTreeMap<NodeId, NodeFacts>,
    /// The sizes of the models whose manifests this node has.
    pub sizes: BTreeMap<ModelId, Arc<ModelSizes>>,
}

impl Facts {
    /// Facts without any member or model sizes.
    pub fn new(node: NodeId, leader: Option<NodeId>, state: Arc<State>, extensions: Arc<Extensions>) -> Self {
        Self { node, leader, state, extensions, nodes: BTreeMap::new(), sizes: BTreeMap::new() }
    }

    fn convert(&self) -> ResidencyFacts {
        let Self { node, leader, state, extensions, nodes, sizes } = self.clone();
        ResidencyFacts {
            node,
            leader,
            state: Arc::new(gather(&state, &extensions)),
            nodes,
            sizes,
            manifests: BTreeMap::new(),
        }
    }

    /// Checks that a registered model is loaded, or fits alongside the pinned ones.
    ///
    /// # Errors
    /// [`Unloadable`].
    pub fn can_load(&self, model: ModelId) -> Result<(), Unloadable> {
        self.convert().can_load(model)
    }

    /// Checks that the model could be loaded with its experts at these precisions.
    ///
    /// # Errors
    /// [`Unloadable`].
    pub fn can_hold(&self, model: ModelId, precisions: Bounds) -> Result<(), Unloadable> {
        self.convert().can_hold(model, precisions)
    }

    /// Checks that each loaded model could still be loaded without `node`.
    ///
    /// # Errors
    /// [`Unloadable`], for the first one that could not.
    pub fn can_spare(&self, node: NodeId) -> Result<(), Unloadable> {
        self.convert().can_spare(node)
    }

    /// Checks that a model that has yet to be downloaded could run alone on the live members.
    ///
    /// # Errors
    /// [`Unloadable`].
    pub fn can_add(&self, name: &str, sizes: &ModelSizes) -> Result<(), Unloadable> {
        self.convert().can_add(name, sizes)
    }

    /// Like [`Self::can_add`], for a checkpoint that this node reads in place, which uses none of its disk quota.
    ///
    /// # Errors
    /// [`Unloadable`].
    pub fn can_import(&self, name: &str, sizes: &ModelSizes) -> Result<(), Unloadable> {
        self.convert().can_import(name, sizes)
    }
}

impl ModelPlanner {
    /// Returns the update to propose now, if any. Call it whenever the log or a member's advert changes.
    pub fn step(&mut self, facts: &Facts, now: Instant) -> Step {
        self.decide(&facts.convert(), now)
    }
}
