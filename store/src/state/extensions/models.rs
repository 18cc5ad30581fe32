//! Several models in one mesh: the default, aliases, which models are loaded, and each model's view of the log.
//!
//! The placement and precision settings in [`State`], and [`Extensions::frozen`] and [`Extensions::moves`], belong to the
//! default model. The other models' copies are in a [`ModelTable`]. A log has no table until it needs one. Without it, the
//! placed model (or else the first by id) is the default and is loaded with every node's whole budget.

use super::{Extensions, Move};
use crate::ids::{BlobId, ExpertId, ModelId, NodeId};
use crate::precision::{Bounds, Precision, Preference};
use crate::state::{Placement, State};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::swap;

/// The bytes of each node's memory budget that a model may use. A node that is absent has none.
pub type Shares = BTreeMap<NodeId, u64>;

/// A loaded model.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Resident {
    /// Distinguishes this load from every other load of any model in the mesh.
    pub load: u64,
    /// `None` is every node's whole budget, which only the sole loaded model can have.
    pub shares: Option<Shares>,
    /// Set while the model finishes its requests before it is unloaded.
    pub drain: Option<Drain>,
}

impl Resident {
    /// A model that is not draining.
    pub const fn new(load: u64, shares: Option<Shares>) -> Self {
        Self { load, shares, drain: None }
    }

    /// The bytes that the model may use on `node`; `None` for the whole budget.
    pub fn share(&self, node: NodeId) -> Option<u64> {
        self.shares.as_ref().map(|shares| shares.get(&node).copied().unwrap_or(0))
    }
}

/// The progress of a drain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Drain {
    /// Distinguishes it from earlier drains, whose reports do not count.
    pub number: u64,
    /// The members that admit no more requests for the model and have finished theirs.
    pub drained: BTreeSet<NodeId>,
}

/// What the planner has yet to do with a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Wish {
    /// It was just registered: load it if that costs the other models nothing.
    Added,
    /// Load it, evicting others if necessary.
    Load,
    /// Drain and unload it.
    Unload,
    /// Drain, unload and unregister it. This cannot be withdrawn.
    Remove,
}

/// A model that was unregistered and may still take up disk space.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Removed {
    /// Distinguishes it from earlier removals of the model, whose reports do not count.
    pub number: u64,
    /// The name that it had.
    pub name: String,
    /// The length of its manifest.
    pub manifest_bytes: u64,
    /// The manifests of all versions of its adapters.
    pub adapters: BTreeSet<BlobId>,
    /// The members that have deleted it. Counting these instead of the rest covers a node that returns under a new id.
    pub freed: BTreeSet<NodeId>,
}

impl Removed {
    /// Whether the member `node` has yet to delete the model.
    pub fn awaits(&self, node: NodeId) -> bool {
        !self.freed.contains(&node)
    }
}

/// The whole next residency. Start from [`Extensions::unchanged_residency`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ResidencyChange {
    /// The [`Extensions::revision`] that it was planned at. At any other it is refused.
    pub expect: u64,
    /// The models to have loaded, with their [`Resident::shares`]. A model may be left out only while it is draining.
    pub loaded: BTreeMap<ModelId, Option<Shares>>,
    /// The loaded models that drain. A running drain keeps its reports; one that is left out is cancelled.
    pub draining: BTreeSet<ModelId>,
    /// Models with [`Wish::Remove`] to unregister.
    pub remove: BTreeSet<ModelId>,
    /// Models whose wish is dropped without being met. A wish to remove stays.
    pub dismiss: BTreeSet<ModelId>,
}

/// What [`State`] and [`Extensions`] hold for the default model, for another one.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct ModelState {
    pub placement: Option<Placement>,
    precisions: Bounds,
    preference: Preference,
    preferred: BTreeMap<ExpertId, Precision>,
    frozen: Option<(ModelId, BTreeMap<ExpertId, Precision>)>,
    moves: VecDeque<Move>,
}

impl ModelState {
    /// Exchanges it with the default model's.
    pub fn swap(&mut self, state: &mut State, extensions: &mut Extensions) {
        swap(&mut self.placement, &mut state.placement);
        swap(&mut self.precisions, &mut state.precisions);
        swap(&mut self.preference, &mut state.preference);
        swap(&mut self.preferred, &mut state.preferred);
        swap(&mut self.frozen, &mut extensions.frozen);
        swap(&mut self.moves, &mut extensions.moves);
    }

    fn of_default(state: &State, extensions: &Extensions) -> Self {
        Self {
            placement: state.placement.clone(),
            precisions: state.precisions,
            preference: state.preference,
            preferred: state.preferred.clone(),
            frozen: extensions.frozen.clone(),
            moves: extensions.moves.clone(),
        }
    }
}

/// The models of a log that has, or had, more than one default model that is always loaded.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ModelTable {
    pub(super) default: ModelId,
    /// The default when the table was made. An entry that names no model was proposed before that, and means this one.
    pub(super) original: ModelId,
    pub(super) loaded: BTreeMap<ModelId, Resident>,
    /// The revision at which each model was last unloaded.
    pub(super) unloaded_at: BTreeMap<ModelId, u64>,
    /// The models other than the default. One that is absent has the default [`ModelState`].
    pub(super) others: BTreeMap<ModelId, ModelState>,
}

impl Extensions {
    /// The model that serves requests that name none. There is one whenever a model is registered.
    pub fn default_model(&self, state: &State) -> Option<ModelId> {
        let placed = || state.placement.as_ref().map(|placement| placement.model);
        self.table.as_ref().map(|table| table.default).or_else(placed).or_else(|| state.models.keys().next().copied())
    }

    /// The model with this id, name or alias.
    pub fn find(&self, state: &State, text: &str) -> Option<ModelId> {
        state.model(text).map(|(id, _)| id).or_else(|| self.aliases.get(text).copied())
    }

    /// The aliases of `model`, sorted.
    pub fn aliases_of(&self, model: ModelId) -> impl Iterator<Item = &str> {
        self.aliases.iter().filter(move |(_, id)| **id == model).map(|(alias, _)| alias.as_str())
    }

    /// The loaded models.
    pub fn residency(&self, state: &State) -> BTreeMap<ModelId, Resident> {
        match &self.table {
            Some(table) => table.loaded.clone(),
            None => self.default_model(state).map(|id| (id, Resident::new(self.loads, None))).into_iter().collect(),
        }
    }

    /// `model`'s part of the [residency](Self::residency), if it is loaded.
    pub fn resident(&self, state: &State, model: ModelId) -> Option<Resident> {
        match &self.table {
            Some(table) => table.loaded.get(&model).cloned(),
            None => (self.default_model(state) == Some(model)).then(|| Resident::new(self.loads, None)),
        }
    }

    /// Orders unloaded models from the least recently used: the [revision](Self::revision) at which `model` was last unloaded,
    /// or 0 if it never was.
    pub fn unloaded_at(&self, model: ModelId) -> u64 {
        self.table.as_ref().and_then(|table| table.unloaded_at.get(&model)).copied().unwrap_or(0)
    }

    /// The change that keeps the residency as it is.
    pub fn unchanged_residency(&self, state: &State) -> ResidencyChange {
        let residency = self.residency(state);
        ResidencyChange {
            expect: self.revision,
            draining: residency.iter().filter(|(_, resident)| resident.drain.is_some()).map(|(id, _)| *id).collect(),
            loaded: residency.into_iter().map(|(id, resident)| (id, resident.shares)).collect(),
            ..ResidencyChange::default()
        }
    }

    /// The placement of `model`. An unloaded model keeps its last one, with no replica ready.
    pub fn placement<'a>(&'a self, state: &'a State, model: ModelId) -> Option<&'a Placement> {
        let other = || self.table.as_ref()?.others.get(&model)?.placement.as_ref();
        state.placement.as_ref().filter(|placement| placement.model == model).or_else(other)
    }

    /// The log as if `model` were its only model, or had none if that is not registered. Members and mesh-wide settings stay.
    pub fn project(&self, state: &State, model: ModelId) -> (State, Self) {
        fn only<T: Clone>(map: &BTreeMap<ModelId, T>, model: ModelId) -> BTreeMap<ModelId, T> {
            map.get(&model).map(|value| (model, value.clone())).into_iter().collect()
        }
        if self.is_sole(state, model) {
            return (state.clone(), self.clone());
        }
        let mut projected = State {
            mesh: state.mesh,
            members: state.members.clone(),
            next_node_id: state.next_node_id,
            invites: state.invites.clone(),
            models: only(&state.models, model),
            applied: state.applied,
            former: state.former.clone(),
            ..State::default()
        };
        let table = state.models.contains_key(&model).then(|| ModelTable {
            default: model,
            original: model,
            loaded: self.resident(state, model).map(|resident| (model, resident)).into_iter().collect(),
            unloaded_at: BTreeMap::new(),
            others: BTreeMap::new(),
        });
        let mut extensions = Self {
            replicas: self.replicas,
            routing: only(&self.routing, model),
            routing_checkpoints: only(&self.routing_checkpoints, model),
            details: only(&self.details, model),
            move_totals: self.move_totals.clone(),
            split: self.split,
            deployments: only(&self.deployments, model),
            aliases: self.aliases_of(model).map(|alias| (alias.to_owned(), model)).collect(),
            pinned: self.pinned.get(&model).copied().into_iter().collect(),
            wishes: only(&self.wishes, model),
            table,
            ..Self::default()
        };
        let own = match self.default_model(state) == Some(model) {
            true => Some(ModelState::of_default(state, self)),
            false => self.table.as_ref().and_then(|table| table.others.get(&model)).cloned(),
        };
        own.unwrap_or_default().swap(&mut projected, &mut extensions);
        (projected, extensions)
    }

    /// Whether the log is about `model` alone, so that it equals its projection and entries need not name the model.
    pub(crate) fn is_sole(&self, state: &State, model: ModelId) -> bool {
        self.table.is_none() && state.models.keys().eq([&model])
    }

    /// The model that a proposal must name, if it is made for `scope` or else for the default model.
    pub(crate) fn model_to_name(&self, state: &State, scope: Option<ModelId>) -> Option<ModelId> {
        match scope {
            Some(model) => (!self.is_sole(state, model)).then_some(model),
            None => self.table.as_ref().map(|table| table.default),
        }
    }

    /// Drops what only holds for members of `state`.
    pub(super) fn retain_members(&mut self, state: &State) {
        let is_member = |node: &NodeId| state.members.contains_key(node);
        self.deployments.values_mut().for_each(|deployment| deployment.retain(is_member));
        self.removed.values_mut().for_each(|removed| removed.freed.retain(is_member));
        let Some(table) = &mut self.table else { return };
        for Resident { shares, drain, .. } in table.loaded.values_mut() {
            shares.iter_mut().for_each(|shares| shares.retain(|node, _| is_member(node)));
            drain.iter_mut().for_each(|drain| drain.drained.retain(is_member));
        }
        for placement in table.others.values_mut().filter_map(|other| other.placement.as_mut()) {
            placement.retain_nodes(is_member);
        }
    }

    /// The counterpart of [`State::recovered`], whose result `recovered` is. Every model stays.
    pub(crate) fn recover(&mut self, recovered: &State, survivor: NodeId) {
        // Like its replicas, the survivor's stages are verified and reported again.
        self.deployments.values_mut().for_each(|deployment| deployment.retain(|_| false));
        for other in self.table.iter_mut().flat_map(|table| table.others.values_mut()) {
            other.placement = other.placement.as_ref().map(|placement| placement.recovered(survivor));
        }
        self.retain_members(recovered);
    }
}
