//! The conditions that both engines share in a round: model, cores, page cache state and log folder.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use coel_placement::size::Size;
use coel_weights::input::fault;

use super::machine;
use crate::bench::rig::two_cores;

/// Timeout for one step, as a guard against hangs. The longest step is the prefill of a long context.
pub(super) const STEP_LIMIT: Duration = Duration::from_secs(3600);
pub(super) const POLL: Duration = Duration::from_millis(50);

#[derive(Clone)]
pub(super) struct Setup {
    pub model: PathBuf,
    pub machines: usize,
    /// Each node's `--memory`.
    pub memory_bytes: u64,
    pub is_warm: bool,
    pub logs: PathBuf,
}

impl Setup {
    /// A copy that logs to a subfolder.
    pub fn below(&self, name: &str) -> Self {
        Self { logs: self.logs.join(name), ..self.clone() }
    }

    /// The cores of a machine. A single machine gets both, and several get one each, round-robin.
    pub fn cores(&self, machine: usize) -> Result<Vec<usize>> {
        let cores = two_cores()?;
        Ok(if self.machines == 1 { cores.to_vec() } else { vec![cores[machine % cores.len()]] })
    }

    /// An upper bound on the total bytes that the other nodes download from the importing node.
    pub fn peer_bytes(&self) -> u64 {
        (self.machines as u64 - 1) * self.memory_bytes
    }

    pub fn reset_page_cache(&self) -> Result<()> {
        if self.is_warm { machine::preload(&self.model) } else { machine::evict(&self.model) }
    }

    /// Creates an empty log.
    pub fn new_log(&self, name: &str) -> Result<PathBuf> {
        let log = self.logs.join(format!("{name}.log"));
        std::fs::create_dir_all(&self.logs).and_then(|()| std::fs::write(&log, "")).map_err(fault::at(&log))?;
        Ok(log)
    }
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cache = if self.is_warm { "warm" } else { "cold" };
        write!(f, "{} machines of {}, {cache} page cache", self.machines, Size(self.memory_bytes))
    }
}

/// The last line of a log and the log's path, for an error message.
pub(super) fn last_line(log: &Path) -> String {
    let bytes = std::fs::read(log).unwrap_or_default();
    format!("{} (see {})", String::from_utf8_lossy(&bytes).lines().last().unwrap_or("no output"), log.display())
}
