//! Gives a model on this disk an id of its own if the mesh has the same id for a different model.
//!
//! An id does not cover the tower, the extra files or the adapters. Under the new id the model is unlisted: `gc` keeps
//! it, and `coel model restore` adds it.

use std::path::Path;
use std::sync::Mutex;
use std::{fs, io};

use coel_os::sync::lock;
use coel_store::{AttachedManifest, BlobId, Blobs, Manifest, MeshState, ModelId, cbor, replace_file};

use super::blob_users::manifest_of;
use super::encoders::{is_same_tower, write_note};
use super::imports::rungs_path;
use super::records::{self, Record};
use super::registry::extra_files_path;
use super::unrecorded;

/// Separates a variant's hash from the name of its architecture.
pub(crate) const VARIANT: char = '+';

/// A command and the task that keeps the records may find the same model.
static WRITING: Mutex<()> = Mutex::new(());

/// Whether `own` differs from `listed` in its tower or its extra files, or has an adapter version that `listed` lacks.
fn is_variant(own: &Record, listed: &Record) -> bool {
    let has_other_tower = match (&own.tower, &listed.tower) {
        (Some(own), Some(listed)) => !is_same_tower(own, listed),
        (own, listed) => own.is_some() != listed.is_some(),
    };
    let is_listed = |id: BlobId| listed.adapters.values().flatten().any(|version| version.manifest == id);
    has_other_tower
        || own.files != listed.files
        || own.adapters.values().flatten().any(|version| !is_listed(version.manifest))
}

/// Saves the unlisted models of an earlier release, the variants, and the names of the equal models.
///
/// Must succeed before the records of `state` replace those of another mesh. Blocks.
pub(crate) fn set_aside(data: &Path, blobs: &Blobs, state: &MeshState) -> io::Result<()> {
    unrecorded::record(data, blobs, state);
    let _writing = lock(&WRITING);
    for (id, listed) in records::of_state(state) {
        let is_foreign = |own: &Record| own.mesh != state.mesh && !state.follows(own.mesh);
        let Some(own) = records::read(data, id).filter(is_foreign) else { continue };
        if is_variant(&own, &listed) {
            copy_as_variant(data, blobs, id, own)?;
        } else {
            let brought_names = own.aliases.into_iter().chain([own.name]).collect();
            records::write(data, [(id, Record { brought_names, ..listed })].into())?;
        }
    }
    Ok(())
}

fn copy_as_variant(data: &Path, blobs: &Blobs, id: ModelId, mut record: Record) -> io::Result<()> {
    let Some(source) = manifest_of(id, None, blobs, None) else { return Ok(()) };
    let hash = BlobId::of(&cbor::to_vec(&record).map_err(io::Error::other)?);
    let plain = source.architecture.split(VARIANT).next().unwrap_or_default();
    let encode = |manifest: &Manifest| {
        let architecture = format!("{plain}{VARIANT}{hash}");
        Manifest { architecture, ..manifest.clone() }.encode().map_err(io::Error::other)
    };
    let (encoded, variant) = encode(&source)?;
    if records::read(data, variant).is_some() {
        return Ok(());
    }
    // The manifest makes the model restorable, so the files that determine its output go first.
    if let Some(tower) = &record.tower {
        write_note(data, variant, tower)?;
    }
    replace_file(&extra_files_path(data, variant), &serde_json::to_vec(&record.files)?)?;
    if let Ok(rungs) = fs::read(rungs_path(data, id)) {
        replace_file(&rungs_path(data, variant), &rungs)?;
    }
    blobs.put(&encoded).map_err(io::Error::other)?;
    if let Some(sliced) = record.attached.take().and_then(|attached| manifest_of(attached.id, None, blobs, None)) {
        let (encoded, attached) = encode(&sliced)?;
        blobs.put(&encoded).map_err(io::Error::other)?;
        record.attached = Some(AttachedManifest::new(attached, encoded.len() as u64));
    }
    records::write(data, [(variant, record)].into())
}

#[cfg(test)]
mod tests {
    use coel_store::{BlobEntry, EncoderEntry, Model, ModelDetails, Update};

    use super::*;

    fn with_tower(weights: Option<u8>) -> Record {
        let id = ModelId([1; 32]);
        let mut state = MeshState::default();
        let update = Update::RegisterModel { id, model: Model::default(), details: ModelDetails::default() };
        state.apply_update(&update, None).unwrap();
        let tower = weights.map(|byte| EncoderEntry { weights: BlobEntry::of(&[byte]), ..Default::default() }.into());
        Record { tower, ..records::of_state(&state).remove(&id).unwrap() }
    }

    #[test]
    fn any_difference_in_the_tower_makes_a_variant() {
        let pairs = [(Some(1), Some(2)), (Some(1), None), (Some(1), Some(1)), (None, Some(1))];
        let found = pairs.map(|(own, listed)| is_variant(&with_tower(own), &with_tower(listed)));
        assert_eq!(found, [true, true, false, true]);
    }

    #[test]
    fn an_extra_file_on_either_side_makes_a_variant() {
        let plain = with_tower(None);
        assert!(!is_variant(&plain, &plain));
        for name in ["chat_template.json", coel_model::text::chat::sources::USER_TEMPLATE] {
            let other = Record { files: [(name.into(), "{}".into())].into(), ..plain.clone() };
            assert!(is_variant(&other, &plain) && is_variant(&plain, &other), "{name}");
        }
    }
}
