//! The released functions that take or return `State` and `Extensions`.

use std::collections::BTreeSet;
use std::sync::Arc;

use coel_placement::internal::PlanFacts;
use coel_store::internal::{MeshState, ModelSnapshot, gather};
use coel_store::{Command, ExpertId, Extensions, MeshId, ModelId, NodeId, Peer, Slice, State};
use coel_transfer::sources::BlobSource;

use crate::control::commands::find_member;
use crate::deployment::hosting::HeldExperts;
use crate::deployment::hosting::machine::reports::correction_with;
use crate::deployment::hosting::steps::assigned_to;
use crate::mesh::MeshView;
use crate::mesh::admission::handshake::{Exclusion, Handshake, Message, accept_hello};
use crate::monitor::status::{Selected, StatusView};
use crate::placement::MeshFacts;

pub(crate) fn convert(state: &State) -> MeshState {
    gather(state, &Extensions::default())
}

/// The state for the model that its placement belongs to.
fn of_placed_model(state: &State) -> ModelSnapshot {
    let mut whole = convert(state);
    let model = state.placement.as_ref().map(|placement| placement.model).unwrap_or_default();
    // A released state may have a placement without a registration.
    let record = whole.default_record().clone();
    whole.models.entry(model).or_insert_with(|| Arc::new(record));
    ModelSnapshot::new(model, Arc::new(whole))
}

impl MeshView {
    /// The replicated state as this node has applied it.
    pub fn state(&self) -> Arc<State> {
        self.log().state().borrow().clone()
    }

    /// The extensions as this node has applied them. They are at least as new as any state that was read before.
    pub fn extensions(&self) -> Arc<Extensions> {
        self.log().extensions().borrow().clone()
    }

    /// This node's current view of the mesh, as planner input.
    pub fn facts(&self) -> MeshFacts {
        let PlanFacts { node, leader, members, model, reports, .. } = self.served().plan_facts();
        MeshFacts { node, leader, state: self.state(), members, model, reports }
    }

    /// Whether this node has applied the log up to its own admission.
    pub fn is_caught_up(&self, state: &State) -> bool {
        state.members.contains_key(&self.node())
    }

    /// The sources of a blob: other members, and the cloud if it is this node's turn to read from it. `expert` is
    /// `None` for a trunk blob or a file.
    pub fn sources(&self, state: &State, model: ModelId, expert: Option<(ExpertId, Slice)>) -> Vec<BlobSource> {
        self.blob_sources(&convert(state), model, expert)
    }

    /// The members that may have a blob: those that serve the expert's slice or advertise it on disk, those that have
    /// the whole model, those that can derive it from exact weights, and the other live members.
    pub fn peer_sources(&self, state: &State, model: ModelId, expert: Option<(ExpertId, Slice)>) -> Vec<BlobSource> {
        self.blob_peers(&convert(state), model, expert)
    }
}

impl Exclusion {
    /// Host side: why a peer that claims to be member `node` of `mesh` is excluded according to `state`. Removal is
    /// permanent, because ids are never reused. Returns `None` if the peer is not excluded, or if a restored or lagging
    /// log does not know the member yet.
    pub fn find(state: &State, voters: &BTreeSet<NodeId>, mesh: MeshId, node: NodeId, peer: &Peer) -> Option<Self> {
        Self::of(&convert(state), voters, mesh, node, peer)
    }
}

impl Handshake {
    /// Host side: whether the log contains the invite that the joiner used in `answer`. An invite that another member
    /// has just issued may not have been replicated here yet.
    pub fn knows(&self, answer: &Message, state: &State) -> bool {
        self.has_invite(answer, None, &convert(state))
    }

    /// Host side: checks the joiner's response to the challenge, and returns the log command that admits it.
    ///
    /// It takes every key of `state.invites` for the hash of a token, so use it only on a log whose invites were opened
    /// with [`Command::Invite`]. [`serve`](crate::mesh::admission::protocol::serve) handles those of `coel invite` too.
    ///
    /// # Errors
    /// The reason for refusal, to send to the joiner.
    pub fn admit(&self, answer: Message, state: &State, now_ms: u64) -> Result<Command, String> {
        self.admission(answer, None, &convert(state), now_ms).map_err(|error| error.to_string())
    }
}

impl StatusView {
    /// Current and impending problems, with their remedies.
    pub fn warnings(&self, state: &State) -> Vec<String> {
        self.source().warnings_at(&convert(state), self.served().as_ref().map(Selected::from))
    }
}

/// Host side: checks whether an unauthenticated peer's hello allows it to proceed to the invite proof.
///
/// # Errors
/// The reason for refusal, to send to the peer.
pub fn check_hello(hello: &Message, mesh: MeshId, state: &State) -> Result<(), String> {
    accept_hello(hello, mesh, &convert(state)).map_err(|error| error.to_string())
}

/// The member with this id or name.
///
/// # Errors
/// A message if no member or several members match.
pub fn member_named(state: &State, name: &str) -> Result<NodeId, String> {
    find_member(&convert(state), name).map_err(|error| error.to_string())
}

/// The experts of `model` assigned to `node`; `None` until the model has a placement.
pub fn assigned(state: &State, model: ModelId, node: NodeId) -> Option<HeldExperts> {
    assigned_to(&convert(state), model, node)
}

/// The log command that corrects the record of which experts `node` holds, if that differs from `held`. Experts that
/// are no longer held are withdrawn first, so that no calls are sent for them.
pub fn correction(state: &State, node: NodeId, held: &HeldExperts, serving: Option<ModelId>) -> Option<Command> {
    correction_with(&of_placed_model(state), node, held, serving, true)
}
