//! Enforces the disk budget for blob files.
//!
//! A writer reserves bytes before a file grows and releases what it did not use. No reservation exceeds the budget. A
//! store that is already over budget when it opens keeps its files but accepts no more. Referenced checkpoints, the
//! small index and the page sums do not count.

use super::error::{BlobError, io};
use coel_os::sync::lock;
use std::fs;
use std::path::Path;
use std::sync::Mutex;

/// Disk usage and budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Bytes of stored blobs, plus the full size of downloads in progress.
    pub used_bytes: u64,
    /// The limit, if any.
    pub budget_bytes: Option<u64>,
}

impl Usage {
    /// The remaining budget; `None` if unlimited.
    pub fn room_bytes(&self) -> Option<u64> {
        Some(self.budget_bytes?.saturating_sub(self.used_bytes))
    }
}

#[derive(Debug, Default)]
pub(super) struct Quota(Mutex<Usage>);

impl Quota {
    pub fn new(usage: Usage) -> Self {
        Self(Mutex::new(usage))
    }

    pub fn read(&self) -> Usage {
        *lock(&self.0)
    }

    /// Reserves or releases the difference before a file is resized from `from` to `to` bytes.
    pub fn resize(&self, from: u64, to: u64) -> Result<(), BlobError> {
        let mut usage = lock(&self.0);
        let used_bytes_after = usage.used_bytes.saturating_sub(from).saturating_add(to);
        if let Some(budget_bytes) = usage.budget_bytes
            && to > from
            && used_bytes_after > budget_bytes
        {
            return Err(BlobError::OverBudget { wanted_bytes: to - from, used_bytes: usage.used_bytes, budget_bytes });
        }
        usage.used_bytes = used_bytes_after;
        Ok(())
    }

    /// Releases bytes after a file shrank or was deleted.
    pub fn release_bytes(&self, bytes: u64) {
        let mut usage = lock(&self.0);
        usage.used_bytes = usage.used_bytes.saturating_sub(bytes);
    }
}

/// The file's length, or 0 if it is missing.
pub(super) fn length(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |metadata| metadata.len())
}

/// The names and sizes of a folder's files, not recursively. Empty if the folder is missing.
pub(super) fn files(folder: &Path) -> Result<Vec<(String, u64)>, BlobError> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(io(folder))?,
    };
    let mut files = Vec::new();
    for entry in entries {
        let entry = entry.map_err(io(folder))?;
        if coel_os::removal::sweep(&entry) {
            continue;
        }
        let metadata = match entry.metadata() {
            // It was deleted meanwhile.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            metadata => metadata.map_err(io(&entry.path()))?,
        };
        if metadata.is_file() {
            files.push((entry.file_name().to_string_lossy().into_owned(), metadata.len()));
        }
    }
    Ok(files)
}
