//! Prepares a folder for CubeCL's cache of compiled kernels, so that a disk that fills later cannot fail a launch.
//!
//! CubeCL 0.10 panics, and skips the launch, if it cannot append a kernel to its file or write the lock of its index.
//! So the file's next blocks are allocated in advance, and the index is turned off. CubeCL reads the whole file at
//! startup, and needs no index for that.

use std::{
    fs::{self, File},
    io,
    path::Path,
    sync::Mutex,
    time::{Duration, SystemTime},
};

use coel_os::sync::lock;

use super::system;

/// CubeCL's files below the folder that it is given.
const KERNELS: &str = "cuda/0.10.0/ptx/chunk0.cbor";
const INDEX: &str = "cuda/0.10.0/ptx/toc.json.log";
/// Room for new kernels, which is several times what one model compiles.
const RESERVED_BYTES: u64 = 32 << 20;
/// The kernels of other versions and drivers are deleted after this long without use.
const KEPT_FOR: Duration = Duration::from_secs(30 * 24 * 3600);

/// Makes room for new kernels in `folder`. After an error, CubeCL must not be given the folder.
pub(super) fn prepare(folder: &Path, now: SystemTime) -> io::Result<()> {
    /// Windows releases a reservation when its file is closed.
    static RESERVED: Mutex<Vec<(Box<Path>, File)>> = Mutex::new(Vec::new());
    let path = folder.join(KERNELS);
    fs::create_dir_all(path.parent().unwrap_or(folder))?;
    let file = File::options().write(true).create(true).truncate(false).open(&path)?;
    file.set_modified(now)?;
    remove_unused(folder.parent().unwrap_or(folder), now);
    system::disable_file(&folder.join(INDEX))?;
    match system::reserve(&file, RESERVED_BYTES) {
        // Some network file systems cannot reserve, so the present free space has to do.
        Err(error) if error.kind() == io::ErrorKind::Unsupported => require_space(folder)?,
        reserved => reserved?,
    }
    let mut reserved = lock(&RESERVED);
    reserved.retain(|(other, _)| **other != *folder);
    reserved.push((folder.into(), file));
    Ok(())
}

fn require_space(folder: &Path) -> io::Result<()> {
    let has_space = coel_os::file::space(folder)?.available_bytes >= RESERVED_BYTES;
    if has_space { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
}

/// Deletes the folders in `parent` whose kernels have not been used for [`KEPT_FOR`].
fn remove_unused(parent: &Path, now: SystemTime) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let Ok(used) = fs::metadata(entry.path().join(KERNELS)).and_then(|file| file.modified()) else { continue };
        if now.duration_since(used).is_ok_and(|unused| unused > KEPT_FOR) {
            _ = fs::remove_dir_all(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use cubecl::{cache::CacheOption, compilation_cache::CompilationCache};

    use super::*;

    fn open(folder: &Path) -> CompilationCache<u32, String> {
        CompilationCache::new("ptx", CacheOption::default().name("cuda").root(folder))
    }

    #[test]
    fn cubecl_appends_to_the_prepared_file_and_reads_it_back() {
        let parent = tempfile::tempdir().unwrap();
        let folder = parent.path().join("kernels");
        for key in [1, 2] {
            prepare(&folder, SystemTime::now()).unwrap();
            open(&folder).insert(key, format!("kernel {key}")).unwrap();
        }
        assert_eq!([1, 2].map(|key| open(&folder).get(&key).unwrap().clone()), ["kernel 1", "kernel 2"]);
        assert!(fs::metadata(folder.join(KERNELS)).unwrap().len() > 0);
        assert!(cfg!(windows) || !folder.join(INDEX).exists());
    }

    #[test]
    fn only_kernels_that_have_long_been_unused_are_deleted() {
        let parent = tempfile::tempdir().unwrap();
        let [old, recent, own, headers] = ["old", "recent", "own", "headers"].map(|name| parent.path().join(name));
        let start = SystemTime::now();
        fs::create_dir(&headers).unwrap();
        for (folder, used) in [(&old, start), (&own, start), (&recent, start + KEPT_FOR)] {
            fs::create_dir_all(folder.join(KERNELS).parent().unwrap()).unwrap();
            File::create(folder.join(KERNELS)).unwrap().set_modified(used).unwrap();
        }
        prepare(&own, start + KEPT_FOR * 3 / 2).unwrap();
        assert_eq!([old, recent, own, headers].map(|folder| folder.exists()), [false, true, true, true]);
    }
}
