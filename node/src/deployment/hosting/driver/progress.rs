//! Measures loading progress, for users and for the metrics.

use std::sync::atomic::Ordering;
use std::time::Instant;

use coel_store::{BlobEntry, Precision};
use tokio::time::sleep;

use super::super::blobs::{WantedPart, trunk_parts};
use super::super::{COUNT_PERIOD, steps};
use super::Driver;
use crate::catalog::work::{LOADING, TRANSFERRING};

/// Counting visits every expert, so each count is followed by a pause of this many times its duration.
const PAUSE_PER_COUNT: u32 = 100;

/// Byte counts of the assigned weights.
#[derive(Default)]
pub(super) struct Count {
    all: u64,
    /// Bytes that are loaded or downloaded. For the trunk, this includes blobs that were already on disk.
    here: u64,
    /// Bytes that have been read into memory.
    loaded: u64,
    /// Bytes that have been downloaded since the node started.
    arrived: u64,
    has_partial_blob: bool,
}

impl Driver {
    /// Counts progress while `work` runs, and publishes it to the mesh unless the work ends before the first count.
    pub(super) async fn counting<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        let task = self.meta().ok().map(|meta| self.node.imports.foreground(meta.id));
        let is_ladder = self.meta().is_ok_and(|meta| meta.sizes.is_ladder());
        self.trunk_bytes_read.store(0, Ordering::Relaxed);
        let Count { here: before, mut arrived, .. } = self.count();
        let mut pause = COUNT_PERIOD;
        loop {
            tokio::select! {
                done = &mut work => {
                    self.count();
                    return done;
                }
                () = sleep(pause) => {}
            }
            let began = Instant::now();
            let count = self.count();
            pause = (began.elapsed() * PAUSE_PER_COUNT).clamp(COUNT_PERIOD, 4 * COUNT_PERIOD);
            let is_transferring = count.arrived > arrived || count.has_partial_blob;
            arrived = count.arrived;
            let (what, done) = if is_transferring { (TRANSFERRING, count.here) } else { (LOADING, count.loaded) };
            if let Some(task) = &task
                && (!is_ladder || count.loaded < count.all)
            {
                task.set(what, done, count.all);
            }
            // An earlier failure is cleared once weights arrive again.
            if count.here > before {
                self.node.loaded.set_problem(None);
            }
        }
    }

    /// Counts a part of a trunk that is in memory, but not yet in its engine.
    pub(super) fn note_read(&self, part: &WantedPart<'_>) {
        let bytes = part.blobs().unwrap_or_default().iter().map(|(_, blob)| blob.bytes).sum();
        self.trunk_bytes_read.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Records how many of the assigned bytes are loaded, on disk or received.
    pub(super) fn count(&self) -> Count {
        let node = &self.node;
        let held = node.loaded.held();
        let Ok(meta) = self.meta() else { return Count::default() };
        // Count the manifest and the model's files as present, since `meta` was built from them.
        let files = meta.manifest_bytes + meta.manifest.files.iter().map(|file| file.blob.bytes).sum::<u64>();
        let loaded = files + self.trunk_bytes_read.load(Ordering::Relaxed);
        let mut count = Count { all: files, here: files, loaded, ..Count::default() };
        let mut add = |blob: &BlobEntry, is_loaded: bool, is_here: bool| {
            let arrived = node.fetcher.watch().arrived(&blob.id);
            count.all += blob.bytes;
            count.here += if is_here { blob.bytes } else { arrived.unwrap_or(0) };
            count.loaded += if is_loaded { blob.bytes } else { 0 };
            count.arrived += arrived.unwrap_or(0);
            count.has_partial_blob |= !is_here && arrived.is_some_and(|bytes| bytes < blob.bytes);
        };
        for model in self.engines() {
            let serves = node.loaded.stage(model.device).is_some();
            let parts = trunk_parts(&meta, &model.role, model.trunk);
            for (_, blob) in parts.iter().flat_map(|part| part.blobs().unwrap_or_default()) {
                add(blob, serves, serves || node.blobs.has(&blob.id));
            }
        }
        let mut unsliced = 0;
        let assigned = steps::assigned_to(&node.view.mesh(), meta.id, node.view.node()).unwrap_or_default();
        for (expert, precision) in &assigned {
            // A ladder counts as loaded once it serves at any rung. Upgrading it is background work.
            let precision = if meta.sizes.is_ladder() { held.get(expert).unwrap_or(&Precision::Q4) } else { precision };
            let is_held = held.get(expert) == Some(precision);
            let slices = meta.manifest.experts.get(expert);
            match slices.and_then(|slices| meta.sizes.rungs().nesting().blobs(slices, *precision)) {
                Some(blobs) => blobs.into_iter().for_each(|(_, blob)| add(blob, is_held, is_held)),
                None => unsliced += meta.sizes.expert_bytes(*expert, *precision),
            }
        }
        count.all += unsliced;
        node.loaded.set_bytes(count.all, count.here);
        count
    }
}
