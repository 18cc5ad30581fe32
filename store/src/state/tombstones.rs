//! The lasting record of why each model left the mesh.
//!
//! A [`Removed`] record is large, and ends once the members have acted on it. A tombstone stays, for a node that
//! returns later. No refusal may depend on one, because snapshots before format 8 have none.

use super::attachments::AttachedManifest;
use super::extensions::Removed;
use super::mesh::MeshState;
use crate::ids::ModelId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of tombstones, which then take under 2 MiB of a snapshot. Beyond that, the oldest is dropped.
const TOMBSTONES_MAX: usize = 4096;

pub(crate) type Tombstones = Arc<BTreeMap<ModelId, Tombstone>>;

/// A model that was removed or replaced.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tombstone {
    /// The [`MeshState::revision`] at that time.
    pub number: u64,
    pub name: String,
    pub manifest_bytes: u64,
    pub attached: Option<AttachedManifest>,
    /// The model's latest version, or `None` if a user removed the model.
    pub successor: Option<ModelId>,
    /// Nodes with this id or a higher one joined afterwards.
    pub next_node_id: u64,
}

impl MeshState {
    /// Records that the registered model `id` is going, unless that is known. Its earlier versions get the same reason.
    pub(super) fn add_tombstone(&mut self, id: ModelId, successor: Option<ModelId>) {
        if self.tombstones.contains_key(&id) {
            return;
        }
        let Some(record) = self.models.get(&id) else { return };
        let tombstone = Tombstone {
            number: self.revision,
            name: record.registration.name.clone(),
            manifest_bytes: record.registration.manifest_bytes,
            attached: record.details.attached,
            successor,
            next_node_id: self.next_node_id,
        };
        let all = Arc::make_mut(&mut self.tombstones);
        for earlier in all.values_mut().filter(|earlier| earlier.successor == Some(id)) {
            earlier.successor = successor;
        }
        all.insert(id, tombstone);
        let oldest = all.iter().min_by_key(|(_, tombstone)| tombstone.number).map(|(id, _)| *id);
        if all.len() > TOMBSTONES_MAX
            && let Some(oldest) = oldest
        {
            all.remove(&oldest);
        }
    }

    /// The removal of an unregistered model. If only its tombstone is left, that lists no blobs besides the manifests.
    pub fn removal(&self, id: ModelId) -> Option<Removed> {
        if let Some(removed) = self.removed.get(&id) {
            return Some(removed.clone());
        }
        if self.models.contains_key(&id) {
            return None;
        }
        let tombstone = self.tombstones.get(&id)?;
        Some(Removed {
            number: tombstone.number,
            name: tombstone.name.clone(),
            manifest_bytes: tombstone.manifest_bytes,
            adapters: BTreeSet::new(),
            freed: BTreeSet::new(),
            attached: tombstone.attached,
            ladder: None,
            mtp: None,
            encoder: Vec::new(),
        })
    }
}
