//! Room that is set aside for a start on a full disk.
//!
//! Owns one file in a data folder, the ballast, which takes room and holds nothing. A node that finds its disk full when it starts gives
//! it up, opens its databases in the room that this leaves, and serves. Invariant: the ballast never takes the last room of a disk. It does
//! not know who writes there.

use super::room::{DATABASE_RESERVE_BYTES, Room};
use coel_os::file::allocate;
use std::fs::{self, File};
use std::path::Path;

const NAME: &str = "ballast";
/// Twice what databases leave free: they open, and write a little.
const BYTES: u64 = 2 * DATABASE_RESERVE_BYTES;

/// Whether there is ballast. A file that was begun is none.
fn has_ballast(folder: &Path) -> bool {
    fs::metadata(folder.join(NAME)).is_ok_and(|file| file.len() == BYTES)
}

/// Gives the ballast in a data folder up if its disk is too full to open databases there. Whoever has the folder's lock may do so.
pub fn drop_ballast(folder: &Path) {
    if has_ballast(folder)
        && Room::of(folder, DATABASE_RESERVE_BYTES).probe().is_err()
        && fs::remove_file(folder.join(NAME)).is_ok()
    {
        tracing::warn!(folder = %folder.display(), "the disk is full; using the emergency reserve. Free some space");
    }
}

/// Takes ballast into a data folder, where there is room for it and none yet. File systems that cannot set room aside have none.
pub fn take_ballast(folder: &Path) {
    let path = folder.join(NAME);
    if has_ballast(folder) || Room::of(folder, BYTES).check(BYTES).is_err() {
        return;
    }
    let taken = File::create(&path).and_then(|file| allocate(&file, BYTES));
    if let Err(error) = taken {
        tracing::debug!(%error, "no room is set aside for a start on a full disk");
        // What was begun takes no room for nothing.
        let _ = fs::remove_file(&path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ballast_is_kept_while_there_is_room() {
        let folder = tempfile::tempdir().unwrap();
        take_ballast(folder.path());
        let path = folder.path().join(NAME);
        // Some file systems cannot.
        let taken = fs::metadata(&path).map(|file| file.len()).ok();
        assert!(taken.is_none_or(|bytes| bytes == BYTES));
        drop_ballast(folder.path());
        assert_eq!(path.exists(), taken.is_some(), "the disk is not full");
    }
}
