//! Hashes the parts of a checkpoint on several threads.

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::sync_channel;
use std::time::Instant;
use std::{io, thread};

use coel_os::page_cache::read_uncached;
use coel_store::BlobEntry;
use coel_weights::parts::Part;
use coel_weights::slicing::writer::PartError;
use coel_weights::slicing::{ReadAt, SourceFiles, digest_part};
use serde_json::Value;

use super::ahead::Ahead;

/// Four threads keep up with an NVMe disk.
const THREADS_MAX: usize = 4;
/// A thread takes consecutive parts up to these bounds, so that its reads are sequential.
const RUN_BYTES: u64 = 64 << 20;
const RUN_PARTS: usize = 256;

/// The read rate, in bytes per second, above which hashing bypasses the page cache. On such a disk, filling the cache
/// costs more than reading the file a second time when the model loads. SATA disks are slower than this.
const FAST_DISK: f64 = 8e8;
/// After this many slow reads, a thread switches to the page cache, which reads ahead, and spares the disk a second
/// read of weights that were not preloaded.
const SLOW_READS_MAX: u32 = 256;

/// Opens `path` again, unless the file that `origin` identifies has been replaced.
fn reopen(path: &Path, origin: &Value) -> Option<File> {
    let opened = File::open(path).ok()?;
    (SourceFiles::open(&[path.to_owned()]).ok()?.origin()[0] == *origin).then_some(opened)
}

/// One thread's reads, which bypass the page cache on a fast disk.
struct Reader<'a> {
    source: &'a SourceFiles,
    paths: &'a [PathBuf],
    origin: Value,
    open: RefCell<Option<(usize, File)>>,
    /// The number of slow reads so far, or `None` once a read was fast. One fast read proves that the disk is fast,
    /// whereas a slow one may only have waited for a core.
    slow_reads: Cell<Option<u32>>,
}

impl ReadAt for Reader<'_> {
    fn read_at(&self, file: usize, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let mut open = self.open.borrow_mut();
        if open.as_ref().is_none_or(|(index, _)| *index != file) {
            *open = reopen(&self.paths[file], &self.origin[file]).map(|opened| (file, opened));
        }
        let began = Instant::now();
        let slow_reads = self.slow_reads.get();
        let may_bypass_cache = slow_reads.is_none_or(|count| count < SLOW_READS_MAX);
        if let Some((_, opened)) = &*open
            && may_bypass_cache
        {
            let was_read = read_uncached(opened, offset, into)?;
            if was_read {
                let fast_disk_bytes = began.elapsed().as_secs_f64() * FAST_DISK;
                let is_slow = (into.len() as f64) < fast_disk_bytes;
                self.slow_reads.set(if is_slow { slow_reads.map(|count| count + 1) } else { None });
                return Ok(());
            }
        }
        self.source.read_at(file, offset, into)
    }
}

/// Hashes the exact weights of the parts listed in `order`, roughly in that order, and passes each result to `each`.
/// Stops at the first error. `ahead` keeps the bytes that are needed next.
pub(super) fn hash_parts<E: Send>(
    parts: &[Part],
    source: &SourceFiles,
    paths: &[PathBuf],
    order: &[usize],
    ahead: &Ahead,
    mut each: impl FnMut(usize, BlobEntry) -> Result<(), E>,
) -> Result<(), PartError<E>> {
    let hash = |reader: &Reader<'_>, index: usize| {
        let part = &parts[index];
        let exact = digest_part(reader, part, ahead.digest(index, part));
        for tensors in part.tensors.chunk_by(|a, b| a.file == b.file) {
            source.check_unchanged(tensors[0].file)?;
        }
        let exact = exact.map_err(|source| PartError::Slice { part: part.kind.clone(), source })?;
        Ok::<_, PartError<E>>((index, exact))
    };
    // A run ends with each part that takes the running total to or past a multiple of `RUN_BYTES`.
    let mut bytes = 0;
    let ends_run = |index: &usize| {
        bytes = bytes % RUN_BYTES + parts[*index].data_bytes();
        bytes >= RUN_BYTES
    };
    let runs: Vec<_> = order.split_inclusive(ends_run).flat_map(|run| run.chunks(RUN_PARTS)).collect();
    // Even on one core, a second thread hashes while the first waits for the disk.
    let threads = thread::available_parallelism().map_or(1, usize::from).clamp(2, THREADS_MAX);
    let runs = &runs;
    let next = &AtomicUsize::new(0);
    let hash = &hash;
    thread::scope(|scope| {
        let (sender, hashed) = sync_channel::<Result<Vec<(usize, BlobEntry)>, PartError<E>>>(2 * threads);
        // The vector takes the original sender too, so `hashed` ends when the threads have finished.
        for sender in vec![sender; threads.min(runs.len())] {
            scope.spawn(move || {
                coel_os::priority::lower_by(ahead.hashing_nice());
                let reader = Reader {
                    source,
                    paths,
                    origin: source.origin(),
                    open: RefCell::new(None),
                    slow_reads: Cell::new(Some(0)),
                };
                while let Some(run) = runs.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let blobs = run.iter().map(|index| hash(&reader, *index)).collect();
                    if sender.send(blobs).is_err() {
                        break;
                    }
                }
            });
        }
        for run in hashed {
            run?.into_iter().try_for_each(|(index, exact)| each(index, exact)).map_err(PartError::Sink)?;
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_file_is_not_reopened() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["weights", "download"].map(|name| dir.path().join(name));
        std::fs::write(&paths[0], "old").unwrap();
        std::fs::write(&paths[1], "newer").unwrap();
        let origin = SourceFiles::open(&paths).unwrap().origin();
        assert!(reopen(&paths[0], &origin[0]).is_some());
        std::fs::rename(&paths[1], &paths[0]).unwrap();
        assert!(reopen(&paths[0], &origin[0]).is_none());
    }
}
