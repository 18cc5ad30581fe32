//! The log's commands and their outcomes.
//!
//! A command contains everything that its outcome depends on, including the time, because every member must compute the
//! same outcome whenever it applies it. The exception is the author, which a sender could forge, so the leader records
//! it in the entry ([`Origin`]). Commands must be safe to repeat, because a proposer retries if the reply is lost.

use super::labels::NodeLabels;
use super::{MemberInfo, Model};
use crate::ids::{Epoch, ExpertId, MeshId, ModelId, NodeId, Peer, TokenHash};
use crate::precision::{Bounds, Precision, Preference};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A command's author and leader, taken from the log entry and never from the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The proposing member, as authenticated by its connection.
    pub author: NodeId,
    /// The leader that appended the entry.
    pub leader: NodeId,
}

/// The nodes assigned to each expert, with their precisions.
pub type Assignment = BTreeMap<ExpertId, BTreeMap<NodeId, Precision>>;

/// A command of the placement log. [`state::apply`](mod@crate::state::apply) defines the permitted authors.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Command {
    /// The first command of a mesh; its author becomes node 1.
    CreateMesh {
        /// The new mesh.
        mesh: MeshId,
        /// The creator.
        member: MemberInfo,
    },
    /// Admits a node with an invite. An existing member just gets its id back, without using the invite, unless `anew`
    /// is set and it has already authored an entry.
    Join {
        /// The new node's network identity.
        peer: Peer,
        /// Its display name.
        name: String,
        /// Its addresses.
        addresses: Vec<String>,
        /// The invite's key in the state. The proposer has verified that the node knows the token.
        token: TokenHash,
        /// The proposer's clock, milliseconds since the Unix epoch.
        now_ms: u64,
        /// Whether the node has no log of this mesh. A member that lost its log gets a new id in place of the old one,
        /// because it could otherwise vote twice in a term or lack entries that it acknowledged.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        anew: bool,
        /// Whether the node promises to author an entry after joining. Entries written with protocol version 7 lack
        /// this guarantee.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        speaks: bool,
    },
    /// Changes a member's name and addresses.
    Readdress {
        /// The member.
        node: NodeId,
        /// Its name.
        name: String,
        /// Its addresses.
        addresses: Vec<String>,
    },
    /// Opens an invite, or renews one with the same token. It has no verifier, so nodes neither propose this nor
    /// admit anyone with it.
    Invite {
        /// The hash of its token.
        token: TokenHash,
        /// The number of nodes that it admits.
        uses: u32,
        /// Its expiry, in milliseconds since the Unix epoch.
        expires_at_ms: u64,
    },
    /// Revokes an invite.
    Revoke {
        /// The hash of its token.
        token: TokenHash,
    },
    /// Marks a member as leaving, so that nothing new is placed on it, or clears the mark.
    Leaving {
        /// The member.
        node: NodeId,
        /// Whether it is about to leave.
        leaving: bool,
    },
    /// Removes a member and its replicas, at its own request.
    Leave {
        /// The member.
        node: NodeId,
    },
    /// Removes a member that is permanently down, with its replicas, and revokes the invites that name it as their
    /// issuer. For a member of a former mesh, stops expecting it to rejoin.
    Forget {
        /// The member.
        node: NodeId,
    },
    /// Removes a member and its replicas, whether or not it is up. Also revokes all invites, since the member may know
    /// their tokens.
    Kick {
        /// The member.
        node: NodeId,
    },
    /// Gives a new id to a member whose log was rolled back, and removes the old id and its replicas. Under the old id,
    /// the member could vote twice in a term or lack entries that it acknowledged. If the command is repeated, the
    /// refusal contains the new id.
    Readmit {
        /// The member's old id.
        node: NodeId,
    },
    /// Registers a model with the mesh.
    RegisterModel {
        /// The hash of its manifest.
        id: ModelId,
        /// Its name and calibration.
        model: Model,
    },
    /// A new placement, planned at epoch `expect`.
    Place {
        /// The epoch that the planner saw; at any other epoch the plan is refused.
        expect: Epoch,
        /// The model to place.
        model: ModelId,
        /// The replicas to have. Experts of the model that are not named here have none.
        replicas: Assignment,
    },
    /// Sets the precision bounds and preference, and clears all per-expert minimums.
    Precisions {
        /// The allowed precisions.
        bounds: Bounds,
        /// Whether to favour precision or speed within the bounds.
        #[serde(default)]
        preference: Preference,
    },
    /// Sets a minimum precision for some experts of the placed model, which get memory before the others.
    Prefer {
        /// The experts.
        experts: Vec<ExpertId>,
        /// The minimum precision.
        precision: Precision,
    },
    /// Reports that a node has verified and loaded experts that the placement of `epoch` assigned to it.
    Ready {
        /// The reporting node.
        node: NodeId,
        /// The epoch that the node saw. At any other epoch the report is refused.
        epoch: Epoch,
        /// The loaded precision of each expert, which may differ from the assigned one. Experts that are not assigned
        /// to the node are ignored.
        experts: BTreeMap<ExpertId, Precision>,
        /// Whether it holds the trunk too.
        trunk: bool,
    },
    /// Reports that a node no longer serves some replicas, because they are corrupt or were dropped.
    NotReady {
        /// The reporting node.
        node: NodeId,
        /// The affected experts.
        experts: Vec<ExpertId>,
    },
}

impl Command {
    /// The command's name, for logs.
    pub fn name(&self) -> &'static str {
        match self {
            Self::CreateMesh { .. } => "create-mesh",
            Self::Join { .. } => "join",
            Self::Readdress { .. } => "readdress",
            Self::Invite { .. } => "invite",
            Self::Revoke { .. } => "revoke",
            Self::Leaving { .. } => "leaving",
            Self::Leave { .. } => "leave",
            Self::Forget { .. } => "forget",
            Self::Kick { .. } => "kick",
            Self::Readmit { .. } => "readmit",
            Self::RegisterModel { .. } => "register-model",
            Self::Place { .. } => "place",
            Self::Precisions { .. } => "precisions",
            Self::Prefer { .. } => "prefer",
            Self::Ready { .. } => "ready",
            Self::NotReady { .. } => "not-ready",
        }
    }

    /// Whether it changes one model's placement or precision settings.
    pub(crate) fn is_per_model(&self) -> bool {
        matches!(
            self,
            Self::Place { .. }
                | Self::Precisions { .. }
                | Self::Prefer { .. }
                | Self::Ready { .. }
                | Self::NotReady { .. }
        )
    }
}

/// The result of applying a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The command is applied, or already was.
    Done,
    /// The peer is a member now, or was one before.
    Joined {
        /// Its id.
        node: NodeId,
    },
    /// Done, and the placement now has this epoch.
    Epoch(Epoch),
    /// Nothing changed.
    Refused(Refusal),
}

/// The reason why a command was refused. The message names the fault, and [`Refusal::remedy`] the fix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The log already belongs to a mesh.
    #[error("this log already belongs to mesh {0}")]
    MeshExists(MeshId),
    /// No invite has this token.
    #[error("the invite is not known to this mesh")]
    UnknownInvite,
    /// The invite has expired.
    #[error("the invite expired {} s ago", late_ms / 1000)]
    ExpiredInvite {
        /// Milliseconds since the expiry.
        late_ms: u64,
    },
    /// The invite was revoked.
    #[error("the invite was revoked")]
    RevokedInvite,
    /// The invite has no uses left.
    #[error("the invite is used up")]
    UsedUpInvite,
    /// The placement has changed since the command was created.
    #[error("made for epoch {expected}, but the mesh is at epoch {actual}")]
    StaleEpoch {
        /// The command's epoch.
        expected: Epoch,
        /// The current epoch.
        actual: Epoch,
    },
    /// Only the node that the command concerns may propose it.
    #[error("node {author} may not act for node {node}")]
    SpeaksForAnother {
        /// The author.
        author: NodeId,
        /// The node that the command is about.
        node: NodeId,
    },
    /// Only the leader may propose the command.
    #[error("only the leader, node {leader}, may do this; node {author} asked for it")]
    NotTheLeader {
        /// The author.
        author: NodeId,
        /// The leader that appended the entry.
        leader: NodeId,
    },
    /// No such member.
    #[error("node {0} is not a member of the mesh")]
    NotAMember(NodeId),
    /// The only member cannot leave.
    #[error("{}", last_member(*.0, &NodeLabels::default()))]
    LastMember(NodeId),
    /// The node cannot be removed now, because no live member could replace it as a voter.
    #[error("{}", needed(*.0, &NodeLabels::default()))]
    Needed(NodeId),
    /// A member that the leader sees as up cannot be forgotten.
    #[error("{}", still_up(*.0, &NodeLabels::default()))]
    StillUp(NodeId),
    /// No such model.
    #[error("model {0} is not registered")]
    UnknownModel(ModelId),
    /// Another model has this name.
    #[error("the name \"{name}\" belongs to model {id}")]
    NameTaken {
        /// The name.
        name: String,
        /// The model that has it.
        id: ModelId,
    },
    /// The same model is registered under another name.
    #[error("model {id} is registered as \"{name}\"")]
    RegisteredAs {
        /// The model.
        id: ModelId,
        /// Its name.
        name: String,
    },
    /// The model has no such expert.
    #[error("the model has no expert {0}")]
    UnknownExpert(ExpertId),
    /// The calibration is invalid or does not match the model's experts.
    #[error("invalid calibration of the model's experts: {0}")]
    Sensitivity(String),
    /// A field of the command, or the resulting state, exceeds a size limit.
    #[error("{what}: {actual} is more than the {limit} allowed")]
    TooLarge {
        /// The quantity, with its unit.
        what: String,
        /// Its value.
        actual: u64,
        /// Its limit.
        limit: u64,
    },
}

fn last_member(node: NodeId, labels: &NodeLabels) -> String {
    format!("{} is the last member of the mesh", labels.of(node))
}

fn needed(node: NodeId, labels: &NodeLabels) -> String {
    format!(
        "the mesh cannot continue without {} now: no other member is up that could vote in its place",
        labels.of(node)
    )
}

fn still_up(node: NodeId, labels: &NodeLabels) -> String {
    format!("{} is up", labels.of(node))
}

impl Refusal {
    /// The message, with the label of a member that cannot be removed in place of its id.
    pub fn labelled(&self, labels: &NodeLabels) -> String {
        match self {
            Self::LastMember(node) => last_member(*node, labels),
            Self::Needed(node) => needed(*node, labels),
            Self::StillUp(node) => still_up(*node, labels),
            _ => self.to_string(),
        }
    }

    /// Advice for the user.
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::MeshExists(_) => "use an empty data folder to create another mesh",
            Self::UnknownInvite => {
                "check that the invite was copied whole, or ask a member for a new one (coel invite)"
            }
            Self::ExpiredInvite { .. } | Self::UsedUpInvite | Self::RevokedInvite => {
                "ask a member for a new one (coel invite)"
            }
            Self::StaleEpoch { .. } => "read the placement again and retry",
            Self::SpeaksForAnother { .. } => "run the command on that node",
            Self::NotTheLeader { .. } => "leave it to the leader, which plans again by itself",
            Self::NotAMember(_) => "join the mesh first (coel join INVITE)",
            Self::LastMember(_) => "stop the node instead; the mesh ends when its data folder is removed",
            Self::Needed(_) => "start another member, or retry shortly if one has just joined or started",
            Self::StillUp(_) => "run `coel leave` on it, or remove it by force (coel kick NODE)",
            Self::UnknownModel(_) => "import it first (coel model import DIR)",
            Self::NameTaken { .. } => "import it under another name",
            Self::RegisteredAs { .. } => "use that name, or add an alias (coel model alias NAME MODEL)",
            Self::UnknownExpert(_) => "plan again from the model's manifest",
            Self::Sensitivity(_) => "import the model again (coel model import DIR)",
            Self::TooLarge { .. } => "make it smaller, or remove what is not needed",
        }
    }
}
