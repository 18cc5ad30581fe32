//! The file by which commands find the node that runs on a data folder.

use std::path::{Path, PathBuf};

use coel_store::replace_file;
use serde::{Deserialize, Serialize};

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
}

impl NodeFile {
    fn path(data: &Path) -> PathBuf {
        data.join("node.json")
    }

    /// Reads the file of the node that runs on `data`.
    pub fn read(data: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(Self::path(data)).ok()?).ok()
    }

    /// Writes the file atomically.
    ///
    /// # Errors
    /// File system errors.
    pub fn write(&self, data: &Path) -> std::io::Result<()> {
        replace_file(&Self::path(data), &serde_json::to_vec_pretty(self)?)
    }

    /// Removes the file when the node stops. Errors are ignored.
    pub fn remove(data: &Path) {
        let _ = std::fs::remove_file(Self::path(data));
    }
}
