//! Reads a whole file, up to a size limit.
//!
//! As with [`std::fs`], errors do not name the path.

use std::{
    fs::{self, File},
    io::{self, ErrorKind, Read},
    path::Path,
};

/// Reads a file or a pipe that the user has named. A regular file of more than `bytes_max` bytes is refused unread.
pub fn read_bytes(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let file = coel_os::file::open(path)?;
    let length = checked_length(&file, bytes_max)?;
    let mut bytes = Vec::new();
    bytes.try_reserve_exact(usize::try_from(length).unwrap_or(usize::MAX))?;
    // A pipe has no length, and a file may grow.
    file.take(bytes_max.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max { Err(too_long(bytes_max)) } else { Ok(bytes) }
}

/// Like [`read_bytes`], for a file that was found in a folder. It refuses a pipe, because nothing may ever write to it.
pub fn read_regular(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    check_regular(path)?;
    read_bytes(path, bytes_max)
}

/// Fails if `path` is a pipe, a socket or a device. Any other fault is left for the read to report.
pub fn check_regular(path: &Path) -> io::Result<()> {
    match fs::metadata(path) {
        Ok(found) if !found.is_file() && !found.is_dir() => {
            Err(io::Error::new(ErrorKind::InvalidInput, "it is a pipe or a device, not a file"))
        }
        _ => Ok(()),
    }
}

/// The length of a regular file, or 0 for any other.
pub(super) fn checked_length(file: &File, bytes_max: u64) -> io::Result<u64> {
    let length = file.metadata().ok().filter(fs::Metadata::is_file).map_or(0, |found| found.len());
    if length > bytes_max { Err(too_long(bytes_max)) } else { Ok(length) }
}

/// The error for a file that exceeds its limit.
pub fn too_long(bytes_max: u64) -> io::Error {
    let units = [(30, "GiB"), (20, "MiB"), (10, "KiB")];
    let whole_unit = units.into_iter().find(|(shift, _)| bytes_max > 0 && bytes_max.trailing_zeros() >= *shift);
    let (shift, unit) = whole_unit.unwrap_or((0, "bytes"));
    let cause = format!("it is longer than {} {unit}, the limit for such a file", bytes_max >> shift);
    io::Error::new(ErrorKind::FileTooLarge, cause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_up_to_the_limit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        fs::write(&path, "1234").unwrap();
        assert_eq!(read_regular(&path, 4).unwrap(), b"1234");
        assert!(read_regular(&path, 3).unwrap_err().to_string().starts_with("it is longer than 3 bytes"));
        File::create(&path).unwrap().set_len(3 << 20).unwrap();
        assert!(read_regular(&path, 2 << 20).unwrap_err().to_string().starts_with("it is longer than 2 MiB"));
    }

    #[cfg(unix)]
    #[test]
    fn a_device_is_refused_or_read_only_up_to_the_limit() {
        let endless = Path::new("/dev/zero");
        assert_eq!(read_bytes(endless, 1 << 10).unwrap_err().kind(), ErrorKind::FileTooLarge);
        assert_eq!(read_regular(endless, 1 << 10).unwrap_err().to_string(), "it is a pipe or a device, not a file");
    }
}
