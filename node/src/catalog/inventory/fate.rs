//! Decides whether the last copy of a model may be deleted. Pure.
//!
//! Invariant: that takes a reason in the log. Either a user removed the model, or its successor is whole on live
//! members. Absence from the log is no reason, and a cloud source is no copy.

use std::collections::BTreeSet;

use coel_store::{BlobId, Manifest, MeshId, MeshState, ModelId, NodeId, Precision};

use super::parts::ModelPart;

/// The log's verdict on a model that is on a node's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// The log has no reason to delete it.
    Kept,
    /// A user removed it.
    Removed,
    /// It may be deleted once this version [is whole](is_whole) on live members.
    ReplacedBy(ModelId),
}

/// The fate of `model` on `node`, which first had it in the mesh `origin`.
pub fn fate(state: &MeshState, model: ModelId, node: NodeId, origin: Option<MeshId>) -> Fate {
    let tombstone = state.tombstones.get(&model);
    // A removal does not cover a copy that a node brings from another mesh afterwards.
    let is_brought = origin.is_some_and(|mesh| mesh != state.mesh && !state.follows(mesh))
        && tombstone.is_none_or(|tombstone| node.0 >= tombstone.next_node_id);
    if is_brought || state.removal(model).is_none() {
        return Fate::Kept;
    }
    // Removals in the snapshots of earlier releases have no tombstone.
    let successor = tombstone.map_or_else(|| state.successor(model), |tombstone| tombstone.successor);
    successor.map_or(Fate::Removed, Fate::ReplacedBy)
}

/// Whether `blobs` are enough to load the part at some precision.
pub(crate) fn has_part(part: &ModelPart<'_>, blobs: &BTreeSet<BlobId>) -> bool {
    Precision::ALL.into_iter().any(|precision| part.at(precision).all(|(_, blob)| blobs.contains(&blob.id)))
}

/// Whether `blobs` include every file and part of the manifest.
pub fn is_whole(manifest: &Manifest, blobs: &BTreeSet<BlobId>) -> bool {
    ModelPart::all(manifest).iter().all(|part| has_part(part, blobs))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coel_store::{BlobEntry, EncoderEntry, Model, ModelDetails, Provenance, Update, Wish, cbor};

    use super::super::parts::tests::{id, manifest};
    use super::*;

    const A: ModelId = ModelId([1; 32]);
    const B: ModelId = ModelId([2; 32]);
    const C: ModelId = ModelId([3; 32]);

    /// Registers an embedding model, which is removed without a planner.
    fn register(state: &mut MeshState, id: ModelId, replaces: Option<ModelId>) {
        let details = ModelDetails {
            provenance: Some(Provenance { replaces, ..Provenance::default() }.into()),
            embedder: Some(Arc::new(EncoderEntry { weights: BlobEntry::of(&id.0), ..EncoderEntry::default() })),
            ..ModelDetails::default()
        };
        let model = Model { name: "m".into(), ..Model::default() };
        state.apply_update(&Update::RegisterModel { id, model, details }, None).unwrap();
    }

    fn remove(state: &mut MeshState, model: ModelId) {
        state.apply_update(&Update::Wish { model, wish: Wish::Remove }, None).unwrap();
    }

    fn fates_in_snapshot(state: &MeshState) -> [Fate; 3] {
        let state: MeshState = cbor::from_slice(&cbor::to_vec(state).unwrap(), usize::MAX).unwrap();
        [A, B, C].map(|model| fate(&state, model, NodeId(1), None))
    }

    #[test]
    fn the_reason_outlasts_further_updates_and_the_removal_record() {
        let mut state = MeshState::default();
        register(&mut state, A, None);
        assert_eq!(fates_in_snapshot(&state), [Fate::Kept; 3]);
        register(&mut state, B, Some(A));
        register(&mut state, C, Some(B));
        assert!(state.removed.is_empty());
        assert_eq!(fates_in_snapshot(&state), [Fate::ReplacedBy(C), Fate::ReplacedBy(C), Fate::Kept]);
        register(&mut state, A, Some(C));
        assert_eq!(fates_in_snapshot(&state), [Fate::Kept, Fate::ReplacedBy(A), Fate::ReplacedBy(A)]);
        remove(&mut state, A);
        assert_eq!(fates_in_snapshot(&state), [Fate::Removed; 3]);
    }

    #[test]
    fn a_removal_spares_the_copy_that_a_later_member_brings() {
        let mut state = MeshState { next_node_id: 2, ..MeshState::default() };
        register(&mut state, A, None);
        remove(&mut state, A);
        let mut other = state.mesh;
        other.0[0] = 1;
        assert_eq!(fate(&state, A, NodeId(2), Some(other)), Fate::Kept);
        assert_eq!(fate(&state, A, NodeId(1), Some(other)), Fate::Removed);
        assert_eq!(fate(&state, A, NodeId(2), Some(state.mesh)), Fate::Removed);
    }

    #[test]
    fn a_whole_model_has_its_files_and_a_usable_precision_of_each_part() {
        let manifest = manifest();
        let is_whole_without = |names: &[&str]| {
            let all = manifest.blobs().map(|blob| blob.id);
            is_whole(&manifest, &all.filter(|blob| names.iter().all(|name| id(name) != *blob)).collect())
        };
        assert!(is_whole_without(&["0.1 exact", "1.1 base"]));
        assert!(!is_whole_without(&["0.1 exact", "0.1 base"]));
        assert!(!is_whole_without(&["config.json exact"]));
    }
}
