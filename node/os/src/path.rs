//! Platform differences in path syntax.

use std::io;
use std::path::{Path, PathBuf};

/// Whether paths may have drive letters and backslashes.
pub const HAS_DRIVES: bool = cfg!(windows);

/// [`std::fs::canonicalize`], omitting Windows' `\\?\` prefix where the path is equivalent without it.
pub fn canonicalize(path: impl AsRef<Path>) -> io::Result<PathBuf> {
    #[cfg(unix)]
    return std::fs::canonicalize(path);
    #[cfg(windows)]
    dunce::canonicalize(path)
}

/// The inverse of `as_encoded_bytes`. On Windows, invalid UTF-8 is replaced.
pub fn from_bytes(bytes: &[u8]) -> PathBuf {
    #[cfg(unix)]
    return <std::ffi::OsStr as std::os::unix::ffi::OsStrExt>::from_bytes(bytes).into();
    #[cfg(windows)]
    String::from_utf8_lossy(bytes).into_owned().into()
}

/// Whether the path is under `/dev`, or `\\.\` on Windows.
pub fn is_device(path: &Path) -> bool {
    path.starts_with("/dev") || (HAS_DRIVES && path.as_os_str().as_encoded_bytes().starts_with(br"\\.\"))
}

/// Whether `path` names standard input or output. On Windows, only `file::open` and `file::create` accept these paths.
pub fn is_standard_stream(path: &Path) -> bool {
    path == "/dev/stdin" || path == "/dev/stdout"
}

/// Whether a file name has a special meaning on this system, such as a device or an NTFS alternate data stream.
pub fn is_reserved(name: &str) -> bool {
    HAS_DRIVES && is_reserved_on_windows(name)
}

/// A colon selects a drive or a stream, trailing dots and spaces are dropped, and some names are devices in every
/// folder.
fn is_reserved_on_windows(name: &str) -> bool {
    let stem = name.split('.').next().unwrap_or(name).trim_end().to_ascii_uppercase();
    let port = stem.strip_suffix(char::is_numeric);
    name.contains(':')
        || name.ends_with(['.', ' '])
        || matches!(&*stem, "CON" | "CONIN$" | "CONOUT$" | "PRN" | "AUX" | "NUL")
        || matches!(port, Some("COM" | "LPT"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_device_drive_and_stream_names_are_reserved() {
        assert_eq!(["C:", "C:x", "a:stream", ".. ", "nul", "Con.json", "COM1"].map(is_reserved_on_windows), [true; 7]);
        assert_eq!(["config.json", ".gitattributes", "com", "com10", "a b"].map(is_reserved_on_windows), [false; 5]);
    }
}
