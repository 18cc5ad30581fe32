//! [`Update`], the proposals that [`Command`] has no variant for, and the values that they carry.
//!
//! Each new kind of entry is a variant of `Update`. Older builds cannot decode a new variant, so adding one requires
//! raising `ENTRY_FORMAT` and `RPC_VERSION`.

mod deployment;
mod models;
mod moves;

use std::collections::BTreeMap;

pub(super) use deployment::stages_of;
pub use deployment::{
    AdapterVersion, Deployment, Layout, Pending, RunningStage, Slot, Split, Stage, Stages, explicit_stages,
};
pub use models::{Drain, Removed, ResidencyChange, Resident, Shares, Wish};
pub use moves::{Cause, Move};
use serde::{Deserialize, Serialize};

use super::access::ApiKey;
use super::attachments::Attachment;
use super::command::{Command, Outcome, Refusal};
use super::{Model, ModelDetails};
use crate::ids::{Epoch, ModelId, NodeId, TokenHash};

/// A log entry other than a [`Command`]. Applying one twice has the same effect as applying it once.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Update {
    /// Sets the target number of replicas per expert, from 1 to [`REPLICAS_MAX`](super::mesh::REPLICAS_MAX).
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
    /// Records the causes of a placement change. Only the leader may propose it.
    Moves(Vec<Move>),
    /// [`Command::RegisterModel`](super::command::Command::RegisterModel) and the model's details, in one entry. For a
    /// model that is already registered, each non-empty part of `details` replaces the stored one, except that an
    /// attached manifest is kept. Details with a gate energy are a new calibration, which also replaces the model's
    /// popularity and sensitivity. Any model after the first leaves the default unchanged and gets [`Wish::Added`].
    #[serde(rename = "AddModel")]
    RegisterModel {
        /// The hash of its manifest.
        id: ModelId,
        /// The registration.
        model: Model,
        /// The optional parts of the registration.
        details: ModelDetails,
    },
    /// A registration in entry format 4 or earlier. Replaying it must give the same state as a snapshot of that format,
    /// which does not record which model was registered first.
    #[serde(rename = "RegisterModel")]
    LegacyRegisterModel { id: ModelId, model: Model, details: ModelDetails },
    /// Sets how the planner may divide models among nodes.
    Split(Split),
    /// Announces a model's next layout so that nodes can download it, or withdraws it. Only the leader may propose it.
    Prepare {
        /// A registered model.
        model: ModelId,
        /// The next layout. Announcing the pending layout again changes nothing.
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
    /// [`Command::Place`](super::command::Command::Place) and the model's stages, in one entry. It drops the pending
    /// layout, and the reports of nodes whose layers change. Only the leader may propose it.
    Deploy {
        /// The epoch that the plan was made at. Applying the plan starts the next epoch.
        expect: Epoch,
        /// A registered model.
        model: ModelId,
        /// Stages and replicas.
        layout: Layout,
    },
    /// Replaces a node's report of the stages that it runs. An empty report also withdraws its report of holding the
    /// whole trunk. Only that node may propose it.
    Running {
        /// A registered model.
        model: ModelId,
        /// The node.
        node: NodeId,
        /// The stages by device. A stage whose layers differ from the assigned ones is ignored.
        stages: BTreeMap<u8, RunningStage>,
    },
    /// Replaces the versions of an adapter, to publish a version or roll one back. An empty list removes the adapter.
    Adapter {
        /// A registered model.
        model: ModelId,
        /// The adapter's name.
        name: String,
        /// Its versions as the proposer saw them, so that concurrent changes do not overwrite each other.
        expect: Vec<AdapterVersion>,
        /// The new versions, with the current version last.
        versions: Vec<AdapterVersion>,
    },
    /// Makes a registered model the default. This does not load or unload any model.
    SetDefault(ModelId),
    /// Sets an alias, or removes it.
    Alias {
        /// The alias.
        name: String,
        /// The registered model that it names from now on.
        model: Option<ModelId>,
    },
    /// Pins a model against eviction, or unpins it. Pinning also withdraws a [`Wish::Unload`].
    Pin {
        /// A registered model.
        model: ModelId,
        /// Whether it is protected.
        pinned: bool,
    },
    /// Sets the planner's pending action for a model. [`Wish::Unload`] and [`Wish::Remove`] also unpin it.
    Wish {
        /// A registered model.
        model: ModelId,
        /// The action. It is not recorded if the model is already in the requested state.
        wish: Wish,
    },
    /// Loads, drains, unloads and removes models, and sets their shares. Only the leader may propose it.
    Reside(ResidencyChange),
    /// Reports that a node admits no more requests for a draining model and has finished its running ones. Only that
    /// node may propose it.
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
    /// Applies `Place`, `Precisions`, `Prefer`, `Ready` or `NotReady` to one model. The wrapped command determines the
    /// permitted authors.
    Command {
        /// A registered model.
        model: ModelId,
        /// The command.
        command: Command,
    },
    /// A read barrier that changes nothing. [`Log::update`](crate::Log::update) returns once this node has applied it,
    /// and therefore every entry that was committed before the call.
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
    /// Sets [`Deployment::context_floor`].
    Context {
        /// A registered model.
        model: ModelId,
        /// The floor in tokens; 0 removes it.
        tokens: u32,
    },
    /// Adds precisions or a calibration to a model.
    Attach {
        /// A registered model.
        model: ModelId,
        /// The addition.
        attachment: Attachment,
    },
    /// Opens an invite whose token is proved with a signature. `verifier` is the public key, and identifies the invite
    /// in commands. Only `issuer` may propose it, and forgetting that member revokes the invite.
    Invite { verifier: TokenHash, issuer: NodeId, uses: u32, expires_at_ms: u64 },
    /// Adds a named API key.
    AddKey { name: String, key: ApiKey },
    /// Removes the API key with this hash. Unlike a name, the hash cannot mean a later key if the update is repeated.
    RemoveKey(TokenHash),
    /// Undoes [`Self::Replicas`]: the default number applies, and demand may raise it.
    AutoReplicas,
}

impl Update {
    /// The update's name, for logs.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Replicas(_) | Self::AutoReplicas => "replicas",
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
            Self::Context { .. } => "context",
            Self::Attach { .. } => "attach",
            Self::Sync => "sync",
            Self::Invite { .. } => "invite",
            Self::AddKey { .. } => "add-key",
            Self::RemoveKey(_) => "remove-key",
            Self::Command { command, .. } => command.name(),
        }
    }

    /// Converts an update that names no model into the equivalent update for `model`. Other updates are returned
    /// unchanged.
    pub(crate) fn naming(self, model: ModelId) -> Self {
        match self {
            Self::Freeze(frozen) => Self::FreezeModel { model, frozen },
            Self::Moves(moves) => Self::ModelMoves { model, moves },
            other => other,
        }
    }
}

/// The reason why an [`Update`] was refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum UpdateRefusal {
    /// A reason that also applies to commands: the author, a size limit, or the model's registration.
    #[error(transparent)]
    General(#[from] Refusal),
    /// The replica count is out of range.
    #[error("the number of replicas must be between 1 and {max}, not {0}", max = super::mesh::REPLICAS_MAX)]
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
        /// The reason.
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
        /// [`MeshState::revision`](super::mesh::MeshState::revision).
        actual: u64,
    },
    /// The residency breaks a rule.
    #[error("invalid residency: {0}")]
    Residency(String),
    /// The command with this name does not apply to the model that [`Update::Command`] names.
    #[error("the command {0} does not apply to that model")]
    NotForModel(String),
    /// The model's attached manifest is not the expected one.
    #[error("other precisions have been attached to model {0} in the meantime")]
    ManifestChanged(ModelId),
    /// The rungs of a precision ladder, or their hashes, break a rule.
    #[error("invalid precision ladder: {0}")]
    Ladder(String),
    /// The entry of a vision tower or an embedding model breaks a rule.
    #[error("invalid encoder: {0}")]
    Encoder(String),
    /// The update is only valid for a model that generates text.
    #[error("'{0}' is an embedding model or a reranker, and this needs a chat model")]
    Embedder(String),
    /// The text cannot be the name of an API key.
    #[error("{0:?} cannot be the name of a key")]
    InvalidKeyName(String),
    /// The API key with this name exists already.
    #[error("the mesh already has a key named {0:?}")]
    KeyExists(String),
}

impl UpdateRefusal {
    /// Converts a general refusal into a command's outcome. Refusals that are specific to updates are returned as
    /// errors.
    pub(crate) fn into_outcome(self) -> Result<Outcome, Self> {
        if let Self::General(refusal) = self { Ok(Outcome::Refused(refusal)) } else { Err(self) }
    }

    /// Advice for the user.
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
            Self::ManifestChanged(_) => "extend its present manifest, and retry",
            Self::Ladder(_) => "import or pull two or three GGUF files of the same model",
            Self::Encoder(_) => "import or pull other files",
            Self::Embedder(_) => "`coel ls` lists the models",
            Self::InvalidKeyName(_) => "choose one that is not empty, without control characters or surrounding spaces",
            Self::KeyExists(_) => "choose another name, or remove that key first (coel key rm NAME)",
            Self::NotForModel(_) => "propose it as a plain command",
        }
    }
}
