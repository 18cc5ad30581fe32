//! Brings parts of the model to the disk for a reader other than the engines, such as training.

use std::sync::atomic::{AtomicU64, Ordering};

use coel_store::{BlobEntry, BlobError, Blobs, Pinned};
use coel_transfer::exact::verify_table;
use coel_transfer::sources::Priority;
use futures::{StreamExt, TryStreamExt, stream};

use super::{HostingError, ModelHosting, WantedPart};
use crate::catalog::registry::ModelMeta;

/// The bytes verified so far, and the total.
#[derive(Debug, Default)]
pub(crate) struct DiskProgress {
    pub done: AtomicU64,
    pub total: AtomicU64,
}

impl ModelHosting {
    /// Fetches the missing blobs of `parts` within the quota, and verifies all of them. They stay pinned on disk until
    /// the result is dropped.
    pub(crate) async fn keep_on_disk(
        &self,
        meta: &ModelMeta,
        parts: &[&WantedPart<'_>],
        progress: &DiskProgress,
    ) -> Result<Pinned, HostingError> {
        let mut ids = Vec::new();
        for part in parts {
            for (_, blob) in part.blobs()? {
                ids.push(blob.id);
                progress.total.fetch_add(blob.bytes, Ordering::Relaxed);
            }
        }
        let pinned = self.blobs.pin(ids);
        let _unpaced = self.fetcher.unpaced();
        // Verification is CPU-bound, so it runs one part at a time. Only downloads run concurrently.
        let checks = tokio::sync::Semaphore::new(1);
        let fetches: Vec<_> = parts.iter().map(|part| self.fetch_verified(meta, part, &checks, progress)).collect();
        let largest = meta.sizes.largest_expert_bytes(coel_store::Precision::Exact);
        let at_once = if self.disk_is_tight(largest) { 1 } else { self.fetches_max() };
        stream::iter(fetches).buffer_unordered(at_once).try_collect::<()>().await?;
        Ok(pinned)
    }

    async fn fetch_verified(
        &self,
        meta: &ModelMeta,
        part: &WantedPart<'_>,
        checks: &tokio::sync::Semaphore,
        progress: &DiskProgress,
    ) -> Result<(), HostingError> {
        let blobs = part.blobs()?;
        let verify: fn(&Blobs, &BlobEntry) -> Result<(), BlobError> =
            if part.is_table() { verify_table } else { Blobs::verify };
        // The first check may find damage, which the second fetch repairs.
        for _ in 0..2 {
            // Use a low priority, so that downloads for serving go first.
            self.hold_at(part, &self.view.mesh(), meta, Priority::Finer).await?;
            let _turn = checks.acquire().await;
            let mut is_sound = true;
            for (_, blob) in &blobs {
                is_sound &= self.fetcher.held(&part.what, blob, verify).await?.is_some();
            }
            if is_sound {
                progress.done.fetch_add(blobs.iter().map(|(_, blob)| blob.bytes).sum(), Ordering::Relaxed);
                return Ok(());
            }
        }
        Err(HostingError::load(&part.what, "its weights are damaged again after a repair; check this node's disk"))
    }
}
