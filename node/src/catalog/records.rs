//! Keeps each model's names, source and adapters in a file of its own, so that they outlast the log.
//!
//! Invariant: only the purge deletes a record. A record of an unlisted model therefore means that this node has missed
//! its removal, has lost its log, or has come from another mesh.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use coel_api::service::ModelInfo;
use coel_store::{
    AdapterVersion, AttachedManifest, BlobEntry, EncoderEntry, MeshId, MeshState, ModelId, NodeId, Provenance, Wish,
    cbor, replace_file,
};
use serde::{Deserialize, Serialize};

use super::inventory::fate::{Fate, fate};
use super::registry::ExtraFiles;

const PREFIX: &str = "model-record-";
const SUFFIX: &str = ".cbor";

/// The facts about a model that its blobs do not show.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The mesh in which this node first had the model.
    pub origin: MeshId,
    /// The mesh that these facts are from.
    pub mesh: MeshId,
    pub name: String,
    pub aliases: BTreeSet<String>,
    /// Its names in another mesh that this mesh lacked, until a restore adds them.
    pub brought_names: BTreeSet<String>,
    pub source: Option<String>,
    pub provenance: Option<Box<Provenance>>,
    pub attached: Option<AttachedManifest>,
    pub mtp: Option<Arc<BlobEntry>>,
    pub frame: Option<Arc<BlobEntry>>,
    pub tower: Option<Arc<EncoderEntry>>,
    pub files: ExtraFiles,
    pub adapters: BTreeMap<String, Vec<AdapterVersion>>,
}

pub(crate) fn path(data: &Path, model: ModelId) -> PathBuf {
    data.join(format!("{PREFIX}{model}{SUFFIX}"))
}

/// The records of the models in `state`, except for those that are being removed.
pub(crate) fn of_state(state: &MeshState) -> BTreeMap<ModelId, Record> {
    let mut records = BTreeMap::new();
    for (id, model) in state.models.iter().filter(|(_, model)| model.wish != Some(Wish::Remove)) {
        let aliases = state.aliases.iter().filter(|(_, target)| *target == id);
        let record = Record {
            origin: state.mesh,
            mesh: state.mesh,
            name: model.registration.name.clone(),
            aliases: aliases.map(|(alias, _)| alias.clone()).collect(),
            brought_names: BTreeSet::new(),
            source: model.registration.source.clone(),
            provenance: model.details.provenance.clone(),
            attached: model.details.attached,
            mtp: model.details.mtp.clone(),
            frame: model.details.frame.clone(),
            tower: model.details.tower.clone(),
            files: model.details.files.clone(),
            adapters: model.deployment.adapters.clone(),
        };
        records.insert(*id, record);
    }
    records
}

pub(crate) fn read(data: &Path, model: ModelId) -> Option<Record> {
    let bytes = fs::read(path(data, model)).ok()?;
    cbor::from_slice(&bytes, bytes.len()).ok()
}

/// Writes the records that have changed.
pub(crate) fn write(data: &Path, records: BTreeMap<ModelId, Record>) -> io::Result<()> {
    for (model, mut record) in records {
        let stored = read(data, model);
        if let Some(stored) = &stored {
            record.origin = stored.origin;
            record.brought_names.extend(stored.brought_names.iter().cloned());
            record.brought_names.retain(|name| *name != record.name && !record.aliases.contains(name));
        }
        if stored.as_ref() != Some(&record) {
            replace_file(&path(data, model), &cbor::to_vec(&record).map_err(io::Error::other)?)?;
        }
    }
    Ok(())
}

/// The free names that models in `state` had in another mesh.
pub(crate) fn brought_names(data: &Path, state: &MeshState) -> Vec<(ModelId, String)> {
    let mut names = Vec::new();
    for model in of_state(state).into_keys() {
        let brought = read(data, model).map(|record| record.brought_names).unwrap_or_default();
        names.extend(brought.into_iter().filter(|name| state.find(name).is_none()).map(|name| (model, name)));
    }
    names
}

/// The fate of a model in the data folder of `node`.
pub(crate) fn fate_of(data: &Path, state: &MeshState, node: NodeId, model: ModelId) -> Fate {
    fate(state, model, node, read(data, model).map(|record| record.origin))
}

/// The record that `name` selects, as it would select a registered model.
pub(crate) fn named(data: &Path, name: &str) -> Option<(ModelId, Record)> {
    let mut records = Vec::from_iter(all(data));
    let describe = |(id, record): &(ModelId, Record)| ModelInfo { id: id.to_string(), name: record.name.clone() };
    let models = Vec::from_iter(records.iter().map(describe));
    let by_alias = records.iter().position(|(_, record)| record.aliases.contains(name));
    let found = ModelInfo::find(&models, Some(name));
    let index = by_alias.or_else(|| models.iter().position(|model| Some(model) == found))?;
    Some(records.swap_remove(index))
}

/// Every readable record.
pub(crate) fn all(data: &Path) -> BTreeMap<ModelId, Record> {
    recorded(data).into_iter().filter_map(|id| Some((id, read(data, id)?))).collect()
}

/// The models that have a record.
fn recorded(data: &Path) -> BTreeSet<ModelId> {
    let files = fs::read_dir(data).into_iter().flatten().flatten();
    files
        .filter_map(|file| file.file_name().to_str()?.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.parse().ok())
        .collect()
}

/// The records of the models that `state` does not list, each with its fate.
pub(crate) fn unlisted(data: &Path, state: &MeshState, node: NodeId) -> Vec<(ModelId, Record, Fate)> {
    let mut models = recorded(data);
    models.retain(|model| state.ids().all(|(listed, _)| listed != *model));
    let judge = |model| {
        let record = read(data, model)?;
        let fate = fate(state, model, node, Some(record.origin));
        Some((model, record, fate))
    };
    models.into_iter().filter_map(judge).collect()
}
