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

/// The environment variable that gives a node the path of the file.
const VARIABLE: &str = "TESTNET_MACHINE_FILE";
const FILE_NAME: &str = "machine.json";
/// Minimum spare memory. With a small model, a quarter of the budget would not cover fluctuations of the heap.
const SPARE_BYTES_MIN: u64 = 32 << 20;

/// The contents of the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    pub total_bytes: u64,
    /// Free memory while the node uses its whole budget and nothing else runs.
    pub spare_bytes: u64,
    /// The pid of the competing process.
    pub competitor: Option<u32>,
}

impl Machine {
    /// A machine whose memory is the node's current RSS, plus the unused part of its budget, plus a quarter of the
    /// budget as spare.
    pub fn fitting(rss_bytes: u64, used_bytes: u64, budget_bytes: u64) -> Self {
        let spare_bytes = (budget_bytes / 4).max(SPARE_BYTES_MIN);
        Self {
            total_bytes: rss_bytes + budget_bytes.saturating_sub(used_bytes) + spare_bytes,
            spare_bytes,
            competitor: None,
        }
    }

    /// Atomically writes the file for the node in `node_folder`.
    pub fn write(&self, node_folder: &Path) -> Result<()> {
        let path = node_folder.join(FILE_NAME);
        let draft = path.with_extension("new");
        let written =
            std::fs::write(&draft, serde_json::to_vec(self)?).and_then(|()| coel_os::durable::rename(&draft, &path));
        written.with_context(|| format!("cannot write {}", path.display()))
    }
}

/// The environment variable that makes a node use the emulated memory size, once [`Machine::write`] has been called.
pub fn variable(node_folder: &Path) -> (OsString, OsString) {
    (VARIABLE.into(), node_folder.join(FILE_NAME).into())
}

/// Runs in a node's process. Adds the emulated memory size, if there is one, to the limits that the node monitors.
pub fn install() {
    let Some(path) = std::env::var_os(VARIABLE).map(PathBuf::from) else { return };
    coel_node::perception::limit_memory(move || {
        let machine: Machine = serde_json::from_slice(&std::fs::read(&path).ok()?).ok()?;
        let others = machine.competitor.and_then(rss_bytes).unwrap_or(0);
        Some((machine.total_bytes, rss_bytes(std::process::id())? + others))
    });
}
