//! Aliases that stand for the files of another source, and therefore do not follow their model's updates.

use super::attachments::Provenance;
use super::mesh::MeshState;
use crate::ids::{BlobId, ModelId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The source of an alias. It becomes the model's provenance when an update takes the model's name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mirror {
    pub place: String,
    /// The pinned location, unless the place is a local path.
    pub source: Option<String>,
    pub version: Option<BlobId>,
    /// The pinned locations of a ladder's rungs, by name.
    pub rungs: BTreeMap<String, String>,
}

impl MeshState {
    /// The source of `alias`, unless that is its model's own source or the user has set the alias.
    pub fn mirror_of(&self, alias: &str) -> Option<&Mirror> {
        self.record(*self.aliases.get(alias)?).details.provenance.as_ref()?.mirror_aliases.get(alias)
    }

    /// The aliases that keep `old` when its name goes to a model with the provenance `next`. A repair lists them in
    /// `next`, and so takes them along.
    pub fn staying_aliases(&self, old: ModelId, next: &Provenance) -> BTreeMap<String, Mirror> {
        let mut staying = BTreeMap::new();
        for (alias, _) in self.aliases.iter().filter(|(_, id)| **id == old) {
            if let Some(mirror) = self.mirror_of(alias)
                && mirror.place != next.place
                && !next.mirror_aliases.contains_key(alias)
            {
                staying.insert(alias.clone(), mirror.clone());
            }
        }
        staying
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::extensions::{Update, Wish};
    use crate::state::{Model, ModelDetails};

    const OLD: ModelId = ModelId([1; 32]);
    const NEW: ModelId = ModelId([2; 32]);

    fn registration(id: ModelId, name: &str, provenance: Provenance) -> Update {
        let details = ModelDetails { provenance: Some(provenance.into()), ..ModelDetails::default() };
        Update::RegisterModel { id, model: Model { name: name.into(), ..Model::default() }, details }
    }

    fn mirrored(aliases: &[&str]) -> Provenance {
        let mut provenance = Provenance { place: "base".into(), ..Provenance::default() };
        for alias in aliases {
            let mirror = Mirror { place: alias.to_string(), source: Some(format!("{alias}@1")), ..Mirror::default() };
            provenance.mirror_aliases.insert(alias.to_string(), mirror);
        }
        provenance
    }

    /// A mesh with the model `base`, the user's alias `daily`, and an alias for each of `mirrors`.
    fn mesh(mirrors: &[&str]) -> MeshState {
        let mut state = MeshState::default();
        state.apply_update(&registration(OLD, "base", mirrored(mirrors)), None).unwrap();
        for alias in mirrors.iter().chain(&["daily"]) {
            state.apply_update(&Update::Alias { name: alias.to_string(), model: Some(OLD) }, None).unwrap();
        }
        state
    }

    fn apply_twice(state: &mut MeshState, update: &Update) {
        state.apply_update(update, None).unwrap();
        let once = state.clone();
        state.apply_update(update, None).unwrap();
        assert_eq!(*state, once);
    }

    fn update(state: &mut MeshState, taken_along: &[&str]) {
        apply_twice(state, &registration(NEW, "base", Provenance { replaces: Some(OLD), ..mirrored(taken_along) }));
    }

    #[test]
    fn an_update_leaves_the_old_version_to_its_mirrors() {
        let mut state = mesh(&["copy", "third"]);
        update(&mut state, &[]);
        assert_eq!([state.named("base"), state.find("daily"), state.default], [Some(NEW); 3]);
        assert_eq!([state.named("copy"), state.find("third")], [Some(OLD); 2]);
        assert_eq!(state.record(OLD).registration.source.as_deref(), Some("copy@1"));
        assert!(state.mirror_of("third").is_some() && state.tombstones.is_empty());
        assert_eq!(state.record(OLD).wish, Some(Wish::Unload));
        assert_eq!(state.record(NEW).details.replaces(), None);
    }

    #[test]
    fn a_repaired_alias_and_one_that_the_user_set_again_follow() {
        let mut state = mesh(&["copy", "third"]);
        for model in [None, Some(OLD)] {
            state.apply_update(&Update::Alias { name: "third".into(), model }, None).unwrap();
        }
        update(&mut state, &["copy"]);
        assert_eq!([state.find("copy"), state.find("third"), state.successor(OLD)], [Some(NEW); 3]);
    }

    #[test]
    fn a_mirror_that_catches_up_is_an_alias_again() {
        let mut state = mesh(&["copy"]);
        update(&mut state, &[]);
        apply_twice(
            &mut state,
            &registration(NEW, "base", Provenance { takes_name_of: Some(OLD), ..mirrored(&["copy"]) }),
        );
        assert_eq!([state.find("copy"), state.tombstones[&OLD].successor], [Some(NEW); 2]);
        assert!(state.mirror_of("copy").is_some());
    }

    #[test]
    fn a_new_model_takes_an_alias_only_from_the_expected_model() {
        let taking = |takes_name_of| registration(NEW, "copy", Provenance { takes_name_of, ..Provenance::default() });
        let mut state = mesh(&["copy"]);
        for holder in [None, Some(NEW)] {
            assert!(state.apply_update(&taking(holder), None).is_err());
            assert_eq!(state.find("copy"), Some(OLD));
        }
        apply_twice(&mut state, &taking(Some(OLD)));
        assert_eq!(state.named("copy"), Some(NEW));
        assert!(!state.aliases.contains_key("copy"));
    }
}
