//! The released functions that take or return `State` and `Extensions`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coel_placement::internal::PlanFacts;
use coel_store::internal::{MeshState, gather};
use coel_store::{Command, ExpertId, Extensions, MeshId, ModelId, NodeId, Peer, Precision, Slice, State};
use coel_transfer::sources::BlobSource;

use crate::control::commands::find_member;
use crate::deployment::experts::dispatch::LayerReplicas;
use crate::deployment::hosting::HeldExperts;
use crate::deployment::hosting::machine::reports::correction_with;
use crate::deployment::hosting::steps::assigned_to;
use crate::mesh::MeshView;
use crate::mesh::admission::handshake::{Exclusion, Handshake, Message, accept_hello};
use crate::monitor::status::StatusView;
use crate::placement::MeshFacts;

pub(crate) fn convert(state: &State) -> MeshState {
    gather(state, &Extensions::default())
}

impl MeshView {
    /// The agreed state as this node has applied it.
    pub fn state(&self) -> Arc<State> {
        self.log().state().borrow().clone()
    }

    /// The extensions as this node has applied them. They are at least as new as any state that was read before.
    pub fn extensions(&self) -> Arc<Extensions> {
        self.log().extensions().borrow().clone()
    }

    /// What this node knows of the mesh now, for the planner.
    pub fn facts(&self) -> MeshFacts {
        let PlanFacts { node, leader, members, model, reports, .. } = self.plan_facts();
        MeshFacts { node, leader, state: self.state(), members, model, reports }
    }

    /// Whether this node's log has come as far as its own admission.
    pub fn is_caught_up(&self, state: &State) -> bool {
        state.members.contains_key(&self.node())
    }

    /// Where this node may get a blob: from other members, and from the cloud if it is its turn to read that. `None` stands for a blob of
    /// the trunk or a file.
    pub fn sources(&self, state: &State, model: ModelId, expert: Option<(ExpertId, Slice)>) -> Vec<BlobSource> {
        self.blob_sources(&convert(state), model, expert)
    }

    /// The members that may have a blob: nodes that serve this slice of the expert or say that it lies on their disk, nodes that have the
    /// whole model, those that can make it of exact weights, and the others that are there.
    pub fn peer_sources(&self, state: &State, model: ModelId, expert: Option<(ExpertId, Slice)>) -> Vec<BlobSource> {
        self.blob_peers(&convert(state), model, expert)
    }
}

impl Exclusion {
    /// Host: what this log says of a peer that was the member `node` of `mesh`. Once a log says that a member was removed, it does so for good:
    /// no id is used twice. One that was put back, or is behind, may not know the member yet, and gives no reason.
    pub fn find(state: &State, voters: &BTreeSet<NodeId>, mesh: MeshId, node: NodeId, peer: &Peer) -> Option<Self> {
        Self::of(&convert(state), voters, mesh, node, peer)
    }
}

impl Handshake {
    /// Host: whether its log has the invite that an answer was made with. Another member may have issued it a moment ago.
    pub fn knows(&self, answer: &Message, state: &State) -> bool {
        self.has_invite(answer, &convert(state))
    }

    /// Host: what the log is told to admit the joiner, by its answer to the challenge.
    ///
    /// # Errors
    /// Why it is not admitted, for the joiner.
    pub fn admit(&self, answer: Message, state: &State, now_ms: u64) -> Result<Command, String> {
        self.admission(answer, &convert(state), now_ms)
    }
}

impl LayerReplicas {
    /// The replicas of `experts`, by the agreed placement and by what this node holds itself.
    pub fn new(
        home: NodeId,
        layer: u16,
        experts: impl IntoIterator<Item = u16>,
        state: &State,
        held: &BTreeMap<ExpertId, Precision>,
        live: BTreeMap<NodeId, Option<Duration>>,
    ) -> Self {
        Self::from_state(home, layer, experts, &convert(state), held, live)
    }
}

impl StatusView {
    /// What is wrong or could go wrong next, and what a person can do about it.
    pub fn warnings(&self, state: &State) -> Vec<String> {
        self.warnings_at(&convert(state))
    }
}

/// Host: whether a stranger that begins like this may prove that it was invited.
///
/// # Errors
/// Why not, for the stranger.
pub fn check_hello(hello: &Message, mesh: MeshId, state: &State) -> Result<(), String> {
    accept_hello(hello, mesh, &convert(state))
}

/// The member that `name` means: its id, or its name.
///
/// # Errors
/// In words, where there is none or there are several.
pub fn member_named(state: &State, name: &str) -> Result<NodeId, String> {
    find_member(&convert(state), name)
}

/// The experts of `model` that a node is to hold; `None` while nothing of it is placed.
pub fn assigned(state: &State, model: ModelId, node: NodeId) -> Option<HeldExperts> {
    assigned_to(&convert(state), model, node)
}

/// What to tell the log where it is wrong about `node`, which holds these experts of the model that it serves. What is no longer held is
/// taken back first, so that nobody asks in vain.
pub fn correction(state: &State, node: NodeId, held: &HeldExperts, serving: Option<ModelId>) -> Option<Command> {
    correction_with(&convert(state), node, held, serving, true)
}
