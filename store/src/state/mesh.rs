//! [`MeshState`], the value that the log replicates, and its record of each model.
//!
//! Snapshots encode these types. A new field needs a default value, and requires raising `SNAPSHOT_FORMAT` and
//! `RPC_VERSION`.

use super::access::Access;
use super::extensions::{Cause, Deployment, Move, Removed, Resident, Split, Wish};
use super::tombstones::Tombstones;
use super::{Applied, FormerMesh, Invite, Member, MemberInfo, Model, ModelDetails, Placement};
use crate::ids::{Epoch, ExpertId, MeshId, ModelId, NodeId, Peer, TokenHash};
use crate::precision::{Bounds, Precision, Preference};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::mem::{replace, take};
use std::sync::Arc;

/// Maximum number of former meshes that are remembered.
pub(super) const FORMER_MAX: usize = 8;
/// The replica target until one is set.
pub const REPLICAS_DEFAULT: u8 = 2;
/// Maximum replica target. A placement lists every replica and must fit into one log entry.
pub const REPLICAS_MAX: u8 = 16;
pub(crate) const MOVES_KEPT: usize = 64;

/// Everything that the mesh has agreed on, as of one entry. `Default` is an empty log. A clone shares the model
/// records.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MeshState {
    /// All zero before the mesh is created.
    pub mesh: MeshId,
    pub applied: Applied,
    pub members: BTreeMap<NodeId, Member>,
    pub next_node_id: u64,
    /// Open and used-up invites.
    pub invites: BTreeMap<TokenHash, Invite>,
    /// The issuers of invites, the API keys and the latest removals.
    #[serde(default)]
    pub access: Arc<Access>,
    /// The meshes that this one was recovered from, the latest last.
    pub former: Vec<FormerMesh>,
    pub settings: MeshSettings,
    /// The model that serves requests that name no model. It is set whenever a chat model is registered.
    pub default: Option<ModelId>,
    /// The registered models. An entry for one model leaves the other records' pointers unchanged.
    pub models: BTreeMap<ModelId, Arc<ModelRecord>>,
    /// Aliases of registered models. No alias equals a model's name.
    pub aliases: BTreeMap<String, ModelId>,
    /// Unregistered models that some member has yet to delete.
    pub removed: BTreeMap<ModelId, Removed>,
    /// The models that were removed or replaced, and have not been registered again.
    #[serde(default)]
    pub tombstones: Tombstones,
    /// The sum of [`Move::replicas_changed`] over all moves since the mesh was created.
    pub move_totals: BTreeMap<Cause, u64>,
    /// Increases whenever an input to residency planning changes, except for drain reports.
    pub revision: u64,
    /// The latest [`Resident::load`].
    pub loads: u64,
    /// Holds the settings that are made while no model is registered. It becomes the first model's record.
    pub template: Arc<ModelRecord>,
    /// The model that entries apply to if they name no model; see [`legacy`](super::legacy).
    pub implied: Option<ModelId>,
}

/// The settings that hold for every model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshSettings {
    /// See [`Self::replicas()`].
    pub replicas: Option<u8>,
    pub split: Split,
}

impl MeshSettings {
    /// The target number of replicas per expert.
    pub fn replicas(&self) -> usize {
        self.replicas.unwrap_or(REPLICAS_DEFAULT).into()
    }
}

/// Everything about one registered model. A clone shares the large parts that rarely change.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ModelRecord {
    pub registration: Arc<Model>,
    pub details: Arc<ModelDetails>,
    /// Popularity blended with live routing counts, `[layer][expert]`.
    pub routing: Option<Arc<Vec<Vec<u32>>>>,
    /// Counts that are newer than `routing` but differ too little to justify replanning.
    pub routing_checkpoint: Option<Arc<Vec<Vec<u32>>>>,
    pub precision: PrecisionSettings,
    /// An unloaded model keeps its last placement, with no replica ready.
    pub placement: Option<Placement>,
    pub deployment: Deployment,
    /// The latest moves, oldest first.
    pub moves: VecDeque<Move>,
    /// Set while it is loaded.
    pub resident: Option<Resident>,
    /// The [`MeshState::revision`] at which it was last unloaded, or 0.
    pub unloaded_at: u64,
    /// Whether it is protected from eviction.
    pub pinned: bool,
    pub wish: Option<Wish>,
}

// With `Eq`, an `Arc` compares pointers first, so comparing two states skips the records that they share.
impl Eq for ModelRecord {}

/// The precisions at which a model's experts are placed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PrecisionSettings {
    pub bounds: Bounds,
    pub preference: Preference,
    /// Minimum precisions of individual experts. These are met before the precision of other experts is raised.
    pub preferred: BTreeMap<ExpertId, Precision>,
    /// Each expert's frozen precision, if precisions are frozen. Experts that had no replica at that time are absent.
    pub frozen: Option<BTreeMap<ExpertId, Precision>>,
}

impl ModelRecord {
    /// The placement's epoch; zero before the first.
    pub fn epoch(&self) -> Epoch {
        self.placement.as_ref().map_or(Epoch(0), |placement| placement.epoch)
    }
}

impl MeshState {
    pub(super) fn default_record_mut(&mut self) -> &mut ModelRecord {
        let default = self.default.and_then(|id| self.models.get_mut(&id));
        Arc::make_mut(default.unwrap_or(&mut self.template))
    }

    fn records_mut(&mut self) -> impl Iterator<Item = &mut ModelRecord> {
        self.models.values_mut().chain([&mut self.template]).map(Arc::make_mut)
    }

    /// Drops the replicas, shares and reports of the nodes for which `stays` is false.
    pub(super) fn retain_nodes(&mut self, stays: impl Fn(&NodeId) -> bool + Copy) {
        self.removed.values_mut().for_each(|removed| removed.freed.retain(stays));
        for record in self.records_mut() {
            if let Some(placement) = &mut record.placement {
                placement.retain_nodes(stays);
            }
            record.deployment.retain(stays);
            if let Some(Resident { shares, drain, .. }) = &mut record.resident {
                if let Some(shares) = shares {
                    shares.retain(|node, _| stays(node));
                }
                if let Some(drain) = drain {
                    drain.drained.retain(stays);
                }
            }
        }
    }

    /// Makes `node`, with identity `peer`, the only member of the new `mesh`. Models, settings and the replicas on
    /// `node` are kept, but the node must report those replicas as ready again.
    pub(crate) fn recover(&mut self, node: NodeId, peer: Peer, mesh: MeshId) {
        let mut others = take(&mut self.members);
        // The survivor may not be a member any more, if it left or was removed with `Forget`.
        let survivor =
            others.remove(&node).unwrap_or_else(|| Member { name: format!("node-{node}"), ..Member::default() });
        self.members.insert(node, Member { peer, leaving: false, awaited: false, ..survivor });
        let info = |Member { peer, name, addresses, .. }| MemberInfo { peer, name, addresses };
        let members = others.into_iter().map(|(node, member)| (node, info(member))).collect();
        let former_mesh = replace(&mut self.mesh, mesh);
        self.former.push(FormerMesh { mesh: former_mesh, members });
        self.former.drain(..self.former.len().saturating_sub(FORMER_MAX));
        self.invites.clear();
        let access = Arc::make_mut(&mut self.access);
        access.issuers.clear();
        access.joiners.clear();
        for record in self.records_mut() {
            record.placement = record.placement.as_ref().map(|placement| placement.recovered(node));
            // Drop the reports and offers of every node, including the survivor.
            record.deployment.retain(|_| false);
        }
        self.retain_nodes(|other| *other == node);
    }
}
