//! Explains an I/O error by inspecting its path.
//!
//! An errno says neither which component is at fault nor why. Errors that do not come from the OS keep their message.

use std::{
    fs,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

use coel_os::{
    access::{Ownership, ownership},
    file::{Stamp, is_link_loop},
    path::canonicalize,
};

/// The most symlinks that are followed to find the folder that denies access.
const LINKS_MAX: usize = 8;

/// The payload of an error from [`at`].
#[derive(Debug, thiserror::Error)]
#[error("{}: {cause}", path.display())]
struct PathError {
    path: PathBuf,
    cause: String,
}

impl PathError {
    fn new(path: &Path, error: &io::Error) -> Self {
        Self { path: path.to_owned(), cause: cause(path, error) }
    }
}

/// `PATH: CAUSE`.
pub fn explain(path: &Path, error: &io::Error) -> String {
    PathError::new(path, error).to_string()
}

/// For `map_err`: gives an error of the same kind whose message is that of [`explain`].
pub fn at(path: &Path) -> impl Fn(io::Error) -> io::Error + '_ {
    move |error| io::Error::new(error.kind(), PathError::new(path, &error))
}

/// The cause alone if [`at`] added `path` to `error`, and otherwise the whole message.
pub fn without_path(path: &Path, error: &io::Error) -> String {
    match error.get_ref().and_then(|payload| payload.downcast_ref::<PathError>()) {
        Some(found) if found.path == path => found.cause.clone(),
        _ => error.to_string(),
    }
}

/// Describes why an operation on `path` failed with `error`.
pub fn cause(path: &Path, error: &io::Error) -> String {
    let plain = without_errno(&error.to_string());
    // These two kinds are explained even without an errno, unless the error has a message of its own.
    let is_bare_kind =
        error.get_ref().is_none() && matches!(error.kind(), ErrorKind::IsADirectory | ErrorKind::NotADirectory);
    if error.raw_os_error().is_none() && !is_bare_kind {
        return plain;
    }
    let explanation = match error.kind() {
        _ if is_link_loop(error) => obstacle(path),
        ErrorKind::NotFound => obstacle(path).or_else(|| missing(path)),
        ErrorKind::NotADirectory | ErrorKind::AlreadyExists => obstacle(path).or_else(|| not_a_folder(path)),
        ErrorKind::IsADirectory => Some("it is a folder, not a file".into()),
        ErrorKind::PermissionDenied => denied(path, LINKS_MAX).map(|why| format!("{plain} {why}")),
        ErrorKind::ReadOnlyFilesystem => {
            mount_point(path).map(|mount| format!("{plain} (mounted at {})", mount.display()))
        }
        ErrorKind::StorageFull => {
            mount_point(path).map(|mount| format!("the disk is full (mounted at {})", mount.display()))
        }
        ErrorKind::FileTooLarge => {
            Some("the file is too large for this file system (FAT32 allows 4 GiB) or for `ulimit -f`".into())
        }
        _ => None,
    };
    explanation.unwrap_or(plain)
}

/// `message` without any ` (os error N)`.
pub fn without_errno(message: &str) -> String {
    const MARK: &str = " (os error ";
    let mut pieces = message.split(MARK);
    let mut plain = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        match piece.trim_start_matches(|c: char| c.is_ascii_digit()).strip_prefix(')') {
            Some(rest) => plain.push_str(rest),
            None => plain.extend([MARK, piece]),
        }
    }
    plain
}

/// The longest prefix of `path` that exists, even as a dangling link. Empty if that is the working directory.
pub(super) fn existing_part(path: &Path) -> PathBuf {
    // Collecting drops a trailing slash, which would make the system follow a link.
    let path: PathBuf = path.components().collect();
    path.ancestors().find(|part| part.symlink_metadata().is_ok()).unwrap_or(Path::new("")).to_owned()
}

pub(super) fn or_current(path: &Path) -> &Path {
    if path.as_os_str().is_empty() { Path::new(".") } else { path }
}

/// The subject of a message about `part` of `path`.
fn subject(part: &Path, path: &Path) -> String {
    if part == path { "it".into() } else { part.display().to_string() }
}

/// Describes a broken symlink in `path`, or a file where `path` needs a folder.
fn obstacle(path: &Path) -> Option<String> {
    let part = existing_part(path);
    let name = subject(&part, path);
    match (fs::metadata(&part), fs::read_link(&part)) {
        (Err(error), Ok(_)) if is_link_loop(&error) => Some(format!("{name} is a loop of links")),
        (Err(_), Ok(target)) => Some(format!(
            "{name} is a dangling link: its target {} does not exist (is a disk not mounted?)",
            target.display()
        )),
        (Ok(found), _) if !found.is_dir() && part != path => Some(format!("{name} is a file, not a folder")),
        _ => None,
    }
}

fn not_a_folder(path: &Path) -> Option<String> {
    let is_file = fs::metadata(path.components().as_path()).is_ok_and(|found| !found.is_dir());
    is_file.then(|| "it is a file, not a folder".into())
}

/// Names the first component that does not exist.
fn missing(path: &Path) -> Option<String> {
    let part = existing_part(path);
    let name = path.strip_prefix(&part).ok()?.iter().next()?;
    let first_missing = part.join(name);
    let mut cause = if first_missing == path {
        "no such file or folder".to_owned()
    } else {
        format!("the folder {} does not exist", first_missing.display())
    };
    if path.is_relative()
        && let Ok(current) = std::env::current_dir()
    {
        cause += &format!(" (the working directory is {})", current.display());
    }
    // Windows and macOS ignore case, and Notepad appends `.txt`.
    let wanted = name.to_string_lossy().to_lowercase();
    let is_meant = |other: &str| other == wanted || other.strip_suffix(".txt") == Some(&wanted);
    let mut others = fs::read_dir(or_current(&part)).into_iter().flatten().flatten().map(|entry| entry.file_name());
    if let Some(other) = others.find(|other| is_meant(&other.to_string_lossy().to_lowercase())) {
        cause += &format!("; did you mean {}?", part.join(other).display());
    }
    Some(cause)
}

/// Names the user, and the file or folder whose permissions deny access.
fn denied(path: &Path, links_left: usize) -> Option<String> {
    let part = existing_part(path);
    let part = or_current(&part);
    let Ok(found) = fs::metadata(part) else {
        // `part` exists but cannot be inspected, so follow it as a link.
        let target = part.parent()?.join(fs::read_link(part).ok()?);
        return denied(&target, links_left.checked_sub(1)?);
    };
    let Ownership { user, owner, mode } = ownership(&found)?;
    Some(format!("for user {user}: {} belongs to {owner} and has mode {mode:o}", subject(part, path)))
}

/// The topmost ancestor of `path` that is on the same device.
fn mount_point(path: &Path) -> Option<PathBuf> {
    let real = canonicalize(or_current(&existing_part(path))).ok()?;
    let device = |path: &Path| Stamp::of(path).ok().map(|found| found.device);
    real.ancestors().take_while(|above| device(above) == device(&real)).last().map(Path::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(unix)]
    #[test]
    fn the_component_at_fault_is_named() {
        use std::os::unix::fs::{MetadataExt, symlink};
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::write(path("File"), "").unwrap();
        symlink("/nowhere/disk", path("link")).unwrap();
        symlink("loop", path("loop")).unwrap();
        let shown =
            |name: &str, error: io::Error| cause(&path(name), &error).replace(dir.path().to_str().unwrap(), "D");
        let dangling = "is a dangling link: its target /nowhere/disk does not exist (is a disk not mounted?)";
        for (name, expected) in [
            ("none", "no such file or folder"),
            ("file", "no such file or folder; did you mean D/File?"),
            ("a/b/c", "the folder D/a does not exist"),
            ("File/b/c", "D/File is a file, not a folder"),
            ("File/", "it is a file, not a folder"),
            ("link/", &format!("it {dangling}")),
            ("link/a/b", &format!("D/link {dangling}")),
            ("loop/a", "D/loop is a loop of links"),
            ("", "it is a folder, not a file"),
        ] {
            assert_eq!(shown(name, fs::read(path(name)).unwrap_err()), expected, "{name}");
        }
        assert_eq!(shown("link", fs::create_dir_all(path("link")).unwrap_err()), format!("it {dangling}"));
        assert_eq!(shown("File", fs::create_dir_all(path("File")).unwrap_err()), "it is a file, not a folder");

        let system = |code| shown("a/b", io::Error::from_raw_os_error(code));
        let mode = fs::metadata(dir.path()).unwrap().mode() & 0o7777;
        let denied = system(libc::EACCES);
        assert!(denied.contains("for user") && denied.contains(": D belongs to"), "{denied}");
        assert!(denied.ends_with(&format!("mode {mode:o}")), "{denied}");
        assert!(system(libc::ENOSPC).starts_with("the disk is full (mounted at /"));
        assert!(!system(libc::EIO).contains("os error"));
        assert_eq!(shown("none", io::Error::new(ErrorKind::NotFound, "as it was")), "as it was");
    }

    #[test]
    fn only_the_given_path_is_left_out() {
        let path = Path::new("notes");
        let error = at(path)(io::Error::other("it is empty"));
        assert_eq!(error.to_string(), "notes: it is empty");
        assert_eq!(without_path(path, &error), "it is empty");
        assert_eq!(without_path(Path::new("other"), &error), "notes: it is empty");
        assert_eq!(without_path(path, &io::Error::other("it is empty")), "it is empty");
    }

    #[test]
    fn only_error_numbers_are_dropped() {
        assert_eq!(without_errno("a (os error 2); b (os error 13)"), "a; b");
        assert_eq!(without_errno("a (os error or not)"), "a (os error or not)");
    }
}
