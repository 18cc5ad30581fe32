//! How registered towers and embedding models appear in the disk census, and the local copies of their log entries.

use std::path::{Path, PathBuf};

use coel_store::{BlobId, EncoderEntry, MeshState, ModelId, cbor, replace_file};
use serde::{Deserialize, Serialize};

/// A member's advert for one encoder.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EncoderDisk {
    /// The encoder's weights, if they are on this disk.
    pub held: Option<BlobId>,
    /// Space available for further replicas of any model.
    pub room_bytes: u64,
    /// Whether this member's last attempt to fetch the encoder has failed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_failed: bool,
}

/// The id under which the census counts an encoder's copies. Models that share a tower share its copies.
pub(crate) fn census_id(entry: &EncoderEntry) -> ModelId {
    ModelId(entry.weights.id.0)
}

/// Whether two towers give the same output, whatever their sources.
pub(crate) fn is_same_tower(first: &EncoderEntry, second: &EncoderEntry) -> bool {
    first.weights.id == second.weights.id && first.config == second.config
}

/// The registered model that an id in the census belongs to, and a name for messages.
pub(crate) fn owner(state: &MeshState, id: ModelId) -> (ModelId, String) {
    let model = state.encoders().find(|(_, entry)| census_id(entry) == id).map_or(id, |(model, _)| model);
    let part = if model == id || state.is_embedder(model) { "" } else { " (vision tower)" };
    (model, format!("{}{part}", state.record(model).registration.name))
}

/// The warning for a GGUF model without a log entry or a note. Its own file does not show whether it had a tower.
pub(crate) const UNKNOWN_GGUF_TOWER: &str =
    "if the model had a vision tower (mmproj), keep that file: this node has no record of one";

/// The copy of a model's [`EncoderEntry`] in a data folder, from which it is restored if the log is lost.
pub(crate) fn note_path(data: &Path, model: ModelId) -> PathBuf {
    data.join(format!("model-encoder-{model}.cbor"))
}

pub(crate) fn read_note(data: &Path, model: ModelId) -> Option<EncoderEntry> {
    let bytes = std::fs::read(note_path(data, model)).ok()?;
    cbor::from_slice(&bytes, bytes.len()).ok()
}

/// Writes the copy unless it is current.
pub(crate) fn write_note(data: &Path, model: ModelId, entry: &EncoderEntry) -> std::io::Result<()> {
    if read_note(data, model).as_ref() == Some(entry) {
        return Ok(());
    }
    replace_file(&note_path(data, model), &cbor::to_vec(entry).map_err(std::io::Error::other)?)
}
