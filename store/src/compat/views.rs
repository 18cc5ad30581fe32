//! [`State`] and [`Replicated`], released views of the replicated value.

use super::convert::gather;
use super::extensions::Extensions;
use crate::ids::{Epoch, ExpertId, MeshId, ModelId, NodeId, Peer, TokenHash};
use crate::precision::{Bounds, Precision, Preference};
use crate::state::labels::NodeLabels;
use crate::state::{Applied, FormerMesh, Invite, Member, Model, Placement};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The replicated state. `Default` is a log before its first command.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct State {
    /// The mesh id; all zeros until the mesh is created.
    pub mesh: MeshId,
    /// The nodes that were admitted and have not left.
    pub members: BTreeMap<NodeId, Member>,
    /// The id for the next new member.
    pub next_node_id: u64,
    /// Open and used-up invites, by a verifier of their token or by the token's hash.
    pub invites: BTreeMap<TokenHash, Invite>,
    /// The registered models.
    pub models: BTreeMap<ModelId, Model>,
    /// The default model's placement, once there is one.
    pub placement: Option<Placement>,
    /// The precisions that experts may be placed at.
    pub precisions: Bounds,
    /// Whether to favour precision or speed within those bounds.
    #[serde(default)]
    pub preference: Preference,
    /// Minimum precisions for individual experts of the placed model, which get memory before the others.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub preferred: BTreeMap<ExpertId, Precision>,
    /// The index and digest of the last applied entry.
    #[serde(default)]
    pub applied: Applied,
    /// The meshes that this one was recovered from, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former: Vec<FormerMesh>,
}

impl State {
    /// The node id of a peer, if it is a member.
    pub fn node_of(&self, peer: &Peer) -> Option<NodeId> {
        self.members.iter().find(|(_, member)| member.peer == *peer).map(|(node, _)| *node)
    }

    /// The current epoch; zero before anything was placed.
    pub fn epoch(&self) -> Epoch {
        self.placement.as_ref().map_or(Epoch(0), |placement| placement.epoch)
    }

    /// The state after recovery from a lost quorum, with the new id `mesh` and with `node` (now `peer`) as the only
    /// member. Models and precisions are kept. The placement keeps only the replicas on `node`, which must be verified
    /// and reported again. Node ids are not reused.
    pub fn recovered(&self, node: NodeId, peer: Peer, mesh: MeshId) -> Self {
        let mut next = gather(self, &Extensions::default());
        next.recover(node, peer, mesh);
        Arc::unwrap_or_clone(Replicated::of(&next).state)
    }

    /// The labels of the members.
    pub fn labels(&self) -> NodeLabels {
        NodeLabels::new(self.members.iter().map(|(&node, member)| (node, member.name.as_str())))
    }

    /// Whether this mesh was recovered from `mesh`.
    pub fn follows(&self, mesh: MeshId) -> bool {
        self.former.iter().any(|former| former.mesh == mesh)
    }

    /// The model that `text` names: by its name, or by its id in hex.
    pub fn model(&self, text: &str) -> Option<(ModelId, &Model)> {
        let by_id = text.parse().ok().and_then(|id: ModelId| self.models.get_key_value(&id));
        by_id.or_else(|| self.models.iter().find(|(_, model)| model.name == text)).map(|(id, m)| (*id, m))
    }
}

/// Everything that the log replicates, as of one entry. Cloning it is cheap.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Replicated {
    /// The state.
    pub state: Arc<State>,
    /// The extensions that go with it.
    pub extensions: Arc<Extensions>,
}

impl Replicated {
    /// This state with these extensions.
    pub fn new(state: impl Into<Arc<State>>, extensions: impl Into<Arc<Extensions>>) -> Self {
        Self { state: state.into(), extensions: extensions.into() }
    }

    /// The view with `model` as its only model. See [`Extensions::project`].
    pub fn for_model(&self, model: ModelId) -> Self {
        let (state, extensions) = self.extensions.project(&self.state, model);
        Self::new(state, extensions)
    }
}
