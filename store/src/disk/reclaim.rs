//! Lets caches use free disk space until weights or a database need it.
//!
//! A registered cache's bytes count as free space on its file system, and a write that needs the space shrinks the
//! cache first. The registry is process-wide, because all of a process's writers compete for the same space.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};

use coel_os::file::{Space, Stamp};
use coel_os::sync::lock;

use super::room::WEIGHTS_RESERVE_BYTES;

/// Caches leave `1 / FREE_PARTS` of a file system to other programs, up to `FREE_BYTES_MAX`.
const FREE_PARTS: u64 = 20;
const FREE_BYTES_MAX: u64 = 2 << 30;

/// Files that may be deleted at any time.
pub trait Reclaimable: Send + Sync {
    fn bytes(&self) -> u64;
    /// Deletes at least `bytes`, or everything.
    fn reclaim(&self, bytes: u64);
}

static CACHES: Mutex<Vec<(PathBuf, Weak<dyn Reclaimable>)>> = Mutex::new(Vec::new());

/// Registers the cache in `folder` until it is dropped.
pub fn register_cache(folder: &Path, cache: &Arc<dyn Reclaimable>) {
    let mut caches = lock(&CACHES);
    caches.retain(|(other, cache)| other != folder && cache.strong_count() > 0);
    caches.push((folder.to_owned(), Arc::downgrade(cache)));
}

/// The non-empty caches on the file system of `folder`.
fn caches_beside(folder: &Path) -> impl Iterator<Item = Arc<dyn Reclaimable>> {
    let device = |path: &Path| Stamp::of(path).ok().map(|stamp| stamp.device);
    let caches = lock(&CACHES).clone();
    caches.into_iter().filter_map(move |(path, cache)| {
        cache.upgrade().filter(|cache| cache.bytes() > 0 && device(&path) == device(folder))
    })
}

/// `measured`, as it would be without caches.
pub(super) fn without_caches(folder: &Path, measured: Space) -> Space {
    let bytes = caches_beside(folder).map(|cache| cache.bytes()).sum::<u64>().min(measured.used_bytes);
    let available_bytes = measured.available_bytes.saturating_add(bytes);
    Space { used_bytes: measured.used_bytes - bytes, available_bytes, ..measured }
}

/// Shrinks caches until `bytes` are really free in `folder`.
pub fn reclaim_space(folder: &Path, bytes: u64) {
    for cache in caches_beside(folder) {
        match coel_os::file::space(folder) {
            Ok(found) if found.total_bytes > 0 && found.available_bytes < bytes => {
                cache.reclaim(bytes - found.available_bytes);
            }
            _ => return,
        }
    }
}

/// The largest total size that a registered cache in `folder` may have.
pub fn cache_room_bytes(folder: &Path) -> u64 {
    match super::space::space(folder) {
        Ok(found) if found.total_bytes > 0 => {
            let kept_free = (found.total_bytes / FREE_PARTS).clamp(2 * WEIGHTS_RESERVE_BYTES, FREE_BYTES_MAX);
            found.available_bytes.saturating_sub(kept_free)
        }
        _ => u64::MAX,
    }
}
