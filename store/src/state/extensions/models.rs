//! Types that record which models are loaded, draining or removed.

use crate::ids::{BlobId, ModelId, NodeId};
use crate::ladder::Ladder;
use crate::state::attachments::AttachedManifest;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The bytes of each node's memory budget that a model may use. A node that is absent has none.
pub type Shares = BTreeMap<NodeId, u64>;

/// A loaded model.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resident {
    /// Distinguishes this load from every other load of any model in the mesh.
    pub load: u64,
    /// Its memory shares. `None` means every node's whole budget, and is allowed only if no other model is loaded.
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
pub struct Drain {
    /// Distinguishes it from earlier drains, whose reports do not count.
    pub number: u64,
    /// The members that admit no more requests for the model and have finished their running ones.
    pub drained: BTreeSet<NodeId>,
}

/// The planner's pending action for a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Wish {
    /// The model was just registered: load it only if that takes no resources from other models.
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
pub struct Removed {
    /// Distinguishes it from earlier removals of the model, whose reports do not count.
    pub number: u64,
    /// The name that it had.
    pub name: String,
    /// The length of its manifest.
    pub manifest_bytes: u64,
    /// The manifests of all versions of its adapters.
    pub adapters: BTreeSet<BlobId>,
    /// The members that have deleted the model. Listing these, rather than the members that have not, also covers a
    /// node that returns under a new id.
    pub freed: BTreeSet<NodeId>,
    /// The manifest of its further precisions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attached: Option<AttachedManifest>,
    /// The model's ladder, unless it was dropped to keep the state within its size limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ladder: Option<Arc<Ladder>>,
    /// Its multi-token prediction layer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtp: Option<BlobId>,
    /// The blobs of its vision tower, or of the embedding model that it is, and its frame.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub encoder: Vec<BlobId>,
}

impl Removed {
    /// Whether the member `node` has yet to delete the model.
    pub fn awaits(&self, node: NodeId) -> bool {
        !self.freed.contains(&node)
    }
}

/// The complete next residency: which models are loaded, and with which shares. Build it from [the current
/// one](crate::state::mesh::MeshState::unchanged_residency).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResidencyChange {
    /// The [revision](crate::state::mesh::MeshState::revision) that it was planned at. At any other it is refused.
    pub expect: u64,
    /// The models to have loaded, with their [`Resident::shares`]. A model may be left out only while it is draining.
    pub loaded: BTreeMap<ModelId, Option<Shares>>,
    /// The loaded models to drain. A drain in progress keeps its reports if it is listed, and is cancelled otherwise.
    pub draining: BTreeSet<ModelId>,
    /// Models with [`Wish::Remove`] to unregister.
    pub remove: BTreeSet<ModelId>,
    /// Models whose pending [`Wish`] is dropped without being carried out. [`Wish::Remove`] cannot be dismissed.
    pub dismiss: BTreeSet<ModelId>,
}
