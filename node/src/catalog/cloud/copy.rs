//! Downloads a GGUF model from a web server or a bucket, for commands that run without a node.
//!
//! A file is renamed into place once it is complete, and an interrupted download resumes. A local copy is reused only
//! if the server reports the same version of the model.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use coel_base::system::run_blocking;
use coel_os::durable;
use coel_os::file::folder_lock;

use super::checkpoint::{CloudCheckpoint, CloudError, io_error};

/// Records the remote version of the downloaded files.
const STATE: &str = "state.json";

/// `coel/downloads` in the user's cache folder.
pub(super) fn folder() -> Option<PathBuf> {
    Some(coel_os::folders::cache()?.join("coel/downloads"))
}

/// Downloads the checkpoint's missing files to a folder in `downloads`, and returns that folder.
pub(super) async fn download(
    checkpoint: &CloudCheckpoint,
    downloads: &Path,
    mut progress: impl FnMut(u64, u64),
) -> Result<PathBuf, CloudError> {
    let dir = downloads.join(&blake3::hash(checkpoint.location().to_string().as_bytes()).to_hex()[..16]);
    let locked = dir.clone();
    let lock = run_blocking(move || {
        let folder = fs::create_dir_all(&locked).and_then(|()| folder_lock(&locked))?;
        // Ignore a failure, because some network shares do not support locks.
        let _ = folder.lock();
        Ok(folder)
    });
    let _lock = lock.await.map_err(io_error(&dir))?;
    let state = serde_json::json!(checkpoint.states()).to_string();
    let note = dir.join(STATE);
    let is_same_version = fs::read_to_string(&note).is_ok_and(|recorded| recorded == state);
    if !is_same_version {
        let remove = |entry: std::io::Result<fs::DirEntry>| coel_os::removal::remove_file(&entry?.path());
        fs::read_dir(&dir).and_then(|mut entries| entries.try_for_each(remove)).map_err(io_error(&dir))?;
        fs::write(&note, state).map_err(io_error(&note))?;
    }
    let path = |name: &str| dir.join(name.rsplit('/').next().unwrap_or(name));
    let missing: Vec<_> = checkpoint.files().iter().filter(|file| !path(&file.name).exists()).collect();
    let mut done = 0;
    let total = missing.iter().map(|file| file.bytes).sum();
    for file in missing {
        let partial = path(&format!("{}.partial", file.name));
        let mut to = File::options().append(true).create(true).open(&partial).map_err(io_error(&partial))?;
        let begun = to.metadata().map_err(io_error(&partial))?.len();
        done += begun;
        if begun < file.bytes {
            let mut reader = checkpoint.repository().stream(&file.name, begun..file.bytes);
            while let Some(piece) = reader.next().await? {
                to.write_all(&piece).map_err(io_error(&partial))?;
                done += piece.len() as u64;
                progress(done, total);
            }
        }
        durable::sync(&to).and_then(|()| durable::rename(&partial, path(&file.name))).map_err(io_error(&partial))?;
    }
    Ok(dir)
}
