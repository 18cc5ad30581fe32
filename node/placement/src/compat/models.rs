//! The released input of the model planner. Each method converts it to [`ResidencyFacts`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use coel_store::internal::gather;
use coel_store::{Bounds, Extensions, ModelId, NodeId, State};

use crate::budget::ModelSizes;
use crate::models::facts::ResidencyFacts;
use crate::models::{ModelPlanner, NodeFacts, Step, Unloadable};

/// What one node knows of the mesh at one moment.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Facts {
    /// This node.
    pub node: NodeId,
    /// The leader, if one is known.
    pub leader: Option<NodeId>,
    /// The whole log's state.
    pub state: Arc<State>,
    /// Its extensions, as of the same entry.
    pub extensions: Arc<Extensions>,
    /// The members that gossip knows, this node included. One that is missing is down.
    pub nodes: BTreeMap<NodeId, NodeFacts>,
    /// The sizes of the models whose manifests this node has.
    pub sizes: BTreeMap<ModelId, Arc<ModelSizes>>,
}

impl Facts {
    /// The facts of a node that has heard of no member yet.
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

    /// Whether a registered model is loaded, or can be beside the pinned ones.
    ///
    /// # Errors
    /// [`Unloadable`].
    pub fn can_load(&self, model: ModelId) -> Result<(), Unloadable> {
        self.convert().can_load(model)
    }

    /// Whether it could be loaded with its experts at these precisions.
    ///
    /// # Errors
    /// [`Unloadable`].
    pub fn can_hold(&self, model: ModelId, precisions: Bounds) -> Result<(), Unloadable> {
        self.convert().can_hold(model, precisions)
    }

    /// Whether each loaded model could still be loaded without `node`.
    ///
    /// # Errors
    /// [`Unloadable`], for the first one that could not.
    pub fn can_spare(&self, node: NodeId) -> Result<(), Unloadable> {
        self.convert().can_spare(node)
    }

    /// Whether a model that has yet to be downloaded could run alone on the live members.
    ///
    /// # Errors
    /// [`Unloadable`].
    pub fn can_add(&self, name: &str, sizes: &ModelSizes) -> Result<(), Unloadable> {
        self.convert().can_add(name, sizes)
    }

    /// The same for a checkpoint that this node reads in place, so that it takes none of this node's quota.
    ///
    /// # Errors
    /// [`Unloadable`].
    pub fn can_import(&self, name: &str, sizes: &ModelSizes) -> Result<(), Unloadable> {
        self.convert().can_import(name, sizes)
    }
}

impl ModelPlanner {
    /// Takes note of the facts and says what to propose now. To be called whenever the log or a member's advert changes.
    pub fn step(&mut self, facts: &Facts, now: Instant) -> Step {
        self.decide(&facts.convert(), now)
    }
}
