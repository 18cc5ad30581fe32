//! Records in the data folder that the mesh has removed this node, and who did that.
//!
//! Members stop replicating to a removed node, so its log may lack the entry that removed it. From its log alone, it
//! would start as a member, and take a refused `coel join` for the restart of a member whose invite is used up.

use std::path::{Path, PathBuf};

use coel_store::{Log, MeshId, NodeId, Removal, replace_file};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::readmission::remove_note;
use crate::util::removed::Removed;

/// Earlier releases wrote only the first two fields.
#[derive(Serialize, Deserialize)]
struct Record(NodeId, MeshId, #[serde(default)] Option<Removal>);

/// Records that `node` was removed from `mesh`.
pub(crate) fn record(data: &Path, node: NodeId, mesh: MeshId, removed: &Removed) -> std::io::Result<()> {
    replace_file(&path(data), &serde_json::to_vec(&Record(node, mesh, removed.0.clone()))?)
}

/// The recorded removal of the member whose log the data folder has. The log must not be open.
pub(crate) async fn of_folder(data: &Path) -> Option<Removed> {
    let Record(node, mesh, removal) = read(data)?;
    let own = Log::membership(data).await.ok()?;
    (own == (node, mesh)).then_some(Removed(removal))
}

/// Like [`of_folder`], without opening the log. It ignores the record of an earlier release, which could outlive its
/// log.
pub(crate) fn last(data: &Path) -> Option<Removed> {
    let (_, _, removal): (NodeId, MeshId, Option<Removal>) = read(data)?;
    Some(Removed(removal))
}

fn read<T: DeserializeOwned>(data: &Path) -> Option<T> {
    serde_json::from_slice(&std::fs::read(path(data)).ok()?).ok()
}

/// Deletes the record, once the node is in a mesh again.
pub(crate) fn clear(data: &Path) -> std::io::Result<()> {
    remove_note(&path(data))
}

fn path(data: &Path) -> PathBuf {
    data.join("removed.json")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_of_an_earlier_release_names_nobody() {
        let data = tempfile::tempdir().unwrap();
        let mesh = MeshId([1; 16]);
        std::fs::write(path(data.path()), serde_json::to_vec(&(NodeId(2), mesh)).unwrap()).unwrap();
        let Record(node, of, removal) = read(data.path()).unwrap();
        assert_eq!((node, of, removal), (NodeId(2), mesh, None));
    }

    #[test]
    fn only_the_log_can_confirm_the_record_of_an_earlier_release() {
        let data = tempfile::tempdir().unwrap();
        let mesh = MeshId([1; 16]);
        std::fs::write(path(data.path()), serde_json::to_vec(&(NodeId(2), mesh)).unwrap()).unwrap();
        assert_eq!(last(data.path()), None);
        record(data.path(), NodeId(2), mesh, &Removed(None)).unwrap();
        assert_eq!(last(data.path()), Some(Removed(None)));
    }
}
