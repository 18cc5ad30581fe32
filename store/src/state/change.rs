//! [`Change`], the common form into which entries of every format are decoded before they are applied. A change to a
//! model always names that model explicitly.
//!
//! [`Command`] and [`Update`] are the encodings, and document each variant. A change borrows its data from them.

use super::access::ApiKey;
use super::attachments::Attachment;
use super::command::{Assignment, Command};
use super::extensions::{
    AdapterVersion, Layout, Move, ResidencyChange, RunningStage, Split, Update, UpdateRefusal, Wish,
};
use super::{Model, ModelDetails};
use crate::ids::{Epoch, ExpertId, ModelId, NodeId, TokenHash};
use crate::ladder::{Ladder, Ranges};
use crate::precision::{Bounds, Precision, Preference};
use std::collections::BTreeMap;

#[derive(Clone, Copy)]
pub(super) enum Change<'a> {
    /// A command about members or invites.
    Members(&'a Command),
    Invite {
        verifier: TokenHash,
        issuer: NodeId,
        uses: u32,
        expires_at_ms: u64,
    },
    AddKey(&'a str, ApiKey),
    RemoveKey(&'a TokenHash),
    Replicas(Option<u8>),
    Split(Split),
    Sync,
    /// Registers a model. With `announces`, any model but the first gets [`Wish::Added`].
    Register {
        id: ModelId,
        model: &'a Model,
        details: Option<&'a ModelDetails>,
        announces: bool,
    },
    Ladder(ModelId, &'a Ladder),
    Ranges(ModelId, &'a Ranges),
    Alias(&'a str, Option<ModelId>),
    SetDefault(ModelId),
    Pin(ModelId, bool),
    Wish(ModelId, Wish),
    Reside(&'a ResidencyChange),
    Drained(ModelId, NodeId, u64),
    Freed(ModelId, NodeId, u64),
    Model(ModelId, ModelChange<'a>),
    /// A setting for the first model, before it is registered.
    Template(ModelChange<'a>),
}

/// A change within one model's record.
#[derive(Clone, Copy)]
pub(super) enum ModelChange<'a> {
    Place(Epoch, &'a Assignment),
    Ready { node: NodeId, epoch: Epoch, experts: &'a BTreeMap<ExpertId, Precision>, trunk: bool },
    NotReady(NodeId, &'a [ExpertId]),
    Precisions(Bounds, Preference),
    Prefer(&'a [ExpertId], Precision),
    Freeze(bool),
    Context(u32),
    Attach(&'a Attachment),
    Routing(&'a [Vec<u32>]),
    RoutingCheckpoint(&'a [Vec<u32>]),
    Moves(&'a [Move]),
    Prepare(Option<&'a Layout>),
    Fetched(NodeId, u64),
    Deploy(Epoch, &'a Layout),
    Considered(&'a BTreeMap<NodeId, u64>),
    Running(NodeId, &'a BTreeMap<u8, RunningStage>),
    Adapter { name: &'a str, expect: &'a [AdapterVersion], versions: &'a [AdapterVersion] },
}

impl<'a> Change<'a> {
    /// A change to `model`, or to the template if there is no model.
    fn of(model: Option<ModelId>, change: ModelChange<'a>) -> Self {
        model.map_or(Self::Template(change), |model| Self::Model(model, change))
    }

    /// Decodes a command. A per-model command that names no model applies to `implied`.
    pub fn of_command(command: &'a Command, implied: Option<ModelId>) -> Self {
        use ModelChange::{NotReady, Place, Precisions, Prefer, Ready};
        match *command {
            Command::RegisterModel { id, ref model } => Self::Register { id, model, details: None, announces: false },
            Command::Place { expect, model, ref replicas } => Self::Model(model, Place(expect, replicas)),
            Command::Precisions { bounds, preference } => Self::of(implied, Precisions(bounds, preference)),
            Command::Prefer { ref experts, precision } => Self::of(implied, Prefer(experts, precision)),
            Command::Ready { node, epoch, ref experts, trunk } => {
                Self::of(implied, Ready { node, epoch, experts, trunk })
            }
            Command::NotReady { node, ref experts } => Self::of(implied, NotReady(node, experts)),
            _ => Self::Members(command),
        }
    }

    /// Like [`Self::of_command`], for an update.
    pub fn of_update(update: &'a Update, implied: Option<ModelId>) -> Result<Self, UpdateRefusal> {
        use ModelChange::{
            Adapter, Considered, Deploy, Fetched, Freeze, Moves, Prepare, Routing, RoutingCheckpoint, Running,
        };
        Ok(match update {
            Update::Replicas(count) => Self::Replicas(Some(*count)),
            Update::AutoReplicas => Self::Replicas(None),
            Update::Split(split) => Self::Split(*split),
            Update::Sync => Self::Sync,
            &Update::Invite { verifier, issuer, uses, expires_at_ms } => {
                Self::Invite { verifier, issuer, uses, expires_at_ms }
            }
            Update::AddKey { name, key } => Self::AddKey(name, *key),
            Update::RemoveKey(hash) => Self::RemoveKey(hash),
            Update::RegisterModel { id, model, details } | Update::LegacyRegisterModel { id, model, details } => {
                let announces = matches!(update, Update::RegisterModel { .. });
                Self::Register { id: *id, model, details: Some(details), announces }
            }
            Update::Alias { name, model } => Self::Alias(name, *model),
            Update::SetDefault(model) => Self::SetDefault(*model),
            Update::Pin { model, pinned } => Self::Pin(*model, *pinned),
            Update::Wish { model, wish } => Self::Wish(*model, *wish),
            Update::Reside(change) => Self::Reside(change),
            Update::Drained { model, node, drain } => Self::Drained(*model, *node, *drain),
            Update::Freed { model, node, removal } => Self::Freed(*model, *node, *removal),
            Update::Freeze(frozen) => Self::of(implied, Freeze(*frozen)),
            Update::FreezeModel { model, frozen } => Self::Model(*model, Freeze(*frozen)),
            Update::Moves(moves) => Self::of(implied, Moves(moves)),
            Update::ModelMoves { model, moves } => Self::Model(*model, Moves(moves)),
            Update::Routing { model, counts } => Self::Model(*model, Routing(counts)),
            Update::RoutingCheckpoint { model, counts } => Self::Model(*model, RoutingCheckpoint(counts)),
            Update::Prepare { model, layout } => Self::Model(*model, Prepare(layout.as_ref())),
            Update::Fetched { model, node, revision } => Self::Model(*model, Fetched(*node, *revision)),
            Update::Deploy { expect, model, layout } => Self::Model(*model, Deploy(*expect, layout)),
            Update::Considered { model, offers } => Self::Model(*model, Considered(offers)),
            Update::Context { model, tokens } => Self::Model(*model, ModelChange::Context(*tokens)),
            Update::Attach { model, attachment: Attachment::Ladder(ladder) } => Self::Ladder(*model, ladder),
            Update::Attach { model, attachment: Attachment::Ranges(ranges) } => Self::Ranges(*model, ranges),
            Update::Attach { model, attachment } => Self::Model(*model, ModelChange::Attach(attachment)),
            Update::Running { model, node, stages } => Self::Model(*model, Running(*node, stages)),
            Update::Adapter { model, name, expect, versions } => {
                Self::Model(*model, Adapter { name, expect, versions })
            }
            // Only a per-model command may be wrapped, and a `Place` must name the same model as its wrapper.
            Update::Command { model, command } => match Self::of_command(command, Some(*model)) {
                change @ Self::Model(named, _) if named == *model => change,
                _ => return Err(UpdateRefusal::NotForModel(command.name().into())),
            },
        })
    }
}
