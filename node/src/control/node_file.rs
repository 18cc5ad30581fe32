//! The file by which commands find the node that runs on a data folder.
//!
//! Invariant: a copy of the folder, which has a copy of this file, does not lead to the original's node.

use std::path::{Path, PathBuf};

use coel_os::file::{Stamp, is_locked};
use coel_store::replace_file;
use serde::{Deserialize, Serialize};

/// The name of the control socket, if it is in the data folder.
pub(crate) const SOCKET_NAME: &str = "node.sock";
/// The file that a process locks while it uses the data folder.
pub(crate) const LOCK_NAME: &str = "lock";

/// `node.json`, which a running node keeps in its data folder so that commands can find it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFile {
    /// Process id.
    pub pid: u32,
    /// libp2p identity.
    pub peer_id: String,
    /// The node's name.
    pub name: String,
    /// `http://ADDRESS:PORT`, or the same with `https`.
    pub api: String,
    /// The Unix socket, or on Windows the file that names the pipe.
    pub socket: PathBuf,
    /// Whether the node stops with the commands that use it.
    #[serde(default)]
    pub is_temporary: bool,
}

/// Tells a folder from its copies. It is the same through a link, and after a rename.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct FolderId {
    device: u64,
    inode: u64,
}

impl FolderId {
    fn of(folder: &Path) -> std::io::Result<Self> {
        Stamp::of(folder).map(|Stamp { device, inode, .. }| Self { device, inode })
    }
}

/// The contents of `node.json`.
#[derive(Serialize, Deserialize)]
struct Record {
    #[serde(flatten)]
    node: NodeFile,
    /// The folder in which the node wrote the file. Earlier releases do not record it.
    folder: Option<FolderId>,
}

impl NodeFile {
    fn path(data: &Path) -> PathBuf {
        data.join("node.json")
    }

    /// Reads the file of the node that runs on `data`. `None` also if it was written in another folder.
    pub fn read(data: &Path) -> Option<Self> {
        let Record { node, folder } = serde_json::from_slice(&std::fs::read(Self::path(data)).ok()?).ok()?;
        let here = FolderId::of(data).ok()?;
        // The socket was made inside the data folder, under a path that does not lead to `data`.
        let is_socket_elsewhere = node.socket.ends_with(SOCKET_NAME)
            && node.socket.parent().and_then(|it| FolderId::of(it).ok()) != Some(here);
        let is_own = match folder {
            Some(folder) => folder == here,
            // A copy has a lock of its own, unless it is made of links. Then the original still has the socket.
            None => is_locked(&data.join(LOCK_NAME)) && !(is_socket_elsewhere && node.socket.exists()),
        };
        // A folder that was renamed has taken its socket along.
        let socket = if is_socket_elsewhere { data.join(SOCKET_NAME) } else { node.socket };
        is_own.then_some(Self { socket, ..node })
    }

    /// Writes the file atomically.
    ///
    /// # Errors
    /// File system errors.
    pub fn write(&self, data: &Path) -> std::io::Result<()> {
        let record = Record { node: self.clone(), folder: Some(FolderId::of(data)?) };
        replace_file(&Self::path(data), &serde_json::to_vec_pretty(&record)?)
    }

    /// Removes the file when the node stops. Errors are ignored.
    pub(crate) fn remove(data: &Path) {
        let _ = std::fs::remove_file(Self::path(data));
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;

    fn socket_of(data: &Path) -> Option<PathBuf> {
        NodeFile::read(data).map(|node| node.socket)
    }

    /// Fills `data` as a running node does, and returns its lock.
    fn occupy(data: &Path, socket: &Path, records_folder: bool) -> File {
        fs::create_dir(data).unwrap();
        fs::write(socket, "").unwrap();
        let node = NodeFile {
            pid: 1,
            peer_id: "p".into(),
            name: "n".into(),
            api: "a".into(),
            socket: socket.into(),
            is_temporary: false,
        };
        if records_folder {
            node.write(data).unwrap();
        } else {
            fs::write(NodeFile::path(data), serde_json::to_vec(&node).unwrap()).unwrap();
        }
        let lock = File::create(data.join(LOCK_NAME)).unwrap();
        lock.try_lock().unwrap();
        lock
    }

    #[test]
    fn a_link_leads_to_the_node_and_a_copy_does_not() {
        for (records_folder, socket) in
            [(true, "data/node.sock"), (true, "far.sock"), (false, "data/node.sock"), (false, "far.sock")]
        {
            let root = tempfile::tempdir().unwrap();
            let [data, link, copy, socket] = ["data", "link", "copy", socket].map(|name| root.path().join(name));
            let _lock = occupy(&data, &socket, records_folder);
            fs::create_dir(&copy).unwrap();
            fs::copy(NodeFile::path(&data), NodeFile::path(&copy)).unwrap();
            fs::write(copy.join(LOCK_NAME), "").unwrap();
            assert_eq!(socket_of(&data).as_ref(), Some(&socket));
            assert_eq!(socket_of(&copy), None, "{records_folder} {socket:?}");
            if cfg!(unix) {
                coel_os::file::link_folder(&data, &link).unwrap();
                assert_eq!(socket_of(&link), Some(socket));
            }
        }
    }

    #[cfg(unix)]
    #[test]
    fn a_renamed_folder_leads_to_its_node_and_one_of_hard_links_does_not() {
        for records_folder in [true, false] {
            let root = tempfile::tempdir().unwrap();
            let [data, linked, renamed] = ["data", "linked", "renamed"].map(|name| root.path().join(name));
            let _lock = occupy(&data, &data.join(SOCKET_NAME), records_folder);
            fs::create_dir(&linked).unwrap();
            for name in ["node.json", SOCKET_NAME, LOCK_NAME] {
                fs::hard_link(data.join(name), linked.join(name)).unwrap();
            }
            assert_eq!(socket_of(&linked), None);
            coel_os::durable::rename(&data, &renamed).unwrap();
            assert_eq!(socket_of(&renamed), Some(renamed.join(SOCKET_NAME)));
        }
    }
}
