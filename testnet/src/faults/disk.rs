//! Small tmpfs disks that can be filled completely, and folder copies.
//!
//! Mounting needs root in a mount namespace (`unshare --user --map-root-user --mount`). Filling and freeing a disk
//! touch only the filler file.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

const FILLER: &str = "filler";

/// Mounts a tmpfs on `folder`, with mount `options` such as `size=256m` or `ro`.
///
/// # Errors
/// The mount fails.
pub fn mount(folder: &Path, options: &str) -> Result<()> {
    crate::system::linux::require("mounting a tmpfs for a node")?;
    fs::create_dir_all(folder).with_context(|| format!("cannot create {}", folder.display()))?;
    let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", options, "tmpfs"]).arg(folder).output();
    let mounted = mounted.context("cannot run mount")?;
    let stderr = String::from_utf8_lossy(&mounted.stderr);
    ensure!(mounted.status.success(), "cannot mount a tmpfs on {}: {}", folder.display(), stderr.trim());
    Ok(())
}

/// Fills the file system that contains `folder`.
///
/// # Errors
/// An I/O error other than a full disk.
pub fn fill(folder: &Path) -> Result<()> {
    let path = folder.join(FILLER);
    let mut file = File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
    // Large writes fill most of the disk, and page-sized ones fill the rest.
    for bytes in [1 << 20, 4096] {
        loop {
            match file.write_all(&vec![1; bytes]) {
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::StorageFull => break,
                Err(error) => return Err(error).with_context(|| format!("cannot write {}", path.display())),
            }
        }
    }
    Ok(())
}

/// Copies a folder recursively, without sockets.
///
/// # Errors
/// An I/O error.
pub fn copy_folder(from: &Path, to: &Path) -> Result<()> {
    copy_or_link(from, to, |_| false)
}

/// Like [`copy_folder`], but links the files whose names `may_link` accepts, if the file system allows it.
pub(crate) fn copy_or_link(from: &Path, to: &Path, may_link: fn(&OsStr) -> bool) -> Result<()> {
    fs::create_dir_all(to).with_context(|| format!("cannot create {}", to.display()))?;
    for entry in fs::read_dir(from).with_context(|| format!("cannot read {}", from.display()))? {
        let entry = entry?;
        let kind = entry.file_type()?;
        let from = entry.path();
        let to = to.join(entry.file_name());
        if kind.is_dir() {
            copy_or_link(&from, &to, may_link)?;
        } else if kind.is_file() {
            let is_linked = may_link(&entry.file_name()) && fs::hard_link(&from, &to).is_ok();
            if !is_linked {
                fs::copy(&from, &to).with_context(|| format!("cannot copy {}", from.display()))?;
            }
        }
    }
    Ok(())
}

/// Undoes [`fill`].
///
/// # Errors
/// An I/O error.
pub fn free(folder: &Path) -> Result<()> {
    let path = folder.join(FILLER);
    fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))
}
