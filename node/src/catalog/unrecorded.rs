//! Writes the [`records`] of the unlisted models that an earlier release left in a data folder.
//!
//! Only their manifests show those models, and finding manifests is slow, so a folder is scanned once. Invariants: the
//! eviction and the purge call [`record`] before they delete, and the marker is written last, so that an interrupted
//! scan is repeated.

use std::path::Path;
use std::sync::{Arc, Mutex};

use coel_os::access::write_private;
use coel_os::sync::lock;
use coel_store::{Blobs, EncoderEntry, MeshId, MeshState, ModelId};
use tracing::debug;

use super::blob_users::{OnDisk, UsedBlobs, models_on_disk};
use super::encoders::read_note;
use super::records::{self, Record};
use super::registry::held_extra_files;
use super::unregistered;

/// The name of a model whose name was lost with its log.
const NAME: &str = "model";
/// An empty file, which says that the folder needs no scan.
const MARKER: &str = "models-scanned";
/// The origin of a model that may be from any mesh.
const UNKNOWN_MESH: MeshId = MeshId([0; 16]);

/// Makes a deletion wait for a scan that is under way.
static SCANNING: Mutex<()> = Mutex::new(());

fn is_scanned(data: &Path) -> bool {
    data.join(MARKER).exists()
}

fn mark_scanned(data: &Path) {
    if let Err(error) = write_private(&data.join(MARKER), &[]) {
        debug!(%error, "cannot note that the data folder was scanned for models");
    }
}

/// Marks a folder without blobs as scanned. Otherwise the scan could run during its first import. Blocks.
pub(crate) fn skip_if_empty(data: &Path, blobs: &Blobs) {
    if !is_scanned(data) && blobs.list().is_ok_and(|all| all.is_empty()) {
        mark_scanned(data);
    }
}

/// Scans the folder unless that is done. Returns the models whose records could not be written, for example on a full
/// disk. Blocks.
pub(crate) fn record(data: &Path, blobs: &Blobs, log: &MeshState) -> Vec<OnDisk> {
    if is_scanned(data) {
        return Vec::new();
    }
    let _scanning = lock(&SCANNING);
    if is_scanned(data) || blobs.list().is_err() {
        return Vec::new();
    }
    let mut failed = Vec::new();
    for model in find(data, blobs, log) {
        if let Err(error) = records::write(data, [(model.id, describe(data, log, &model))].into()) {
            debug!(%error, "cannot save the record of an unlisted model yet");
            failed.push(model);
        }
    }
    if failed.is_empty() {
        mark_scanned(data);
    }
    failed
}

/// The models that are known only from their manifests, and that have weights of their own on this disk.
fn find(data: &Path, blobs: &Blobs, log: &MeshState) -> Vec<OnDisk> {
    let waiting = unregistered::ids(data);
    let is_known = |id: ModelId| {
        log.ids().any(|(listed, _)| listed == id)
            || log.removal(id).is_some()
            || log.successor(id).is_some()
            || waiting.contains(&id)
            || records::read(data, id).is_some()
    };
    let listed = UsedBlobs::of(log.models.keys().copied(), log, blobs, None);
    let mut models = models_on_disk(blobs);
    models.retain(|model| {
        let mut weights = model.manifest.slices().flat_map(|slices| slices.base.iter().chain([&slices.exact]));
        !is_known(model.id)
            && model.attached.is_none_or(|attached| !is_known(attached.id))
            && weights.any(|blob| !listed.has(&blob.id) && blobs.has(&blob.id))
    });
    models
}

fn describe(data: &Path, log: &MeshState, model: &OnDisk) -> Record {
    let is_embedder = model.manifest.architecture == EncoderEntry::PART;
    Record {
        origin: UNKNOWN_MESH,
        // Otherwise the made-up name would be offered as an alias if this mesh registers the model.
        mesh: log.mesh,
        name: NAME.into(),
        aliases: [].into(),
        brought_names: [].into(),
        source: None,
        provenance: None,
        attached: model.attached,
        mtp: None,
        frame: None,
        tower: read_note(data, model.id).filter(|_| !is_embedder).map(Arc::new),
        files: held_extra_files(data, model.id).unwrap_or_default(),
        adapters: [].into(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;

    use coel_store::{BlobEntry, BlobId, Model, ModelDetails, NodeId, Update, Wish};

    use super::*;

    fn entry(weights: &[u8]) -> EncoderEntry {
        EncoderEntry { weights: BlobEntry::of(weights), ..Default::default() }
    }

    fn put_manifest(blobs: &Blobs, weights: &[u8]) -> ModelId {
        let (encoded, id) = entry(weights).manifest().encode().unwrap();
        blobs.put(&encoded).unwrap();
        id
    }

    fn put_model(blobs: &Blobs, weights: &[u8]) -> ModelId {
        blobs.put(weights).unwrap();
        put_manifest(blobs, weights)
    }

    fn kept(data: &Path, blobs: &Blobs, log: &MeshState) -> UsedBlobs {
        let mut used = UsedBlobs::default();
        used.add_unrecorded(data, blobs, log);
        used.add_restorable(data, blobs, log, NodeId(1), None);
        used
    }

    #[test]
    fn one_scan_keeps_a_lost_model_but_no_removed_one_and_no_interrupted_pull() {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path();
        let blobs = Blobs::open(data).unwrap();
        let lost = put_model(&blobs, b"lost");
        let removed = put_model(&blobs, b"removed");
        put_manifest(&blobs, b"never arrived");
        blobs.put(b"part of a pull").unwrap();
        let mut log = MeshState::default();
        let details = ModelDetails { embedder: Some(Arc::new(entry(b"removed"))), ..ModelDetails::default() };
        let model = Model { name: "m".into(), ..Model::default() };
        log.apply_update(&Update::RegisterModel { id: removed, model, details }, None).unwrap();
        log.apply_update(&Update::Wish { model: removed, wish: Wish::Remove }, None).unwrap();

        skip_if_empty(data, &blobs);
        let expected = BTreeSet::from([BlobId::of(b"lost"), BlobId(lost.0)]);
        assert_eq!(kept(data, &blobs, &log).ids, expected);
        assert!(records::read(data, removed).is_none());
        put_model(&blobs, b"after the scan");
        assert_eq!(kept(data, &blobs, &log).ids, expected);
    }

    #[test]
    fn a_model_whose_record_cannot_be_written_is_kept_and_recorded_later() {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path();
        let blobs = Blobs::open(data).unwrap();
        let lost = put_model(&blobs, b"lost");
        let log = MeshState::default();
        fs::create_dir(records::path(data, lost)).unwrap();
        assert!(kept(data, &blobs, &log).has(&BlobId::of(b"lost")));
        fs::remove_dir(records::path(data, lost)).unwrap();
        assert!(record(data, &blobs, &log).is_empty());
        assert!(records::read(data, lost).is_some());
    }

    #[test]
    fn a_fresh_folder_is_never_scanned() {
        let folder = tempfile::tempdir().unwrap();
        let blobs = Blobs::open(folder.path()).unwrap();
        skip_if_empty(folder.path(), &blobs);
        put_model(&blobs, b"being imported");
        assert!(kept(folder.path(), &blobs, &MeshState::default()).ids.is_empty());
    }
}
