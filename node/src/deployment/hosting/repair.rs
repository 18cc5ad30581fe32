//! Repairs blobs that were found damaged: by a peer, by a person's check, or by one before the node was started.
//!
//! Owns [`follow`]. Anybody's word is only a reason to look: the blob is read and checked here, and what is bad of it is made again or
//! fetched. A blob that is whole is not looked at again for a while, however often it is complained of.

use std::collections::BTreeMap;
use std::time::Duration;

use coel_store::{BlobId, Blobs, Precision};
use tokio::sync::mpsc;
use tokio::time::{Instant, interval, sleep};
use tracing::{debug, info, warn};

use super::blobs::{PartStore, WantedPart};
use crate::base::system::run_blocking;
use crate::catalog::inventory::parts::{ModelPart, PartName};
use crate::catalog::inventory::ranges::disposable;
use crate::catalog::registry::{ModelMeta, ModelRegistry};
use crate::mesh::MeshView;
use coel_transfer::fetch::Fetcher;
use coel_transfer::sources::Priority;

/// Pause before it is asked again which model there is.
const RETRY: Duration = Duration::from_secs(1);
/// How long a blob that was looked at is left alone.
const PAUSE: Duration = Duration::from_secs(60);

/// What repairs need of the node.
pub struct RepairHandles {
    /// The mesh.
    pub view: MeshView,
    /// Models without tensors.
    pub registry: ModelRegistry,
    /// Weights from peers.
    pub fetcher: Fetcher,
    /// Parts of the model, made here or fetched.
    pub parts: PartStore,
}

/// Looks at what is `damaged` until the node stops.
pub async fn follow(node: RepairHandles, mut damaged: mpsc::Receiver<BlobId>) {
    // When each was looked at, and whether it has to be again.
    let mut seen: BTreeMap<BlobId, (Instant, bool)> = BTreeMap::new();
    let fetcher = node.fetcher.clone();
    let mut due = run_blocking(move || fetcher.unchecked()).await;
    // Which model they are of is known once it is served.
    while !due.is_empty() && node.registry.find(|_| Some(())).is_none() && !damaged.is_closed() {
        sleep(RETRY).await;
    }
    let mut again = interval(PAUSE);
    loop {
        let blob = match due.pop() {
            Some(blob) => blob,
            None => tokio::select! {
                told = damaged.recv() => match told {
                    Some(blob) => blob,
                    None => return,
                },
                _ = again.tick() => {
                    let open = seen.iter().filter(|(_, (at, is_open))| *is_open && at.elapsed() >= PAUSE);
                    due.extend(open.map(|(blob, _)| *blob));
                    continue;
                }
            },
        };
        seen.retain(|_, (at, open)| *open || at.elapsed() < PAUSE);
        if seen.get(&blob).is_some_and(|(at, _)| at.elapsed() < PAUSE) {
            continue;
        }
        let is_open = !node.repair_in_any(blob).await;
        seen.insert(blob, (Instant::now(), is_open));
    }
}

impl RepairHandles {
    /// Repairs a blob from the sources of any registered model that has it. Returns whether nothing is left to do.
    async fn repair_in_any(&self, blob: BlobId) -> bool {
        let mut is_done = true;
        for model in self.view.mesh().models.keys() {
            match self.registry.get(*model) {
                Some(meta) if meta.manifest.blob(&blob).is_none() => {}
                Some(meta) if self.repair(&meta, blob).await => return true,
                // The repair failed, or the model's manifest has yet to arrive.
                _ => is_done = false,
            }
        }
        if is_done {
            debug!(%blob, "a blob of no known model is said to be damaged");
        }
        is_done
    }

    /// Checks a blob and repairs it, or deletes it if it is [disposable]. Returns whether nothing is left to do.
    async fn repair(&self, meta: &ModelMeta, blob: BlobId) -> bool {
        let parts = ModelPart::all(&meta.manifest);
        let found = parts.iter().find_map(|part| {
            let (slice, entry) = part.blobs.iter().find(|(_, entry)| entry.id == blob)?;
            Some((&part.name, *slice, *entry))
        });
        let Some((name, slice, entry)) = found else { return true };
        // Slices that were made for others do not lie here: there is nothing to repair.
        let fetcher = self.fetcher.clone();
        if !run_blocking(move || fetcher.is_expected(&blob)).await {
            return true;
        }
        let what = name.to_string();
        match self.fetcher.held(&what, entry, Blobs::verify).await {
            Ok(Some(())) => {
                debug!(what, "it is whole");
                self.fetcher.note_whole(blob).await;
                return true;
            }
            Ok(None) => {}
            Err(error) => {
                warn!(what, %error, "a blob that was found damaged cannot be checked");
                return false;
            }
        }
        let view = self.view.for_model(meta.id);
        let state = view.mesh();
        let ladder = state.record(meta.id).details.ladder.as_deref();
        if ladder.is_some() && disposable(&meta.manifest, ladder, &view.assigned_share(&state, meta)).contains(&blob) {
            let dropped = self.fetcher.held(&what, entry, |blobs, entry| blobs.discard(&entry.id)).await;
            return dropped.inspect(|_| self.fetcher.forget(&blob)).is_ok();
        }
        let expert = if let PartName::Expert(expert) = name { Some(*expert) } else { None };
        let trunk = |name: &String| meta.manifest.trunk.iter().find(|part| part.name == *name);
        let wanted = match name {
            PartName::File(_) => None,
            PartName::Trunk(name) => {
                trunk(name).map(|part| WantedPart::trunk(part, Precision::Exact).in_model(&meta.manifest))
            }
            PartName::Expert(expert) => WantedPart::expert(meta, *expert, Precision::Exact).ok(),
        };
        let sources = |slice| match wanted.as_ref().filter(|_| meta.sizes.is_ladder()) {
            Some(wanted) => view.part_sources(&state, meta, &wanted.kind, slice),
            None => view.blob_sources(&state, meta.id, expert.map(|expert| (expert, slice))),
        };
        let repaired = match &wanted {
            Some(wanted) => self.parts.bring(wanted, &[(slice, entry)], &sources, Priority::Placed).await,
            None => self.fetcher.replace(&what, entry, &sources(slice), Priority::Placed).await,
        };
        match repaired {
            Ok(()) => info!(what, "a damaged blob is repaired"),
            Err(ref error) => warn!(what, %error, "a damaged blob cannot be repaired yet"),
        }
        repaired.is_ok()
    }
}
