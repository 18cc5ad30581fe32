//! A node that only stores weights: it keeps each model exactly, as much of it as its disk budget holds, and computes nothing.
//!
//! Exact weights come first, because any slice can be made of them. Where no peer has them any more, slices are kept. Invariant: what is
//! rarest among the other members is fetched first, so that a small disk is of the greatest use.

use std::cmp::Reverse;

use coel_store::internal::MeshState;
use coel_store::{BlobEntry, Precision, Slice};
use futures::{StreamExt, stream};
use tokio::time::sleep;
use tracing::debug;

use super::blobs::WantedPart;
use super::{COUNT_PERIOD, HostingError, HostingHandles};
use crate::catalog::registry::ModelMeta;
use crate::catalog::work::TRANSFERRING;
use crate::config::Size;
use coel_transfer::fetch::FetchError;
use coel_transfer::sources::{Likelihood, Priority};

impl HostingHandles {
    /// One pass towards a copy of everything.
    pub(super) async fn store(&self) -> Result<(), HostingError> {
        let (Some(meta), state) = (self.obtain().await?, &self.view.mesh()) else { return Ok(()) };
        self.take_inventory(&meta).await;
        let trunk = meta.manifest.trunk.iter().map(|part| Ok(WantedPart::trunk(part, Precision::Exact)));
        let experts = meta.manifest.experts.keys().map(|&expert| WantedPart::expert(&meta, expert, Precision::Exact));
        let mut missing = Vec::new();
        let (mut all, mut here) = (0, 0);
        for part in trunk.chain(experts) {
            let part = part?;
            let exact = part.blobs()?.into_iter().map(|(_, entry)| entry).next();
            let Some(exact) = exact else { continue };
            all += exact.bytes;
            if self.parts.has(exact).await {
                here += exact.bytes;
            } else {
                missing.push((self.others_with(state, &meta, &part), part, exact));
            }
        }
        self.loaded.set_bytes(all, here);
        missing.sort_by_key(|(others, _, exact)| (*others, Reverse(exact.bytes)));
        let is_bounded = self.blobs.usage().budget_bytes.is_some() && !missing.is_empty();
        let _turn = if is_bounded { Some(self.parts.storing_turn().await) } else { None };
        let mut room = self.blobs.usage().room_bytes().unwrap_or(u64::MAX);
        missing.retain(|(_, _, exact)| {
            let fits = exact.bytes <= room;
            room -= if fits { exact.bytes } else { 0 };
            fits
        });
        if missing.is_empty() {
            return Ok(());
        }
        let bytes: u64 = missing.iter().map(|(_, _, exact)| exact.bytes).sum();
        debug!(parts = missing.len(), bytes = %Size(bytes), "storing weights for the other nodes");
        let coming: Vec<_> = missing.iter().map(|(_, _, exact)| exact.id).collect();
        let fetches: Vec<_> =
            missing.into_iter().map(|(_, part, exact)| self.copy(state, &meta, part, exact)).collect();
        let count = async {
            let task = self.imports.background(meta.id);
            loop {
                sleep(COUNT_PERIOD).await;
                let arrived: u64 = coming.iter().map(|blob| self.arrived(blob)).sum();
                task.set(TRANSFERRING, arrived, bytes);
                self.loaded.set_bytes(all, here + arrived);
            }
        };
        // A part that nobody has any more keeps no other one waiting.
        let copied: Vec<_> = tokio::select! {
            copied = stream::iter(fetches).buffer_unordered(self.fetches_max()).collect() => copied,
            () = count => unreachable!("it counts until the rest is done"),
        };
        self.take_inventory(&meta).await;
        copied.into_iter().collect()
    }

    /// How many other members are known to have the part exactly.
    fn others_with(&self, state: &MeshState, meta: &ModelMeta, part: &WantedPart<'_>) -> usize {
        let sources = self.view.blob_sources(state, meta.id, part.expert.map(|expert| (expert, Slice::Exact)));
        sources.iter().filter(|source| source.likelihood <= Likelihood::Complete).count()
    }

    /// Gets a part's exact weights here, or its slices where nobody has more.
    async fn copy(
        &self,
        state: &MeshState,
        meta: &ModelMeta,
        part: WantedPart<'_>,
        exact: &BlobEntry,
    ) -> Result<(), HostingError> {
        let sources = |slice| self.view.blob_sources(state, meta.id, part.expert.map(|expert| (expert, slice)));
        match self.parts.bring(&part, &[(Slice::Exact, exact)], &sources, Priority::Finer).await {
            Err(error @ (FetchError::NoSource { .. } | FetchError::Lost { .. })) => {
                let sliced = part.at(Precision::Q8);
                let Ok(slices) = sliced.blobs() else { return Err(error.into()) };
                Ok(self.parts.bring(&sliced, &slices, &sources, Priority::Finer).await?)
            }
            copied => Ok(copied?),
        }
    }
}
