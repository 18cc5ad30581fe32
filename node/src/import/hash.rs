//! Hashes the parts of a checkpoint on several threads.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::sync_channel;
use std::thread;

use coel_model::weights::internal::digest_part;
use coel_model::weights::parts::Part;
use coel_model::weights::slicing::source::SourceFiles;
use coel_model::weights::slicing::writer::PartError;
use coel_model::weights::slicing::{Digest, ReadAt};
use coel_store::{BlobEntry, BlobHasher};

/// Four threads keep up with an NVMe disk.
const THREADS_MAX: usize = 4;
/// A thread takes consecutive parts up to these bounds, so that its reads are sequential.
const RUN_BYTES: u64 = 64 << 20;
const RUN_PARTS: usize = 256;

struct ExactHash(BlobHasher);

impl Digest for ExactHash {
    type Output = BlobEntry;

    fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    fn finish(self) -> BlobEntry {
        self.0.finish()
    }
}

/// Calls `each` with the exact blob of every part in `order`, roughly in that order, until it fails.
pub(super) fn hash_parts<E: Send>(
    parts: &[Part],
    source: &SourceFiles,
    order: &[usize],
    mut each: impl FnMut(usize, BlobEntry) -> Result<(), E>,
) -> Result<(), PartError<E>> {
    let hash = |&index: &usize| {
        let part = &parts[index];
        let exact = digest_part(source, part, ExactHash(BlobHasher::new()));
        let mut files = part.tensors.chunk_by(|a, b| a.file == b.file);
        files.try_for_each(|tensors| source.check_unchanged(tensors[0].file))?;
        Ok::<_, PartError<E>>((index, exact.map_err(|source| PartError::Slice { part: part.kind.clone(), source })?))
    };
    let mut bytes = 0;
    let ends_run = |index: &usize| {
        bytes = bytes % RUN_BYTES + parts[*index].data_bytes();
        bytes >= RUN_BYTES
    };
    let runs: Vec<_> = order.split_inclusive(ends_run).flat_map(|run| run.chunks(RUN_PARTS)).collect();
    // Even on one core, a second thread hashes while the first waits for the disk.
    let threads = thread::available_parallelism().map_or(1, usize::from).clamp(2, THREADS_MAX);
    let (runs, next, hash) = (&runs, &AtomicUsize::new(0), &hash);
    thread::scope(|scope| {
        let (sender, hashed) = sync_channel::<Result<Vec<(usize, BlobEntry)>, PartError<E>>>(2 * threads);
        for sender in vec![sender; threads.min(runs.len())] {
            scope.spawn(move || {
                // The peers finish last, so uploads to them go first. On Linux this affects only the calling thread.
                #[cfg(target_os = "linux")]
                let _ = rustix::process::nice(7);
                while let Some(run) = runs.get(next.fetch_add(1, Ordering::Relaxed))
                    && sender.send(run.iter().map(hash).collect()).is_ok()
                {}
            });
        }
        for run in hashed {
            run?.into_iter().try_for_each(|(index, exact)| each(index, exact)).map_err(PartError::Sink)?;
        }
        Ok(())
    })
}
