//! Fetches the disk replicas of a model's blobs that the [census](crate::mesh::weights::census) assigns to this node.
//!
//! Copying reads only from peers, evicts nothing, and yields to loads and imports. The download task paces it on a
//! link or disk that requests need.

use std::time::Duration;

use coel_base::system::run_blocking;
use coel_placement::size::Size;
use coel_store::{BlobEntry, ModelId, Slice, spare_room_bytes};
use coel_transfer::fetch::FetchError;
use coel_transfer::sources::Priority;
use futures::future::join_all;
use tokio::time::sleep;
use tracing::{debug, info, warn};

use super::ModelHosting;
use crate::catalog::inventory::parts::{ModelPart, PartName};
use crate::catalog::registry::ModelMeta;
use crate::mesh::weights::census::Census;

/// Copying starts once no member has loaded weights for this long. A load may make the copy unnecessary, and adverts
/// take time to arrive.
const SETTLE: Duration = Duration::from_secs(10);
/// The longest pause after a failure.
const RETRY_MAX: Duration = Duration::from_secs(600);
/// The size of a batch, after which the mesh is checked again. A larger blob is a batch of its own.
const BATCH_BYTES: u64 = 32 << 20;
const BATCH_BLOBS: usize = 32;
/// The number of failed batches after which the rest is postponed. Each failure leaves partial files.
const FAILURES_MAX: usize = 3;

/// Why a share was not copied completely.
#[derive(Debug, thiserror::Error)]
enum CopyError {
    #[error("the disk has no room to spare")]
    NoRoom,
    #[error(transparent)]
    Fetch(FetchError),
}

/// The slices that this node has yet to fetch, each with its part's index in [`ModelPart::all`].
fn share(census: &Census, model: ModelId) -> &[(usize, Slice)] {
    census.plan.models.get(&model).map(|plan| plan.fetch.as_slice()).unwrap_or_default()
}

impl ModelHosting {
    /// Copies this node's share for as long as the model is registered. A store-only node skips this, because it
    /// fetches everything anyway.
    pub(super) async fn keep_copies(&self, model: ModelId) {
        if self.offer.get().store_only {
            return;
        }
        let mut census = self.view.watch_census();
        let mut pause = SETTLE;
        while census.wait_for(|census| !share(census, model).is_empty()).await.is_ok() {
            let marker_before = self.load_marker();
            sleep(pause).await;
            let Some(meta) = self.registry.get(model) else { continue };
            let _turn = self.parts.storing_turn().await;
            let copied = self.copy_share(&meta, marker_before).await;
            self.take_inventory(&meta).await;
            // Ignore a failure if the share is now empty, which happens when its sources go offline.
            let copied = if share(&*self.view.take_census().await, model).is_empty() { Ok(()) } else { copied };
            // Warn once, on the second failure in a row.
            match copied.as_ref().map_err(CopyError::to_string) {
                Err(why) if pause == 2 * SETTLE => warn!(%model, why, "cannot copy a model to this disk; retrying"),
                Err(why) => debug!(%model, why, "cannot copy a model to this disk"),
                Ok(()) => {}
            }
            pause = if copied.is_ok() { SETTLE } else { RETRY_MAX.min(2 * pause) };
        }
    }

    /// A number that changes while any member loads any model.
    fn load_marker(&self) -> u64 {
        let state = self.view.mesh();
        let members = state.models.keys().flat_map(|model| self.view.members_of(*model).into_values());
        members.flat_map(|member| [member.bytes_assigned, member.bytes_held]).fold(state.loads, u64::wrapping_add)
    }

    /// Whether a model that no node serves yet is being loaded. [`Self::load_marker`] can miss this, because one large
    /// part may take longer than [`SETTLE`].
    fn is_loading(&self) -> bool {
        let state = self.view.mesh();
        state.models.keys().map(|model| self.view.members_of(*model)).any(|members| {
            members.values().all(|member| !member.is_ready && member.problem.is_none())
                && members.values().any(|member| member.bytes_held < member.bytes_assigned)
        })
    }

    /// Fetches the share until it is complete or the [load marker](Self::load_marker) changes.
    async fn copy_share(&self, meta: &ModelMeta, marker_before: u64) -> Result<(), CopyError> {
        let census = self.view.take_census().await;
        let parts = ModelPart::all(&meta.manifest);
        // In reverse order, because batches are taken from the end.
        let mut remaining = Vec::new();
        for &(index, slice) in share(&census, meta.id).iter().rev() {
            let part = &parts[index];
            remaining.extend(part.blobs.iter().filter(|(it, _)| *it == slice).map(|&(_, blob)| (part, slice, blob)));
        }
        let mut faults = Vec::new();
        let mut copied_bytes = 0;
        while !remaining.is_empty() && faults.len() < FAILURES_MAX {
            let now = self.view.take_census().await;
            let is_wanted = now.facts.replicas == census.facts.replicas
                && now.facts.models == census.facts.models
                && now.facts.disks.contains_key(&self.view.node());
            if !is_wanted || self.load_marker() != marker_before || self.is_loading() || self.imports.is_running() {
                return Ok(());
            }
            let mut batch = Vec::new();
            let mut bytes = 0;
            while bytes < BATCH_BYTES
                && batch.len() < BATCH_BLOBS
                && let Some((part, slice, blob)) =
                    remaining.pop_if(|(_, _, blob)| bytes == 0 || blob.bytes <= BATCH_BYTES)
            {
                bytes += blob.bytes;
                batch.push(self.copy_blob(meta.id, part, slice, blob));
            }
            let blobs = self.blobs.clone();
            if run_blocking(move || spare_room_bytes(&blobs)).await < bytes {
                return Err(CopyError::NoRoom);
            }
            faults.extend(join_all(batch).await.into_iter().find_map(Result::err));
            copied_bytes += bytes;
        }
        if faults.is_empty() && copied_bytes > 0 {
            let model = self.view.mesh().record(meta.id).registration.name.clone();
            info!(model, size = %Size(copied_bytes), "copied weights to this disk, as a replica");
        }
        faults.pop().map_or(Ok(()), |fault| Err(CopyError::Fetch(fault)))
    }

    async fn copy_blob(
        &self,
        model: ModelId,
        part: &ModelPart<'_>,
        slice: Slice,
        blob: &BlobEntry,
    ) -> Result<(), FetchError> {
        let (_, origin) = part.origin(slice);
        let _claim = self.parts.claim(&origin.id).await;
        if self.parts.has(blob).await {
            return Ok(());
        }
        let expert = if let PartName::Expert(expert) = part.name { Some((expert, slice)) } else { None };
        let peers = self.view.blob_peers(&self.view.mesh(), model, expert);
        self.fetcher.replace(&part.name.to_string(), blob, &peers, Priority::Finer).await
    }
}
