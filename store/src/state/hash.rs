//! A hash of the replicated state, which shows whether members that have applied the same entries agree.
//!
//! It covers every field of [`MeshState`], new ones included, except those in which such members may differ. A field
//! that an older snapshot lacks although a replay of its entries sets it, or that builds with the same log protocol may
//! ignore, must be cleared in [`MeshState::agreed`].

use super::mesh::MeshState;
use crate::cbor;
use std::io::{BufWriter, Write};
use std::sync::Arc;

impl MeshState {
    /// A hash, in hex, that is equal on all members that have applied the same entries, whichever snapshots they
    /// started from.
    pub fn state_hash(&self) -> String {
        let mut hasher = BufWriter::new(blake3::Hasher::new());
        cbor::to_writer(&mut hasher, &self.agreed()).expect("the state is plain data");
        hasher.flush().expect("hashing cannot fail");
        hasher.get_ref().finalize().to_hex().to_string()
    }

    /// The state without the fields in which members may differ.
    fn agreed(&self) -> Self {
        let mut state = self.clone();
        // Snapshots have tombstones only from format 8 on, and removals only from format 9 on.
        state.tombstones = Arc::default();
        let access = Arc::make_mut(&mut state.access);
        access.removals.clear();
        // A build may ignore who joined with an invite, and who added a key.
        access.joiners.clear();
        access.key_issuers.clear();
        // A build may ignore a model's frame, and whether its files were checked.
        for record in state.models.values_mut() {
            let is_checked = record.details.provenance.as_ref().is_some_and(|provenance| provenance.is_checked);
            if is_checked || record.details.frame.is_some() {
                let details = Arc::make_mut(&mut Arc::make_mut(record).details);
                details.frame = None;
                if let Some(provenance) = &mut details.provenance {
                    provenance.is_checked = false;
                }
            }
        }
        // This list includes the frame, and does not tell it from the other blobs.
        state.removed.values_mut().for_each(|removed| removed.encoder.clear());
        state
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::access::ApiKey;
    use crate::state::attachments::Provenance;
    use crate::*;
    use std::collections::BTreeSet;

    const DEFAULT: ModelId = ModelId([1; 32]);
    const OTHER: ModelId = ModelId([2; 32]);
    const NODE: NodeId = NodeId(1);

    /// Two members and two models, of which `OTHER` has these details.
    fn mesh(details: ModelDetails) -> MeshState {
        let members = [NODE, NodeId(2)].map(|node| (node, Member::default())).into();
        let mut state = MeshState { members, ..MeshState::default() };
        for (id, name, details) in [(DEFAULT, "default", ModelDetails::default()), (OTHER, "other", details)] {
            let model = Model { name: name.into(), ..Model::default() };
            state.apply_update(&Update::RegisterModel { id, model, details }, None).unwrap();
        }
        state
    }

    fn remove_other(state: &mut MeshState) {
        state.apply_update(&Update::Wish { model: OTHER, wish: Wish::Remove }, None).unwrap();
        let change = ResidencyChange { remove: [OTHER].into(), ..state.unchanged_residency() };
        state.apply_update(&Update::Reside(change), None).unwrap();
    }

    #[test]
    fn states_that_differ_in_any_model_alias_key_or_setting_have_different_hashes() {
        let replicas = |precision| Assignment::from([(ExpertId::new(0, 0), [(NODE, precision)].into())]);
        let place = |model, precision| Update::Command {
            model,
            command: Command::Place { expect: Epoch(0), model, replicas: replicas(precision) },
        };
        let deploy = |layers| {
            let stages = [(Slot::new(NODE, 0), Stage::new(0..layers, Precision::Q8))].into();
            Update::Deploy { expect: Epoch(0), model: OTHER, layout: Layout::new(stages, replicas(Precision::Q8)) }
        };
        let key = |byte| ApiKey { hash: TokenHash([byte; 32]), inference_only: false, created_ms: 0 };
        let invite = |issuer| Update::Invite { verifier: TokenHash([3; 32]), issuer, uses: 1, expires_at_ms: 1 };
        let versions = vec![AdapterVersion::new(BlobId([4; 32]), 1, 1, 0)];
        let before = mesh(ModelDetails::default());
        let mut hashes = BTreeSet::from([before.state_hash()]);
        // Only `apply_entry` advances `applied`, so the log's digest does not tell these states apart.
        for update in [
            place(DEFAULT, Precision::Q8),
            place(OTHER, Precision::Q8),
            place(OTHER, Precision::Q4),
            deploy(1),
            deploy(2),
            Update::Adapter { model: OTHER, name: "facts".into(), expect: Vec::new(), versions },
            Update::Context { model: OTHER, tokens: 1 },
            Update::Routing { model: OTHER, counts: vec![vec![1]] },
            Update::Attach { model: OTHER, attachment: Attachment::Mtp(BlobEntry::of(b"layer").into()) },
            Update::Pin { model: DEFAULT, pinned: true },
            Update::Pin { model: OTHER, pinned: true },
            Update::SetDefault(OTHER),
            Update::Alias { name: "daily".into(), model: Some(DEFAULT) },
            Update::Alias { name: "daily".into(), model: Some(OTHER) },
            Update::AddKey { name: "editor".into(), key: key(1) },
            Update::AddKey { name: "editor".into(), key: key(2) },
            invite(NODE),
            invite(NodeId(2)),
            Update::Replicas(3),
            Update::Split(Split::Layers),
        ] {
            let mut state = before.clone();
            state.apply_update(&update, None).unwrap();
            assert!(hashes.insert(state.state_hash()), "{update:?}");
        }
    }

    #[test]
    fn the_hash_omits_what_an_older_snapshot_lacks() {
        let mut replayed = mesh(ModelDetails::default());
        remove_other(&mut replayed);
        replayed.apply_command(&Command::Kick { node: NodeId(2) }, None).unwrap();
        assert_eq!((replayed.tombstones.len(), replayed.access.removals.len()), (1, 1));
        let mut upgraded = MeshState { tombstones: Arc::default(), access: Arc::default(), ..replayed.clone() };
        assert_eq!(upgraded.state_hash(), replayed.state_hash());
        upgraded.removed.clear();
        assert_ne!(upgraded.state_hash(), replayed.state_hash(), "every snapshot has the pending removals");
    }

    #[test]
    fn the_hash_omits_what_another_build_may_ignore() {
        let hashes = |is_checked, frame: Option<BlobEntry>| {
            let provenance = Some(Provenance { is_checked, ..Provenance::default() }.into());
            let mut state = mesh(ModelDetails { provenance, frame: frame.map(Arc::new), ..ModelDetails::default() });
            let registered = state.state_hash();
            remove_other(&mut state);
            (registered, state.state_hash())
        };
        assert_eq!(hashes(true, None), hashes(false, None));
        assert_eq!(hashes(false, Some(BlobEntry::of(b"frame"))), hashes(false, None));
    }
}
