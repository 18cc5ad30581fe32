//! Persists models that were imported without a quorum, one file each, until the log has registered them.
//!
//! Each file is named after its model's id, so the model's blobs are kept even if the file's contents are damaged.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use coel_store::{
    Attachment, Ladder, MeshState, Model, ModelDetails, ModelId, NAME_BYTES_MAX, Update, cbor, replace_file,
};
use serde::{Deserialize, Serialize};

use super::encoders::is_same_tower;

const PREFIX: &str = "unregistered-";
const SUFFIX: &str = ".cbor";
/// Size limit of a file: enough for two log entries and a ladder's maximum number of hashes.
const BYTES_MAX: usize = 32 << 20;

/// A registration that waits for the quorum.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Unregistered {
    pub id: ModelId,
    pub model: Model,
    pub details: ModelDetails,
    pub aliases: BTreeSet<String>,
    /// The time of the import. The order of imports matters, because the first model of a mesh becomes its default.
    pub imported_ms: u64,
    /// Whether the model was already registered, so that this record only adds attachments. Such a record never
    /// registers the model again if it has since been removed.
    #[serde(default)]
    pub is_attachment: bool,
}

/// An error with the file of an [`Unregistered`] model.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnregisteredError {
    #[error("{}: {cause}; delete it and run `coel model restore --name NAME`", .path.display())]
    Read { path: PathBuf, cause: io::Error },
    /// The file cannot be written or deleted.
    #[error("{}: {cause}", .path.display())]
    Change { path: PathBuf, cause: io::Error },
}

fn path(data: &Path, id: ModelId) -> PathBuf {
    data.join(format!("{PREFIX}{id}{SUFFIX}"))
}

/// The unregistered models of a data folder.
pub(crate) fn ids(data: &Path) -> Vec<ModelId> {
    let files = std::fs::read_dir(data).into_iter().flatten().flatten();
    files
        .filter_map(|file| file.file_name().to_str()?.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.parse().ok())
        .collect()
}

impl Unregistered {
    /// A record that adds nothing to the registered model `id` until it is given aliases.
    pub fn for_aliases(state: &MeshState, id: ModelId, imported_ms: u64) -> Self {
        let model = Model::clone(&state.record(id).registration);
        Self { id, model, details: ModelDetails::default(), aliases: BTreeSet::new(), imported_ms, is_attachment: true }
    }

    pub fn read(data: &Path, id: ModelId) -> Result<Self, UnregisteredError> {
        let path = path(data, id);
        let read = std::fs::read(&path).and_then(|bytes| cbor::from_slice(&bytes, BYTES_MAX).map_err(io::Error::other));
        read.map_err(|cause| UnregisteredError::Read { path, cause })
    }

    pub fn write(&self, data: &Path) -> Result<(), UnregisteredError> {
        let path = path(data, self.id);
        let written = cbor::to_vec(self).map_err(io::Error::other).and_then(|bytes| replace_file(&path, &bytes));
        written.map_err(|cause| UnregisteredError::Change { path, cause })
    }

    pub fn delete(data: &Path, id: ModelId) -> Result<(), UnregisteredError> {
        let path = path(data, id);
        match std::fs::remove_file(&path) {
            Err(cause) if cause.kind() != io::ErrorKind::NotFound => Err(UnregisteredError::Change { path, cause }),
            _ => Ok(()),
        }
    }

    /// The name that the model has in `state`, or will get there. If another model has the name, a prefix of the id is
    /// appended.
    pub fn name_in(&self, state: &MeshState) -> String {
        let mut name = self.model.name.clone();
        if state.find(&name).is_some() {
            let suffix = format!("-{}", &self.id.to_string()[..8]);
            while name.len() + suffix.len() > NAME_BYTES_MAX {
                name.pop();
            }
            name += &suffix;
        }
        state.registration(self.id).map_or(name, |known| known.name.clone())
    }

    /// Whether `state` has this id for a model with another tower. The first model with some weights gets an id that
    /// does not cover its tower, so both sides of a partition can assign it.
    pub fn has_other_tower(&self, state: &MeshState) -> bool {
        let towers = self.details.tower.as_ref().zip(state.record(self.id).details.tower.as_ref());
        towers.is_some_and(|(own, known)| !is_same_tower(own, known))
    }

    /// The attachments that this record has and the log's details (`known`) lack.
    fn attachments(&self, known: &ModelDetails) -> Vec<Attachment> {
        let own = &self.details;
        let mut all = Vec::new();
        if let (Some(manifest), None) = (own.attached, known.attached) {
            all.push(Attachment::Manifest { expect: None, manifest });
        }
        if known.gate_energy.is_empty() && !own.gate_energy.is_empty() {
            all.push(Attachment::Calibration(Box::new((self.model.clone(), own.clone()))));
        }
        if known.mtp.is_none() {
            all.extend(own.mtp.clone().map(Attachment::Mtp));
        }
        if known.tower.is_none() {
            all.extend(own.tower.clone().map(Attachment::Tower));
        }
        if let (Some(own), Some(known)) = (&own.preparation, &known.preparation) {
            if own.is_urgent && !known.is_urgent {
                all.push(Attachment::Urgency);
            }
            if own.problem != known.problem {
                all.push(Attachment::Problem(own.problem.clone()));
            }
        }
        if let Some(own) = &own.ladder {
            // The mesh may have changed the rungs meanwhile. Keep the log's ladder, unless the local one only adds
            // rungs.
            let is_extended = |known: &Ladder| {
                !own.has_same_files(known) && known.iter().all(|(_, rung)| own.slot_of(rung).is_some())
            };
            let kept = known.ladder.as_deref().filter(|known| !is_extended(known));
            let bare = own.without_hashes();
            if kept.is_none() {
                all.push(Attachment::Ladder(bare.clone()));
            }
            all.extend(own.hashes_beyond(kept.unwrap_or(&bare)).into_iter().map(Attachment::Ranges));
        }
        all
    }

    /// Registers the model `name` again if only this record has its frame, which no attachment carries.
    fn frame_update(&self, name: &str, known: &ModelDetails) -> Option<Update> {
        if known.frame.is_some() || self.is_attachment {
            return None;
        }
        let frame = self.details.frame.clone()?;
        let details = ModelDetails { frame: Some(frame), embedder: known.embedder.clone(), ..ModelDetails::default() };
        Some(Update::RegisterModel { id: self.id, model: Model { name: name.into(), ..self.model.clone() }, details })
    }

    /// The log updates that add this model to `state`. They never replace an existing model or name.
    pub fn updates(&self, state: &MeshState) -> Vec<Update> {
        let id = self.id;
        let name = self.name_in(state);
        let (register, attachments) = match state.models.get(&id) {
            Some(_) if self.has_other_tower(state) => return Vec::new(),
            Some(known) => (self.frame_update(&name, &known.details), self.attachments(&known.details)),
            None if self.is_attachment => return Vec::new(),
            None => {
                let model = Model { name: name.clone(), ..self.model.clone() };
                // A ladder's hashes are left out of the registration, and follow as attachments.
                let details = self.details.without_hashes();
                let hashes = self.attachments(&details);
                (Some(Update::RegisterModel { id, model, details }), hashes)
            }
        };
        let attach = attachments.into_iter().map(|attachment| Update::Attach { model: id, attachment });
        // The model's own name becomes an alias if the log knows the model by another.
        let names = self.aliases.iter().chain([&self.model.name]);
        let free = names.filter(|alias| **alias != name && state.find(alias).is_none());
        register
            .into_iter()
            .chain(attach)
            .chain(free.map(|alias| Update::Alias { name: alias.clone(), model: Some(id) }))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use coel_store::{BlobEntry, EncoderEntry, Ranges, Rung};

    use super::*;

    #[test]
    fn local_hashes_reach_the_log_without_undoing_a_rung_that_the_mesh_added() {
        let rung = |bytes: u64| {
            let mut rung = Rung::new(format!("Q{bytes}"), vec![bytes]);
            rung.is_registered = bytes == 2;
            rung
        };
        let (id, hashes) = (ModelId([1; 32]), Ranges::batches(rung(8).key(), [(0, BlobEntry::of(&[1; 8]))]));
        let [mut two, mut three] =
            [vec![rung(2), rung(8)], vec![rung(2), rung(4), rung(8)]].map(|it| Ladder::new(it).unwrap());
        let apply = |state: &mut MeshState, ladder: &Ladder| {
            let (model, mut details) = (Model::default(), ModelDetails::default());
            details.ladder = Some(ladder.clone().into());
            let local = Unregistered { id, model, details, aliases: [].into(), imported_ms: 0, is_attachment: false };
            local.updates(state).iter().for_each(|update| _ = state.apply_update(update, None).unwrap());
            assert!(local.updates(state).is_empty());
        };
        let mut states = [MeshState::default(), MeshState::default()];
        two.record(&hashes[0]).unwrap();
        for (state, order) in states.iter_mut().zip([[&two, &three], [&three, &two]]) {
            order.into_iter().for_each(|ladder| apply(state, ladder));
        }
        three.record(&hashes[0]).unwrap();
        assert!(states.iter().all(|state| state.record(id).details.ladder.as_deref() == Some(&three)));
    }

    fn imported(id: u8, name: &str) -> Unregistered {
        let (model, (details, aliases)) = (Model { name: name.into(), ..Model::default() }, Default::default());
        Unregistered { id: ModelId([id; 32]), model, details, aliases, imported_ms: 0, is_attachment: false }
    }

    #[test]
    fn name_conflicts_keep_the_registered_name() {
        let (mut state, long) = (MeshState::default(), "é".repeat(NAME_BYTES_MAX / 2));
        for model in [imported(1, "a"), imported(2, "a"), imported(1, "b"), imported(3, &long), imported(4, &long)] {
            for update in model.updates(&state) {
                state.apply_update(&update, None).unwrap();
            }
            assert!(model.updates(&state).is_empty(), "a repetition changes nothing");
        }
        assert_eq!(["a", "a-02020202", "b"].map(|name| state.find(name).unwrap().0[0]), [1, 2, 1]);
        assert_eq!(state.models.len(), 4);
    }

    #[test]
    fn attachments_apply_only_to_a_registered_model() {
        let (mut state, mut later) = (MeshState::default(), Unregistered { is_attachment: true, ..imported(1, "a") });
        later.details.attached = Some(coel_store::AttachedManifest::new(ModelId([2; 32]), 9));
        (later.model.popularity, later.details.gate_energy) = (vec![vec![3]], vec![vec![1.0]]);
        assert!(later.updates(&state).is_empty());
        for model in [&imported(1, "a"), &later] {
            for update in model.updates(&state) {
                state.apply_update(&update, None).unwrap();
            }
        }
        assert_eq!(*state.record(later.id).details, later.details);
        assert!(later.updates(&state).is_empty());
    }

    #[test]
    fn an_alias_of_a_registered_model_waits_for_the_quorum_and_revives_nothing() {
        let mut state = MeshState::default();
        let model = imported(1, "a");
        state.apply_update(&model.updates(&state).remove(0), None).unwrap();
        let mut pending = Unregistered::for_aliases(&state, model.id, 0);
        pending.aliases.insert("org/a".into());
        assert_eq!(pending.updates(&state), [Update::Alias { name: "org/a".into(), model: Some(model.id) }]);
        assert!(pending.updates(&MeshState::default()).is_empty());
    }

    #[test]
    fn a_local_name_is_no_alias_of_a_model_with_another_tower() {
        let with_tower = |name: &str, weights: u8| {
            let mut model = imported(1, name);
            model.details.tower =
                Some(EncoderEntry { weights: BlobEntry::of(&[weights]), ..Default::default() }.into());
            model
        };
        let base = with_tower("base", 1);
        let mut state = MeshState::default();
        state.apply_update(&imported(1, "base").updates(&state).remove(0), None).unwrap();
        std::sync::Arc::make_mut(state.models.get_mut(&base.id).unwrap()).details = base.details.clone().into();
        assert_eq!(
            with_tower("copy", 1).updates(&state),
            [Update::Alias { name: "copy".into(), model: Some(base.id) }]
        );
        assert!(with_tower("tuned", 2).updates(&state).is_empty());
    }

    #[test]
    fn a_registered_model_gains_the_frame_of_a_local_import() {
        let mut state = MeshState::default();
        let mut again = imported(1, "b");
        again.details.frame = Some(BlobEntry::of(b"frame").into());
        for model in [&imported(1, "a"), &again] {
            for update in model.updates(&state) {
                state.apply_update(&update, None).unwrap();
            }
        }
        assert_eq!(state.record(again.id).details.frame, again.details.frame);
        assert!(again.updates(&state).is_empty());
    }

    #[test]
    fn damaged_file_still_identifies_its_model() {
        let (folder, model) = (tempfile::tempdir().unwrap(), imported(1, "a"));
        let data = folder.path();
        model.write(data).unwrap();
        assert_eq!(Unregistered::read(data, model.id).unwrap(), model);
        std::fs::write(path(data, model.id), "x").unwrap();
        assert!(Unregistered::read(data, model.id).unwrap_err().to_string().contains("coel model restore"));
        assert_eq!(ids(data), [model.id]);
    }
}
