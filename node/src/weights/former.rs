//! Frees the models of a node that has left its mesh.
//!
//! Its folder has no log, so nothing shows which copies still exist elsewhere. `gc` therefore keeps these models, and
//! only `coel rm` deletes them.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use coel_base::shell::shell_operand;
use coel_placement::size::Size;
use coel_store::{BlobError, BlobId, Blobs, Log, MeshState, ModelId};

use super::leftovers::used_by;
use crate::catalog::blob_users::{manifest_blobs, models_on_disk};
use crate::catalog::records::{self, Record};
use crate::deployment::purge::side_files;
use crate::mesh::membership::former_member::FormerMember;

#[derive(Debug, thiserror::Error)]
pub(crate) enum RemoveError {
    #[error("unknown model '{asked}'; this node has left its mesh, and keeps {kept}")]
    Unknown { asked: String, kept: String },
    #[error("nothing was removed, because the manifest of the model {0} is damaged")]
    Damaged(ModelId),
    #[error(transparent)]
    Blobs(#[from] BlobError),
    #[error("cannot delete {}: {cause}", .path.display())]
    File { path: PathBuf, cause: io::Error },
}

/// Whether the node of `data` has left its mesh, and is in no other.
pub(crate) fn is_former(data: &Path) -> bool {
    FormerMember::of(data) == Some(FormerMember::Left) && !Log::exists(data)
}

/// Names the command that frees the `bytes` of a former member's models. `None` for any other folder.
pub(super) fn notice(data: &Path, bytes: u64) -> Option<String> {
    let operands = Vec::from_iter(names(&records::all(data)).into_iter().map(shell_operand));
    (is_former(data) && !operands.is_empty()).then(|| {
        format!(
            "This node has left its mesh, and keeps {} for another. `coel rm {}` frees it",
            Size(bytes),
            operands.join(" ")
        )
    })
}

/// The models with the `asked` names or ids. Aliases select none, as in a mesh.
pub(crate) fn find(data: &Path, asked: &[String]) -> Result<BTreeMap<ModelId, Record>, RemoveError> {
    let mut kept = records::all(data);
    let selects = |asked: &str, id: &ModelId, record: &Record| record.name == asked || id.to_string() == asked;
    for name in asked {
        if !kept.iter().any(|(id, record)| selects(name, id, record)) {
            let listed = if kept.is_empty() { "no models".to_owned() } else { Vec::from_iter(names(&kept)).join(", ") };
            return Err(RemoveError::Unknown { asked: name.clone(), kept: listed });
        }
    }
    kept.retain(|id, record| asked.iter().any(|name| selects(name, id, record)));
    Ok(kept)
}

/// Deletes the `removed` models with their adapters. The caller holds the folder's lock. Blocks.
pub(crate) fn remove(data: &Path, blobs: &Blobs, removed: &BTreeMap<ModelId, Record>) -> Result<(), RemoveError> {
    let (going, staying): (Vec<_>, Vec<_>) =
        models_on_disk(blobs).into_iter().partition(|model| removed.contains_key(&model.id));
    let no_log = MeshState::default();
    let mut own = used_by(&going, data, blobs, &no_log);
    // An embedding model may have a record but no manifest on this disk.
    removed.keys().for_each(|id| own.add_noted(data, blobs, *id));
    let manifests: Vec<BlobId> = going.iter().flat_map(|model| manifest_blobs(model.id, model.attached)).collect();
    own.ids.retain(|id| !manifests.contains(id));
    let kept = used_by(&staying, data, blobs, &no_log);
    for unused in kept.purge_order(own.ids, manifests.into_iter().collect()).map_err(RemoveError::Damaged)? {
        blobs.purge(&unused)?;
    }
    for path in removed.keys().flat_map(|id| side_files(data, *id)) {
        match std::fs::remove_file(&path) {
            Err(cause) if cause.kind() != ErrorKind::NotFound => return Err(RemoveError::File { path, cause }),
            _ => {}
        }
    }
    Ok(())
}

fn names(records: &BTreeMap<ModelId, Record>) -> BTreeSet<&str> {
    records.values().map(|record| record.name.as_str()).collect()
}
