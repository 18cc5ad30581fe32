//! Verifies files against BLAKE3 checksums, and caches the results in `verified.json` next to them.
//!
//! Hashing gigabytes at every start would cost more than loading them. A verified file is therefore not read again
//! while its inode, length and change time stay the same; copying, restoring or rewriting it changes one of them.
//! Without a matching cache entry, every byte is read. If the cache cannot be written, files are hashed each time.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Read},
    path::Path,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};

use coel_os::file::Stamp;
use coel_os::sync::lock;
use serde::{Deserialize, Serialize};

use crate::{
    atomic_file::write_file,
    error::LoadError,
    input::bytes::{check_regular, read_regular},
};

const CACHE_FILE: &str = "verified.json";
/// Size limit of the cache file.
const CACHE_BYTES_MAX: u64 = 64 << 20;
/// Bytes read at a time: a multiple of what BLAKE3 hashes in parallel.
const READ_BYTES: usize = 1 << 20;

/// A file's checksum and metadata at the time of verification.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Verified {
    blake3: String,
    inode: u64,
    bytes: u64,
    changed_ns: i128,
}

impl Verified {
    fn now(path: &Path, checksum: &str) -> io::Result<Self> {
        let Stamp { inode, changed_ns, .. } = Stamp::of(path)?;
        Ok(Self { blake3: checksum.to_owned(), inode, bytes: fs::metadata(path)?.len(), changed_ns })
    }
}

/// Verifies files of `dir`, given as (name, BLAKE3 in hexadecimal), on all cores.
///
/// # Errors
/// [`LoadError::Corrupt`] names a file whose checksum differs; [`LoadError::Io`].
pub(super) fn verify(dir: &Path, files: Vec<(&str, &str)>) -> Result<(), LoadError> {
    let mut cache = read_cache(dir);
    let known = |name: &str, checksum: &str| {
        cache.get(name).is_some_and(|seen| Verified::now(&dir.join(name), checksum).is_ok_and(|now| now == *seen))
    };
    let unknown: Vec<_> = files.into_iter().filter(|(name, checksum)| !known(name, checksum)).collect();
    if unknown.is_empty() {
        return Ok(());
    }
    let next = AtomicUsize::new(0);
    let found = Mutex::new(Ok(Vec::new()));
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some((name, checksum)) = unknown.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let checked = check(dir, name, checksum);
                    match (&mut *lock(&found), checked) {
                        (Ok(seen), Ok(now)) => seen.push(((*name).to_owned(), now)),
                        (whole, Err(error)) => {
                            *whole = Err(error);
                            return;
                        }
                        (Err(_), _) => return,
                    }
                }
            });
        }
    });
    let seen = found.into_inner().unwrap_or_else(PoisonError::into_inner)?;
    cache.extend(seen.into_iter().filter_map(|(name, seen)| Some((name, seen?))));
    let json = serde_json::to_vec(&cache).expect("strings and numbers");
    if let Err(error) = write_file(dir, CACHE_FILE, |file| file.write_all(&json)) {
        tracing::debug!(%error, "cannot write {CACHE_FILE}; files will be verified again at the next start");
    }
    Ok(())
}

/// Verifies one file. Returns its metadata from before the read, so that a concurrent change is noticed next time.
fn check(dir: &Path, name: &str, checksum: &str) -> Result<Option<Verified>, LoadError> {
    let path = dir.join(name);
    let file = path.display().to_string();
    let seen = Verified::now(&path, checksum).ok();
    let found = checksum_of_file(&path).map_err(|source| LoadError::Io { file: file.clone(), source })?;
    if found == checksum { Ok(seen) } else { Err(LoadError::Corrupt { file }) }
}

/// BLAKE3 of a file's content, in hexadecimal.
pub(super) fn checksum_of_file(path: &Path) -> io::Result<String> {
    check_regular(path)?;
    let mut file = File::open(path)?;
    let mut hasher = blake3::Hasher::new();
    let mut piece = vec![0; READ_BYTES];
    loop {
        match file.read(&mut piece)? {
            0 => return Ok(hasher.finalize().to_string()),
            read => _ = hasher.update(&piece[..read]),
        }
    }
}

/// Reads the cache. Any error gives an empty one.
fn read_cache(dir: &Path) -> BTreeMap<String, Verified> {
    let text = read_regular(&dir.join(CACHE_FILE), CACHE_BYTES_MAX).ok();
    text.and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_changed_byte_is_found_also_after_the_file_was_verified() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        fs::write(&path, vec![7; READ_BYTES + 1]).unwrap();
        let checksum = checksum_of_file(&path).unwrap();
        let check = || verify(dir.path(), vec![("a", &checksum)]);
        check().unwrap();
        assert!(dir.path().join(CACHE_FILE).is_file());
        check().unwrap();
        let mut bytes = fs::read(&path).unwrap();
        bytes[READ_BYTES] ^= 1;
        fs::write(dir.path().join("b"), &bytes).unwrap();
        fs::rename(dir.path().join("b"), &path).unwrap();
        let error = check().unwrap_err();
        assert!(matches!(&error, LoadError::Corrupt { file } if file.ends_with('a')), "{error}");
    }

    #[test]
    fn a_cache_entry_for_another_checksum_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("a"), b"bytes").unwrap();
        let checksum = checksum_of_file(&dir.path().join("a")).unwrap();
        verify(dir.path(), vec![("a", &checksum)]).unwrap();
        assert_matches!(verify(dir.path(), vec![("a", "00")]), Err(LoadError::Corrupt { .. }));
    }
}
