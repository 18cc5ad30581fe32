//! Owners and modes.

use std::ffi::CString;
use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::unistd::{Uid, User};

use super::Ownership;

pub(super) fn open_private(path: &Path, options: &mut OpenOptions, is_new: bool) -> io::Result<File> {
    options.create(true).create_new(is_new).mode(0o600).open(path)
}

/// Creates a folder and any missing parents with mode 0700. An existing folder is left unchanged.
pub fn create_private_folder(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Takes away other users' access to an existing file, or to a folder and everything in it.
pub fn make_private(path: &Path) -> io::Result<()> {
    let mode = fs::metadata(path)?.mode();
    fs::set_permissions(path, Permissions::from_mode(mode & 0o7700))
}

/// Whether other users have no access, except for administrators.
pub fn is_private(path: &Path) -> io::Result<bool> {
    Ok(fs::metadata(path)?.mode() & 0o077 == 0)
}

/// Whether a folder is meant for the files of all users, as `/tmp` is.
pub fn is_common(path: &Path) -> bool {
    const STICKY: u32 = 0o1000;
    fs::metadata(path).is_ok_and(|found| found.mode() & STICKY != 0)
}

pub fn owner_id(path: &Path) -> Option<u32> {
    fs::metadata(path).ok().map(|found| found.uid())
}

pub fn ownership(found: &Metadata) -> Option<Ownership> {
    let name = |id| User::from_uid(id).ok().flatten().map_or_else(|| id.to_string(), |user| user.name);
    Some(Ownership { user: name(Uid::effective()), owner: name(found.uid().into()), mode: found.mode() & 0o7777 })
}

/// Whether this process is root, and a file that it can `create` does not belong to the owner of `found`.
pub fn acts_for_another(found: &Metadata, create: impl FnOnce() -> io::Result<File>) -> bool {
    // Some file systems assign owners themselves, such as exFAT, or NFS for root.
    let new_owner = || create().and_then(|file| file.metadata()).map(|new| new.uid());
    Uid::effective().is_root() && found.uid() != 0 && new_owner().is_ok_and(|owner| owner != found.uid())
}

/// The home folder of `user`, or of the current user, from the user database instead of the environment.
pub fn home_of(user: Option<&[u8]>) -> Option<PathBuf> {
    let found = match user {
        Some(name) => User::from_name(str::from_utf8(name).ok()?),
        None => User::from_uid(Uid::effective()),
    };
    found.ok().flatten().map(|user| user.dir)
}

/// Fails if it is certain that an existing file or folder cannot be written. Changes nothing.
pub fn check_writable(path: &Path) -> io::Result<()> {
    let mode = if path.is_dir() { libc::W_OK | libc::X_OK } else { libc::W_OK };
    let path = CString::new(path.as_os_str().as_encoded_bytes())?;
    // SAFETY: `path` is a terminated string that outlives the call.
    if unsafe { libc::faccessat(libc::AT_FDCWD, path.as_ptr(), mode, libc::AT_EACCESS) } == 0 {
        return Ok(());
    }
    // Some sandboxes block `faccessat` itself. Leave the check to the actual write.
    let error = io::Error::last_os_error();
    if matches!(error.raw_os_error(), Some(libc::EACCES | libc::EROFS)) { Err(error) } else { Ok(()) }
}
