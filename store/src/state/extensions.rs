//! Replicated data that is kept beside [`State`](super::State), and the updates that change it.
//!
//! `State`, `Command` and `Refusal` are exhaustive public types, so they cannot grow. New log schema goes here instead: a
//! field of [`Extensions`], a variant of [`Update`], and its step in [`apply`]. Extensions share the log, the snapshots and
//! recovery with the state. A new field needs a default for older snapshots, and any addition raises `ENTRY_FORMAT`,
//! `SNAPSHOT_FORMAT` and `RPC_VERSION`, because older builds cannot decode it.

pub mod apply;
mod deployment;
mod models;
mod moves;

pub use deployment::{
    AdapterVersion, Deployment, Layout, Pending, RunningStage, Slot, Split, Stage, Stages, UnknownSplit,
};
pub use models::{Drain, Removed, ResidencyChange, Resident, Shares, Wish};
pub use moves::{Cause, Move};

use super::command::{Command, Refusal};
use super::{Model, ModelDetails};
use crate::ids::{Epoch, ExpertId, ModelId, NodeId};
use crate::precision::Precision;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::LazyLock;

/// Mesh settings and records that are replicated with the state. `Default` is a log without updates.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Extensions {
    /// The target number of replicas per expert, if it was set. See [`Self::replicas()`].
    pub replicas: Option<u8>,
    /// The frozen precision of each expert of the default model. Experts that had no replica when it was frozen are absent.
    pub frozen: Option<(ModelId, BTreeMap<ExpertId, Precision>)>,
    /// Popularity blended with live routing counts, `[layer][expert]` like [`Model::popularity`].
    pub routing: BTreeMap<ModelId, Vec<Vec<u32>>>,
    /// Blended routing counts that are newer than `routing` but not worth a new plan. The planner does not read them.
    pub routing_checkpoints: BTreeMap<ModelId, Vec<Vec<u32>>>,
    /// The optional parts of each model's registration. Models without any are absent.
    pub details: BTreeMap<ModelId, ModelDetails>,
    /// The default model's latest [`Self::MOVES_KEPT`] moves, oldest first.
    pub moves: VecDeque<Move>,
    /// The sum of [`Move::replicas_changed`] over all moves since the mesh was created, by cause.
    pub move_totals: BTreeMap<Cause, u64>,
    /// How the planner may divide models among nodes.
    pub split: Split,
    /// The stages and adapters of each model. A model that is absent has the default [`Deployment`].
    pub deployments: BTreeMap<ModelId, Deployment>,
    /// Further names of registered models. None is also a model's name.
    pub aliases: BTreeMap<String, ModelId>,
    /// The models that are never evicted.
    pub pinned: BTreeSet<ModelId>,
    /// What the planner has yet to do with each model.
    pub wishes: BTreeMap<ModelId, Wish>,
    /// Unregistered models that some member has yet to delete.
    pub removed: BTreeMap<ModelId, Removed>,
    /// Counts the changes of everything that a [`ResidencyChange`] is planned from, except for drain reports.
    pub revision: u64,
    /// The latest [`Resident::load`].
    pub(crate) loads: u64,
    pub(crate) table: Option<models::ModelTable>,
}

impl Extensions {
    /// The target number of replicas per expert until one is set.
    pub const REPLICAS_DEFAULT: u8 = 2;
    /// The largest target. A placement lists every replica and must fit into one log entry.
    pub const REPLICAS_MAX: u8 = 16;
    /// How many moves are kept.
    pub const MOVES_KEPT: usize = 64;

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
}

/// A log entry that changes the [`Extensions`]. Applying one twice has the same effect as applying it once.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Update {
    /// Sets the target number of replicas per expert, from 1 to [`Extensions::REPLICAS_MAX`].
    Replicas(u8),
    /// Freezes each expert at its precision in the current placement, or lifts the freeze. Freezing again keeps the
    /// assignment that is already frozen. A command that changes the precision bounds or preference also lifts it.
    Freeze(bool),
    /// Replaces a model's blended routing counts and drops its checkpoint. Only the leader may propose it.
    Routing {
        /// A registered model.
        model: ModelId,
        /// `[layer][expert]`, in the shape of the model's popularity.
        counts: Vec<Vec<u32>>,
    },
    /// Saves a model's blended routing counts without changing the plan. Only the leader may propose it.
    RoutingCheckpoint {
        /// A registered model.
        model: ModelId,
        /// `[layer][expert]`, in the shape of the model's popularity.
        counts: Vec<Vec<u32>>,
    },
    /// Records why the placement changed. Only the leader may propose it.
    Moves(Vec<Move>),
    /// [`Command::RegisterModel`](super::command::Command::RegisterModel) and the model's details, in one entry. For a
    /// model that is already registered, each non-empty part of `details` replaces the stored one. Details with a gate
    /// energy are a new calibration, which also replaces the model's popularity and sensitivity. A further model
    /// does not change the default, and gets [`Wish::Added`].
    #[serde(rename = "AddModel")]
    RegisterModel {
        /// The hash of its manifest.
        id: ModelId,
        /// What goes into the state.
        model: Model,
        /// What goes into [`Extensions::details`].
        details: ModelDetails,
    },
    /// A registration in entry format 4 or earlier. Replaying it must give what a snapshot of that time holds, which does not
    /// say which model came first.
    #[doc(hidden)]
    #[serde(rename = "RegisterModel")]
    LegacyRegisterModel { id: ModelId, model: Model, details: ModelDetails },
    /// Sets how the planner may divide models among nodes.
    Split(Split),
    /// Announces a model's next layout so that nodes can download it, or withdraws it. Only the leader may propose it.
    Prepare {
        /// A registered model.
        model: ModelId,
        /// Announcing the pending layout again changes nothing.
        layout: Option<Layout>,
    },
    /// A node has downloaded its part of the pending layout. Only that node may propose it.
    Fetched {
        /// A registered model.
        model: ModelId,
        /// The node.
        node: NodeId,
        /// [`Pending::revision`]. A report on another revision changes nothing.
        revision: u64,
    },
    /// [`Command::Place`](super::command::Command::Place) and the model's stages, in one entry. It drops the pending layout, and
    /// the reports of nodes whose layers change. Only the leader may propose it.
    Deploy {
        /// The epoch that the plan was made at. The next one begins.
        expect: Epoch,
        /// A registered model.
        model: ModelId,
        /// Stages and replicas.
        layout: Layout,
    },
    /// Replaces a node's report of the stages that it runs. With none, it also takes back that the node holds the whole trunk.
    /// Only that node may propose it.
    Running {
        /// A registered model.
        model: ModelId,
        /// The node.
        node: NodeId,
        /// By device. A stage over other layers than those assigned is ignored.
        stages: BTreeMap<u8, RunningStage>,
    },
    /// Replaces the versions of an adapter, which publishes one, rolls it back or, with none, removes it.
    Adapter {
        /// A registered model.
        model: ModelId,
        /// The adapter's name.
        name: String,
        /// Its versions as the proposer saw them, so that concurrent changes do not overwrite each other.
        expect: Vec<AdapterVersion>,
        /// The current one last.
        versions: Vec<AdapterVersion>,
    },
    /// Makes a registered model the default. It is neither loaded nor unloaded by that.
    SetDefault(ModelId),
    /// Sets an alias, or removes it.
    Alias {
        /// The alias.
        name: String,
        /// The registered model that it names from now on.
        model: Option<ModelId>,
    },
    /// Protects a model from eviction, which also withdraws a [`Wish::Unload`], or ends that.
    Pin {
        /// A registered model.
        model: ModelId,
        /// Whether it is protected.
        pinned: bool,
    },
    /// Replaces what the planner is to do with a model. [`Wish::Unload`] and [`Wish::Remove`] also unpin it.
    Wish {
        /// A registered model.
        model: ModelId,
        /// One that is met already is not recorded.
        wish: Wish,
    },
    /// Loads, drains, unloads and removes models, and sets their shares. Only the leader may propose it.
    Reside(ResidencyChange),
    /// A node admits no more requests for a draining model and has finished its own. Only that node may propose it.
    Drained {
        /// The model.
        model: ModelId,
        /// The node.
        node: NodeId,
        /// [`Drain::number`]. A report on another drain changes nothing.
        drain: u64,
    },
    /// A node has deleted a removed model. Only that node may propose it.
    Freed {
        /// The model.
        model: ModelId,
        /// The node.
        node: NodeId,
        /// [`Removed::number`]. A report on another removal changes nothing.
        removal: u64,
    },
    /// `Place`, `Precisions`, `Prefer`, `Ready` or `NotReady` for one model, with that command's authority.
    Command {
        /// A registered model.
        model: ModelId,
        /// The command.
        command: Command,
    },
    /// Changes nothing. [`Log::update`](crate::Log::update) returns once this node has applied it, and so everything that was
    /// agreed before the call.
    Sync,
    /// [`Self::Freeze`] for one model.
    FreezeModel {
        /// A registered model.
        model: ModelId,
        /// Whether its precisions are frozen.
        frozen: bool,
    },
    /// [`Self::Moves`] for one model.
    ModelMoves {
        /// A registered model.
        model: ModelId,
        /// Why its placement changed.
        moves: Vec<Move>,
    },
    /// Replaces [`Deployment::considered`]. Only the leader may propose it.
    Considered {
        /// A registered model.
        model: ModelId,
        /// The bytes of memory that each node offered. Nodes that are not members are ignored.
        offers: BTreeMap<NodeId, u64>,
    },
}

impl Update {
    /// The update's name, for logs.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Replicas(_) => "replicas",
            Self::Freeze(_) | Self::FreezeModel { .. } => "freeze",
            Self::Routing { .. } => "routing",
            Self::RoutingCheckpoint { .. } => "routing-checkpoint",
            Self::Moves(_) | Self::ModelMoves { .. } => "moves",
            Self::RegisterModel { .. } | Self::LegacyRegisterModel { .. } => "register-model",
            Self::Split(_) => "split",
            Self::Prepare { .. } => "prepare",
            Self::Fetched { .. } => "fetched",
            Self::Deploy { .. } => "deploy",
            Self::Running { .. } => "running",
            Self::Adapter { .. } => "adapter",
            Self::SetDefault(_) => "set-default",
            Self::Alias { .. } => "alias",
            Self::Pin { .. } => "pin",
            Self::Wish { .. } => "wish",
            Self::Reside(_) => "reside",
            Self::Drained { .. } => "drained",
            Self::Freed { .. } => "freed",
            Self::Considered { .. } => "considered",
            Self::Sync => "sync",
            Self::Command { command, .. } => command.name(),
        }
    }

    /// The update for `model`, if it is one that leaves its model implicit.
    pub(crate) fn naming(self, model: ModelId) -> Self {
        match self {
            Self::Freeze(frozen) => Self::FreezeModel { model, frozen },
            Self::Moves(moves) => Self::ModelMoves { model, moves },
            other => other,
        }
    }
}

/// Why an [`Update`] changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum UpdateRefusal {
    /// A reason that also applies to commands: the author, a size limit, or the model's registration.
    #[error(transparent)]
    General(#[from] Refusal),
    /// The replica count is out of range.
    #[error("the number of replicas must be between 1 and {max}, not {0}", max = Extensions::REPLICAS_MAX)]
    Replicas(u8),
    /// No expert is placed.
    #[error("no experts are placed yet, so there is no precision assignment to freeze")]
    NothingToFreeze,
    /// The routing counts do not match the model's layers and experts.
    #[error("the routing counts do not match the layers and experts of model {0}")]
    RoutingShape(ModelId),
    /// The stages cannot be run.
    #[error("invalid stages: {0}")]
    Stages(String),
    /// The adapter's versions are not the expected ones.
    #[error("the adapter {0:?} has changed in the meantime")]
    AdapterChanged(String),
    /// The text cannot be an alias.
    #[error("{name:?} cannot be an alias: {why}")]
    InvalidAlias {
        /// The text.
        name: String,
        /// What is wrong with it.
        why: String,
    },
    /// The model with this name has a pending [`Wish::Remove`].
    #[error("model {0:?} is being removed")]
    BeingRemoved(String),
    /// The update is only valid for a loaded model.
    #[error("model {0} is not loaded")]
    NotLoaded(ModelId),
    /// The models, their pins or their wishes have changed since the residency was planned.
    #[error("the residency was planned at revision {expected}, but the mesh is at revision {actual}")]
    StaleResidency {
        /// [`ResidencyChange::expect`].
        expected: u64,
        /// [`Extensions::revision`].
        actual: u64,
    },
    /// The residency breaks a rule.
    #[error("invalid residency: {0}")]
    Residency(String),
    /// The command with this name does not apply to the model that [`Update::Command`] names.
    #[error("the command {0} does not apply to that model")]
    NotForModel(String),
}

impl UpdateRefusal {
    /// What the user can do about it.
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::General(refusal) => refusal.remedy(),
            Self::Replicas(_) => "choose a number in that range",
            Self::NothingToFreeze => "import a model and wait until `coel status` shows its placement",
            Self::RoutingShape(_) => "send one count for each expert of each layer",
            Self::Stages(_) => "give each device a non-empty range of layers, without overlap within a node",
            Self::AdapterChanged(_) => "read its versions again, and retry",
            Self::InvalidAlias { .. } => "choose another alias",
            Self::BeingRemoved(_) => "wait until `coel model ls` no longer lists it, then import it again",
            Self::NotLoaded(_) => "load it first (coel model load NAME)",
            Self::StaleResidency { .. } | Self::Residency(_) => "read the residency again and plan from that",
            Self::NotForModel(_) => "propose it as a plain command",
        }
    }
}
