//! The size and free space of a file system, which tests can override.
//!
//! `COEL_TEST_DISK=AVAILABLE/TOTAL`, in bytes, overrides the reading of every file system except those small enough for
//! a test to fill.

use std::io;
use std::path::Path;
use std::sync::LazyLock;

use coel_os::file::Space;

/// The environment variable that overrides the reading.
pub const TEST_DISK_VARIABLE: &str = "COEL_TEST_DISK";
/// The default reading in tests: 64 GiB free of 1 TiB. This leaves space for spare copies of blobs only because the
/// free-space reserve is capped at 20 GiB.
pub const TEST_DISK_READING: &str = "68719476736/1099511627776";
/// File systems up to this size are always measured.
const FILLABLE_BYTES_MAX: u64 = 1 << 30;

/// The size and free space of the file system that holds `folder`. [Caches](super::reclaim) count as free.
pub(crate) fn space(folder: &Path) -> io::Result<Space> {
    static IMPOSED: LazyLock<Option<Space>> = LazyLock::new(|| {
        if cfg!(test) { parse(TEST_DISK_READING) } else { parse(&std::env::var(TEST_DISK_VARIABLE).ok()?) }
    });
    let measured = super::reclaim::without_caches(folder, coel_os::file::space(folder)?);
    Ok(reading(measured, *IMPOSED))
}

fn parse(text: &str) -> Option<Space> {
    let (available, total) = text.split_once('/')?;
    let available_bytes: u64 = available.parse().ok()?;
    let total_bytes: u64 = total.parse().ok()?;
    Some(Space { total_bytes, used_bytes: total_bytes.checked_sub(available_bytes)?, available_bytes })
}

fn reading(measured: Space, imposed: Option<Space>) -> Space {
    let is_fillable = (1..=FILLABLE_BYTES_MAX).contains(&measured.total_bytes);
    if is_fillable { measured } else { imposed.unwrap_or(measured) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_override_applies_except_to_small_file_systems() {
        let read = |total_bytes, imposed| {
            let space = reading(Space { total_bytes, used_bytes: total_bytes, available_bytes: 0 }, parse(imposed));
            (space.available_bytes, space.used_bytes)
        };
        assert_eq!([0, (1 << 30) + 1].map(|total| read(total, "3/10")), [(3, 7); 2]);
        assert_eq!(read(1 << 30, "3/10"), (0, 1 << 30));
        assert_eq!(["", "3", "11/10", "a/b"].map(|invalid| read(1 << 40, invalid)), [(0, 1 << 40); 4]);
    }

    #[test]
    fn a_missing_folder_is_still_an_error() {
        assert!(space(&tempfile::tempdir().unwrap().path().join("missing")).is_err());
    }
}
