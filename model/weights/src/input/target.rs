//! Checks and creates the files and folders that a command writes.
//!
//! A target folder is always written in place. It may be a mount point or a link, so it is never replaced.

use std::{
    ffi::OsStr,
    fs::{self, File},
    io::{self, ErrorKind},
    path::{Path, is_separator},
};

use coel_os::{
    access::check_writable,
    file::{self, Stamp},
    path::is_standard_stream,
};

use super::fault::{at, existing_part, or_current};

/// Lower-case names of entries that file systems, file managers and NAS software create in empty folders.
const CLUTTER: [&str; 21] = [
    "lost+found",
    "system volume information",
    "$recycle.bin",
    "#recycle",
    "#snapshot",
    "@eadir",
    "desktop.ini",
    "thumbs.db",
    "icon\r",
    ".apdisk",
    ".directory",
    ".documentrevisions-v100",
    ".ds_store",
    ".fseventsd",
    ".gitkeep",
    ".keep",
    ".localized",
    ".spotlight-v100",
    ".stfolder",
    ".temporaryitems",
    ".zfs",
];
const CLUTTER_PREFIXES: [&str; 4] = ["._", ".nfs", ".snapshot", ".trash"];

/// Whether a folder still counts as empty with an entry of this name.
pub fn is_clutter(name: impl AsRef<OsStr>) -> bool {
    let name = name.as_ref().to_string_lossy().to_lowercase();
    CLUTTER.contains(&name.as_str())
        || CLUTTER_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        || name.ends_with(":zone.identifier")
}

/// Checks that `dir` is a writable folder, or could be created with its parents. Changes nothing.
pub fn check_folder(dir: &Path) -> io::Result<()> {
    writable_folder(dir).map_err(at(dir))
}

/// Creates `dir` with its parents, unless it exists, and checks that it is writable.
pub fn create_folder(dir: &Path) -> io::Result<()> {
    check_folder(dir)?;
    fs::create_dir_all(dir).map_err(|error| match error.kind() {
        // Some file systems, such as /proc, refuse new folders with this error.
        ErrorKind::NotFound => {
            io::Error::new(error.kind(), format!("{}: no folder can be created there", dir.display()))
        }
        _ => at(dir)(error),
    })
}

/// Checks that [`create_file`] could write `path`, and that this would not destroy one of `inputs`. Changes nothing.
pub fn check_file(path: &Path, inputs: &[impl AsRef<Path>]) -> io::Result<()> {
    let id = |path: &Path| Stamp::of(path).ok().map(|stamp| (stamp.device, stamp.inode));
    let is_same =
        |found: &fs::Metadata, input: &Path| found.is_file() && id(input).is_some_and(|input| Some(input) == id(path));
    let checked = match fs::metadata(path) {
        Ok(found) if found.is_dir() => Err(ErrorKind::IsADirectory.into()),
        Ok(found) if inputs.iter().any(|input| is_same(&found, input.as_ref())) => {
            Err(io::Error::new(ErrorKind::InvalidInput, "it is also an input, which would be overwritten"))
        }
        Ok(_) => check_writable(path),
        Err(_) if is_standard_stream(path) => Ok(()),
        Err(_) if path.to_string_lossy().ends_with(is_separator) => {
            Err(io::Error::new(ErrorKind::InvalidInput, "it ends with a slash; name a file"))
        }
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        Err(error) => match fs::read_link(path) {
            // Writing through a link creates its target, but not the target's folder.
            Ok(target) if or_current(path.with_file_name(&target).parent().unwrap_or(path)).is_dir() => Ok(()),
            Ok(_) => Err(error),
            Err(_) => writable_folder(path),
        },
    };
    checked.map_err(at(path))
}

/// Creates or truncates the file `path`, and creates its missing parents.
pub fn create_file(path: &Path) -> io::Result<File> {
    if !is_standard_stream(path)
        && let Some(parent) = path.parent()
    {
        fs::create_dir_all(parent).map_err(at(path))?;
    }
    file::create(path).map_err(at(path))
}

/// Checks that writing `contents` to `path` would destroy nothing. As with [`std::fs`], the error does not name the
/// path.
pub fn check_replaceable(path: &Path, contents: &[u8]) -> io::Result<()> {
    match fs::metadata(path) {
        Ok(found) if found.len() == contents.len() as u64 && fs::read(path)? == contents => Ok(()),
        Ok(_) => Err(io::Error::new(
            ErrorKind::AlreadyExists,
            "it would be overwritten; choose a new folder, or an empty one",
        )),
        Err(_) => Ok(()),
    }
}

/// Checks the part of `path` that exists.
fn writable_folder(path: &Path) -> io::Result<()> {
    let part = existing_part(path);
    if !fs::metadata(or_current(&part))?.is_dir() {
        return Err(ErrorKind::NotADirectory.into());
    }
    check_writable(or_current(&part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clutter_matching_ignores_case() {
        for name in ["lost+found", ".DS_Store", "._model", "System Volume Information", ".Trash-1000", "$Recycle.Bin"] {
            assert!(is_clutter(name), "{name}");
        }
        for name in ["notes.txt", ".git", "config.json", "_model"] {
            assert!(!is_clutter(name), "{name}");
        }
    }

    #[cfg(unix)]
    #[test]
    fn checking_a_target_creates_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::write(path("input"), "text").unwrap();
        fs::create_dir(path("disk")).unwrap();
        for (target, link) in [("disk", "mounted"), ("gone/x", "dangling"), ("input", "alias"), ("disk/new", "ahead")] {
            file::link_file(target, path(link)).unwrap();
        }
        let folder = |name| check_folder(&path(name)).map_err(|error| error.to_string());
        let file = |name| check_file(&path(name), &[path("input")]).map_err(|error| error.to_string());
        for checked in
            [folder("."), folder("a/b/"), folder("mounted/"), file("a/b/c"), file("ahead"), file("/dev/null")]
        {
            assert_eq!(checked, Ok(()));
        }
        for (checked, cause) in [
            (folder("input"), "it is a file"),
            (folder("input/a"), "input is a file"),
            (folder("dangling/"), "dangling link"),
            (folder("dangling/a"), "dangling link"),
            (file("dangling"), "dangling link"),
            (file("input/a"), "input is a file"),
            (file("disk"), "it is a folder"),
            (file("new/"), "name a file"),
            (file("alias"), "also an input"),
        ] {
            assert!(checked.as_ref().is_err_and(|error| error.contains(cause)), "{checked:?} lacks {cause}");
        }
        let replaceable = |name, contents| check_replaceable(&path(name), contents).is_ok();
        assert!(replaceable("a", b"") && replaceable("input", b"text") && !replaceable("input", b"next"));
        assert!(!path("a").exists());
        create_folder(&path("mounted/a/b")).unwrap();
        create_file(&path("mounted/c/d")).unwrap();
        assert!(path("disk/a/b").is_dir() && path("disk/c/d").is_file());
    }
}
