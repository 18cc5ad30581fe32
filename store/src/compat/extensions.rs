//! [`Extensions`], the released view of the replicated data that is not in [`State`]. Both are encoded as in a snapshot
//! of format 5.

use super::convert::gather;
use super::views::State;
use crate::ids::{ExpertId, ModelId};
use crate::precision::Precision;
use crate::state::access::Access;
use crate::state::extensions::{
    Cause, Deployment, Move, Removed, ResidencyChange, Resident, Split, UpdateRefusal, Wish,
};
use crate::state::legacy::snapshot::{StoredModel, StoredTable};
use crate::state::tombstones::Tombstones;
use crate::state::{ModelDetails, Placement, mesh};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, LazyLock};

/// The pure steps that apply an [`Update`](crate::Update) or a command to the state and its extensions.
pub mod apply {
    pub use crate::compat::steps::{apply_command, apply_update};
}

/// Mesh settings and records that are replicated with the state. `Default` is a log without updates.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Extensions {
    /// The target number of replicas per expert, if it was set. See [`Self::replicas()`].
    pub replicas: Option<u8>,
    /// The frozen precision of each expert of the default model. Experts that had no replica when it was frozen are
    /// absent.
    pub frozen: Option<(ModelId, BTreeMap<ExpertId, Precision>)>,
    /// Popularity blended with live routing counts, `[layer][expert]` like
    /// [`Model::popularity`](crate::Model::popularity).
    pub routing: BTreeMap<ModelId, Vec<Vec<u32>>>,
    /// Blended routing counts that are newer than `routing` but differ too little to justify replanning. The planner
    /// does not read them.
    pub routing_checkpoints: BTreeMap<ModelId, Vec<Vec<u32>>>,
    /// The optional parts of each model's registration. Models without any are absent.
    pub details: BTreeMap<ModelId, ModelDetails>,
    /// The default model's latest [`Self::MOVES_KEPT`] moves, oldest first.
    pub moves: VecDeque<Move>,
    /// The sum of [`Move::replicas_changed`] over all moves since the mesh was created, by cause.
    pub move_totals: BTreeMap<Cause, u64>,
    /// The ways in which the planner may divide models among nodes.
    pub split: Split,
    /// The stages and adapters of each model. A model that is absent has the default [`Deployment`].
    pub deployments: BTreeMap<ModelId, Deployment>,
    /// Aliases of registered models. No alias equals a model's name.
    pub aliases: BTreeMap<String, ModelId>,
    /// The models that are never evicted.
    pub pinned: BTreeSet<ModelId>,
    /// The pending load, unload or removal of each model.
    pub wishes: BTreeMap<ModelId, Wish>,
    /// Unregistered models that some member has yet to delete.
    pub removed: BTreeMap<ModelId, Removed>,
    /// Increases whenever an input to a [`ResidencyChange`] changes, except for drain reports.
    pub revision: u64,
    /// The latest [`Resident::load`].
    pub(crate) loads: u64,
    /// Present once the log is in its multi-model phase. Until then, the default model is implied and is loaded.
    pub(crate) table: Option<StoredTable>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) tombstones: Tombstones,
    #[serde(skip_serializing_if = "Access::is_empty")]
    pub(crate) access: Arc<Access>,
}

impl Extensions {
    /// The target number of replicas per expert until one is set.
    pub const REPLICAS_DEFAULT: u8 = mesh::REPLICAS_DEFAULT;
    /// The largest target. A placement lists every replica and must fit into one log entry.
    pub const REPLICAS_MAX: u8 = mesh::REPLICAS_MAX;
    /// The number of moves that are kept.
    pub const MOVES_KEPT: usize = mesh::MOVES_KEPT;

    /// The target number of replicas per expert.
    pub fn replicas(&self) -> usize {
        self.replicas.unwrap_or(Self::REPLICAS_DEFAULT).into()
    }

    /// The deployment of `model`.
    pub fn deployment(&self, model: ModelId) -> &Deployment {
        static DEFAULT: LazyLock<Deployment> = LazyLock::new(Deployment::default);
        self.deployments.get(&model).unwrap_or(&DEFAULT)
    }

    /// The frozen precision assignment, if there is one for `model`.
    pub fn frozen_for(&self, model: ModelId) -> Option<&BTreeMap<ExpertId, Precision>> {
        self.frozen.as_ref().filter(|(frozen, _)| *frozen == model).map(|(_, precisions)| precisions)
    }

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

    /// The [revision](Self::revision) at which `model` was last unloaded, or 0 if it never was. It gives the LRU order
    /// of unloaded models.
    pub fn unloaded_at(&self, model: ModelId) -> u64 {
        self.table.as_ref().and_then(|table| table.unloaded_at.get(&model)).copied().unwrap_or(0)
    }

    /// A [`ResidencyChange`] that leaves the current residency unchanged.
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

    /// The view of the log with `model` as its only model, or with no model if `model` is not registered. Members and
    /// mesh-wide settings are kept.
    pub fn project(&self, state: &State, model: ModelId) -> (State, Self) {
        fn only<T: Clone>(map: &BTreeMap<ModelId, T>, model: ModelId) -> BTreeMap<ModelId, T> {
            map.get(&model).map(|value| (model, value.clone())).into_iter().collect()
        }
        let is_default = self.default_model(state) == Some(model);
        let StoredModel { placement, precisions, preference, preferred, frozen, moves } = if is_default {
            StoredModel {
                placement: state.placement.clone(),
                precisions: state.precisions,
                preference: state.preference,
                preferred: state.preferred.clone(),
                frozen: self.frozen.clone(),
                moves: self.moves.clone(),
            }
        } else {
            self.table.as_ref().and_then(|table| table.others.get(&model)).cloned().unwrap_or_default()
        };
        let projected = State {
            mesh: state.mesh,
            members: state.members.clone(),
            next_node_id: state.next_node_id,
            invites: state.invites.clone(),
            models: only(&state.models, model),
            applied: state.applied,
            former: state.former.clone(),
            placement,
            precisions,
            preference,
            preferred,
        };
        let is_implied = is_default && self.table.is_none();
        let table = (state.models.contains_key(&model) && !is_implied).then(|| StoredTable {
            default: model,
            original: model,
            loaded: self.resident(state, model).map(|resident| (model, resident)).into_iter().collect(),
            unloaded_at: self.table.as_ref().map(|table| only(&table.unloaded_at, model)).unwrap_or_default(),
            others: BTreeMap::new(),
        });
        let extensions = Self {
            replicas: self.replicas,
            routing: only(&self.routing, model),
            routing_checkpoints: only(&self.routing_checkpoints, model),
            details: only(&self.details, model),
            move_totals: self.move_totals.clone(),
            split: self.split,
            access: self.access.clone(),
            deployments: only(&self.deployments, model),
            aliases: self.aliases_of(model).map(|alias| (alias.to_owned(), model)).collect(),
            pinned: self.pinned.get(&model).copied().into_iter().collect(),
            wishes: only(&self.wishes, model),
            frozen,
            moves,
            loads: if is_implied { self.loads } else { 0 },
            table,
            ..Self::default()
        };
        (projected, extensions)
    }

    /// Checks before an import whether the model could be registered under this name now.
    ///
    /// # Errors
    /// The refusal that [`Update::RegisterModel`](crate::Update::RegisterModel) would get: the name is taken or too
    /// long, or the mesh has too many models.
    pub fn check_registration(&self, state: &State, id: ModelId, name: &str) -> Result<(), UpdateRefusal> {
        gather(state, self).check_registration(id, name)
    }
}
