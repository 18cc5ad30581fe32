//! Creates, opens and archives the log's folder inside a node's data folder.
//!
//! | module | job |
//! |---|---|
//! | [`recover`] | creates a new mesh from one member's log, at the operator's request |
//! | [`simulated`] | runs a log on a simulated disk |
//!
//! Invariants: a folder belongs to a member once its marker file is written. A log with entries is never deleted, only
//! renamed. Only its owner can read a log.

pub mod recover;
pub mod simulated;

use crate::disk::{Disk, DiskError, OpenError, replace_file};
use crate::ids::MeshId;
use crate::log::error::{DamagedLog, LogError};
use crate::log::raft::sled_log::{Identity, SledLog, StoreError, has_entries};
use crate::log::raft::state_machine::snapshot;
use coel_os::durable;
use std::fs;
use std::path::{Path, PathBuf};

pub fn log_dir(dir: &Path) -> PathBuf {
    dir.join("log")
}

/// The marker file, which is written last when a folder joins a mesh.
fn marker(dir: &Path) -> PathBuf {
    log_dir(dir).join("member")
}

pub fn io_error(path: &Path) -> impl Fn(std::io::Error) -> LogError + '_ {
    move |error| OpenError::of_system(path, &error).into()
}

/// Finds a file in `log` that is not part of a database. The user may have chosen a data folder with an unrelated `log`
/// folder.
fn foreign_file(log: &Path) -> Result<Option<String>, LogError> {
    const OWN: [&str; 8] = ["blobs", "conf", "db", "durable", "member.tmp", "room.tmp", ".DS_Store", "Thumbs.db"];
    let entries = fs::read_dir(log).map_err(io_error(log))?.flatten();
    let mut names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    Ok(names.find(|name| !OWN.contains(&name.as_str()) && !name.starts_with("snap.") && !name.starts_with("._")))
}

/// Prepares an empty log folder. Leftovers of an unfinished attempt are deleted, but a log with entries and no marker
/// is archived.
pub fn open_fresh(dir: &Path) -> Result<Disk, LogError> {
    let path = log_dir(dir);
    if exists(dir) {
        return Err(LogError::AlreadyMember { path: dir.into() });
    }
    if path.exists() {
        let foreign = foreign_file(&path)?;
        if let Some(name) = &foreign
            && !path.join("db").exists()
        {
            let error = format!("it holds other files ({name}), so another data folder is needed (--data)");
            return Err(OpenError::Io { path, error }.into());
        }
        // Opening the database first proves that no other process is using it.
        let may_have_entries = match Disk::open(&path, None) {
            Err(OpenError::Damaged { .. }) => true,
            opened => has_entries(&opened?),
        };
        if may_have_entries || foreign.is_some() {
            let kept = free_name(dir, "former-log");
            tracing::warn!(kept = %kept.display(), "the data folder has a log without a marker; moving it aside");
            durable::rename(&path, &kept).map_err(io_error(&kept))?;
        } else {
            fs::remove_dir_all(&path).map_err(io_error(&path))?;
        }
    }
    Ok(Disk::open(&path, None)?)
}

pub fn mark(dir: &Path, identity: Identity) -> Result<(), LogError> {
    let path = marker(dir);
    let line = format!("node {} of mesh {}\n", identity.node, identity.mesh);
    replace_file(&path, line.as_bytes()).map_err(io_error(&path))
}

/// Whether the data folder `dir` belongs to a mesh.
pub fn exists(dir: &Path) -> bool {
    marker(dir).exists()
}

/// Opens a member's log in the data folder `dir`, and checks that every entry and the snapshot can be decoded.
///
/// # Errors
/// [`LogError::Damaged`] if the log is corrupt, or another [`LogError`].
pub async fn open_member(dir: &Path) -> Result<(Disk, SledLog, Identity), LogError> {
    if !exists(dir) {
        return Err(LogError::NotAMember { path: dir.into() });
    }
    let disk = Disk::open(&log_dir(dir), None).map_err(|error| match error {
        OpenError::Damaged { .. } => damaged(dir, error),
        other => other.into(),
    })?;
    let unreadable = |error: String| damaged(dir, OpenError::Damaged { path: log_dir(dir).join("db"), error });
    let read = async {
        let log = SledLog::open(disk.clone()).await?;
        log.check()?;
        snapshot(&disk)?;
        Ok((log.identity()?, log))
    };
    match read.await {
        Ok((Some(identity), log)) => Ok((disk, log, identity)),
        Ok((None, _)) => Err(unreadable("it has no node identity".into())),
        // These errors do not show that the stored data is corrupt.
        Err(error @ StoreError::Disk(DiskError::Full(_) | DiskError::Write { .. } | DiskError::Closed(_))) => {
            Err(error.into())
        }
        Err(error) => Err(unreadable(error.to_string())),
    }
}

/// Builds the error for a corrupt log in the data folder `dir`.
fn damaged(dir: &Path, damage: OpenError) -> LogError {
    let marker_line = fs::read_to_string(marker(dir)).ok().filter(|line| line.len() < 100);
    let damaged = DamagedLog {
        damage,
        member: marker_line.map_or_else(|| "the same member".into(), |line| line.trim().to_owned()),
        log: log_dir(dir),
        kept: free_name(dir, "damaged-log"),
    };
    Box::new(damaged).into()
}

/// Closes a database. Its files are released when this returns.
pub async fn close(disk: Disk) {
    // Closing waits for the writer thread.
    if let Ok(closed) = tokio::task::spawn_blocking(move || disk.closed()).await {
        closed.await;
    }
}

/// An unused path in `dir` for archiving the log of a former mesh.
pub fn kept_log(dir: &Path, mesh: MeshId) -> PathBuf {
    free_name(dir, &format!("log-of-{mesh}"))
}

fn free_name(dir: &Path, name: &str) -> PathBuf {
    let numbered = |n: u32| if n == 0 { name.to_owned() } else { format!("{name}-{n}") };
    let mut free = (0..).map(|n| dir.join(numbered(n))).filter(|path| !path.exists());
    free.next().expect("an unused name exists")
}

/// Archives the log, even a corrupt one, so that `dir` belongs to no mesh. Returns the log's new path.
///
/// # Errors
/// [`LogError`]. The log is then unchanged, at either the old or the new path.
pub async fn set_aside(dir: &Path) -> Result<PathBuf, LogError> {
    let kept = match open_member(dir).await {
        Ok((disk, log, identity)) => {
            drop(log);
            close(disk).await;
            kept_log(dir, identity.mesh)
        }
        Err(LogError::Damaged(damaged)) => damaged.kept,
        Err(error) => return Err(error),
    };
    durable::rename(log_dir(dir), &kept).map_err(io_error(&kept))?;
    crate::disk::sync_folder(dir).map_err(io_error(dir))?;
    Ok(kept)
}
