//! Reserves disk space so that a node can start on a full disk.
//!
//! The ballast is a preallocated file in the data folder. A node that starts on a full disk deletes it, and opens its
//! databases in the freed space. Invariant: creating the ballast never fills a disk.

use super::room::{DATABASE_RESERVE_BYTES, Room};
use coel_os::access::{Open, open_private};
use coel_os::file::allocate;
use std::fs;
use std::path::Path;

const NAME: &str = "ballast";
/// Twice the databases' reserve, so that they can open and write a little.
const BYTES: u64 = 2 * DATABASE_RESERVE_BYTES;

/// Whether the ballast exists at its full size.
fn has_ballast(folder: &Path) -> bool {
    fs::metadata(folder.join(NAME)).is_ok_and(|file| file.len() == BYTES)
}

/// Deletes a data folder's ballast if the disk is too full to open databases. The caller must hold the folder's lock.
pub fn drop_ballast(folder: &Path) {
    if has_ballast(folder)
        && Room::of(folder, DATABASE_RESERVE_BYTES).probe().is_err()
        && fs::remove_file(folder.join(NAME)).is_ok()
    {
        tracing::warn!(folder = %folder.display(), "the disk is full; using the emergency reserve. Free some space");
    }
}

/// Creates a data folder's ballast if it is missing and there is space. File systems that cannot preallocate get none.
pub fn take_ballast(folder: &Path) {
    let path = folder.join(NAME);
    if has_ballast(folder) || Room::of(folder, BYTES).check(BYTES).is_err() {
        return;
    }
    let taken = open_private(&path, Open::Truncate).and_then(|file| allocate(&file, BYTES));
    if let Err(error) = taken {
        tracing::debug!(%error, "cannot reserve space for starting on a full disk");
        // A partial file would only waste space.
        let _ = fs::remove_file(&path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ballast_is_kept_unless_the_disk_is_full() {
        let folder = tempfile::tempdir().unwrap();
        take_ballast(folder.path());
        let path = folder.path().join(NAME);
        // Some file systems cannot preallocate.
        let taken = fs::metadata(&path).map(|file| file.len()).ok();
        assert!(taken.is_none_or(|bytes| bytes == BYTES));
        drop_ballast(folder.path());
        assert_eq!(path.exists(), taken.is_some(), "the disk is not full");
    }
}
