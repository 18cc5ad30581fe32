//! Fills the disk of a store-only node, which keeps as much of each model as its budget holds and computes nothing.
//!
//! It prefers exact weights, because any slice can be made from them, and keeps slices if no peer has the exact
//! weights. Parts are fetched rarest first, so that a small disk is most useful. For a ladder it keeps the lowest rung.

use std::cmp::Reverse;

use coel_placement::size::Size;
use coel_store::{BlobEntry, MeshState, Precision};
use coel_transfer::fetch::FetchError;
use coel_transfer::sources::{Likelihood, Priority};
use tracing::debug;

use super::blobs::WantedPart;
use super::{HostingError, ModelHosting};
use crate::catalog::inventory::parts::{slice_of, stored_precision};
use crate::catalog::registry::ModelMeta;

/// A part that this node lacks.
struct Missing<'a> {
    part: WantedPart<'a>,
    blob: &'a BlobEntry,
    /// The number of other members that have it.
    holders: usize,
}

impl ModelHosting {
    /// Runs one pass that fetches the missing parts that fit.
    pub(super) async fn store(&self) -> Result<(), HostingError> {
        let meta = self.obtain().await?;
        let state = &self.view.mesh();
        let Some(meta) = meta else { return Ok(()) };
        self.take_inventory(&meta).await;
        let stored = stored_precision(&meta.manifest);
        let trunk = meta.manifest.trunk.iter().map(|part| Ok(WantedPart::trunk(part, stored).in_model(&meta.manifest)));
        let experts = meta.manifest.experts.keys().map(|&expert| WantedPart::expert(&meta, expert, stored));
        let mut missing = Vec::new();
        let mut total_bytes = 0;
        let mut held_bytes = 0;
        for part in trunk.chain(experts) {
            let part = part?;
            let Some((_, blob)) = part.blobs()?.pop() else { continue };
            total_bytes += blob.bytes;
            if self.parts.has(blob).await {
                held_bytes += blob.bytes;
            } else {
                let holders = self.others_with(state, &meta, &part);
                missing.push(Missing { part, blob, holders });
            }
        }
        self.loaded.set_bytes(total_bytes, held_bytes);
        missing.sort_by_key(|it| (it.holders, Reverse(it.blob.bytes)));
        let is_bounded = self.blobs.usage().budget_bytes.is_some() && !missing.is_empty();
        let _turn = if is_bounded { Some(self.parts.storing_turn().await) } else { None };
        let mut room = self.blobs.usage().room_bytes().unwrap_or(u64::MAX);
        missing.retain(|Missing { blob, .. }| {
            let fits = blob.bytes <= room;
            if fits {
                room -= blob.bytes;
            }
            fits
        });
        if missing.is_empty() {
            return Ok(());
        }
        let bytes: u64 = missing.iter().map(|it| it.blob.bytes).sum();
        debug!(parts = missing.len(), bytes = %Size(bytes), "storing weights for the other nodes");
        let coming: Vec<_> = missing.iter().map(|it| it.blob.id).collect();
        let fetches: Vec<_> = missing.into_iter().map(|it| self.copy(state, &meta, it.part, it.blob)).collect();
        let count_arrived = || {
            let arrived: u64 = coming.iter().map(|blob| self.arrived(blob)).sum();
            self.loaded.set_bytes(total_bytes, held_bytes + arrived);
            arrived
        };
        // A part without a source must not block the others.
        let copied = self.fetch_with_progress(meta.id, fetches, bytes, count_arrived).await;
        self.take_inventory(&meta).await;
        copied.into_iter().collect()
    }

    /// The number of other members that are known to have the part at its precision.
    fn others_with(&self, state: &MeshState, meta: &ModelMeta, part: &WantedPart<'_>) -> usize {
        let sources =
            self.view.blob_sources(state, meta.id, part.expert.map(|expert| (expert, slice_of(part.precision))));
        sources.iter().filter(|source| source.likelihood <= Likelihood::Complete).count()
    }

    /// Fetches a part's blob, or its slices if no source has the exact weights.
    async fn copy(
        &self,
        state: &MeshState,
        meta: &ModelMeta,
        part: WantedPart<'_>,
        blob: &BlobEntry,
    ) -> Result<(), HostingError> {
        let sources = |slice| {
            if meta.sizes.is_ladder() {
                self.view.part_sources(state, meta, &part.kind, slice)
            } else {
                self.view.blob_sources(state, meta.id, part.expert.map(|expert| (expert, slice)))
            }
        };
        match self.parts.bring(&part, &[(slice_of(part.precision), blob)], &sources, Priority::Finer).await {
            Err(error @ (FetchError::NoSource { .. } | FetchError::Lost { .. })) if !meta.sizes.is_ladder() => {
                let sliced = part.at(Precision::Q8);
                let Ok(slices) = sliced.blobs() else { return Err(error.into()) };
                Ok(self.parts.bring(&sliced, &slices, &sources, Priority::Finer).await?)
            }
            copied => Ok(copied?),
        }
    }
}
