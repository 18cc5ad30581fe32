//! An emulated memory size for one node's machine.
//!
//! A memory cgroup needs privileges, and would charge weights that several nodes map to only one of them. Instead, the
//! node counts its own resident memory and that of the competing process against a size that the testnet writes to a
//! file. Both are measured; only the size is emulated, so exceeding it causes no swapping and no OOM kill.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::system::process::rss_bytes;

/// Names the file in a node's environment.
const VARIABLE: &str = "TESTNET_MACHINE_FILE";
const FILE_NAME: &str = "machine.json";
/// The least spare memory, which covers the heap's variation beside a small model.
const SPARE_BYTES_MIN: u64 = 32 << 20;

/// The contents of the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    pub total_bytes: u64,
    /// Free memory while the node uses its whole budget and nothing else runs.
    pub spare_bytes: u64,
    /// The competing process.
    pub competitor: Option<u32>,
}

impl Machine {
    /// A machine with room for a node's current RSS, the unused part of its budget, and another quarter of the budget.
    pub fn fitting(rss_bytes: u64, used_bytes: u64, budget_bytes: u64) -> Self {
        let spare_bytes = (budget_bytes / 4).max(SPARE_BYTES_MIN);
        Self {
            total_bytes: rss_bytes + budget_bytes.saturating_sub(used_bytes) + spare_bytes,
            spare_bytes,
            competitor: None,
        }
    }

    /// Publishes it to the node with this folder.
    pub fn write(&self, node_folder: &Path) -> Result<()> {
        let path = node_folder.join(FILE_NAME);
        let draft = path.with_extension("new");
        let written =
            std::fs::write(&draft, serde_json::to_vec(self)?).and_then(|()| coel_os::durable::rename(&draft, &path));
        written.with_context(|| format!("cannot write {}", path.display()))
    }
}

/// The variable that puts the node with this folder on an emulated machine, once one is written.
pub fn variable(node_folder: &Path) -> (OsString, OsString) {
    (VARIABLE.into(), node_folder.join(FILE_NAME).into())
}

/// In a node's process: adds the emulated machine, if there is one, to the limits that the node observes.
pub fn install() {
    let Some(path) = std::env::var_os(VARIABLE).map(PathBuf::from) else { return };
    coel_node::perception::limit_memory(move || {
        let machine: Machine = serde_json::from_slice(&std::fs::read(&path).ok()?).ok()?;
        let others = machine.competitor.and_then(rss_bytes).unwrap_or(0);
        Some((machine.total_bytes, rss_bytes(std::process::id())? + others))
    });
}
