//! Repairs blobs that were reported as damaged by a peer, by a user's check, or by a check before the node started.
//!
//! A report is not trusted: [`follow`] verifies the blob locally, and then slices or fetches it again if necessary. A
//! blob is checked at most once a minute, however often it is reported.

use std::collections::BTreeMap;
use std::time::Duration;

use coel_base::system::run_blocking;
use coel_store::{BlobId, Blobs, Precision};
use coel_transfer::fetch::Fetcher;
use coel_transfer::sources::Priority;
use tokio::sync::mpsc;
use tokio::time::{Instant, interval, sleep};
use tracing::{debug, info, warn};

use super::blobs::{PartStore, WantedPart};
use crate::catalog::inventory::parts::{ModelPart, PartName};
use crate::catalog::inventory::ranges::disposable;
use crate::catalog::registry::{ModelMeta, ModelRegistry};
use crate::mesh::MeshView;

/// The interval at which the registry is polled for a first model.
const RETRY: Duration = Duration::from_secs(1);
/// The minimum time between two checks of the same blob.
const PAUSE: Duration = Duration::from_secs(60);

/// The node handles that repairs use.
pub struct RepairHandles {
    /// The mesh.
    pub view: MeshView,
    /// The metadata of known models.
    pub registry: ModelRegistry,
    /// Downloads weights.
    pub fetcher: Fetcher,
    /// Slices or fetches the model's parts.
    pub parts: PartStore,
}

/// The last check of a blob.
struct LastCheck {
    at: Instant,
    needs_retry: bool,
}

impl LastCheck {
    fn is_recent(&self) -> bool {
        self.at.elapsed() < PAUSE
    }
}

/// Checks and repairs the blobs that arrive on `damaged`, until the node stops.
pub async fn follow(node: RepairHandles, mut damaged: mpsc::Receiver<BlobId>) {
    let mut checks: BTreeMap<BlobId, LastCheck> = BTreeMap::new();
    let fetcher = node.fetcher.clone();
    let mut due = run_blocking(move || fetcher.unchecked()).await;
    // Blobs cannot be matched to a model until one is known.
    let knows_a_model = || node.registry.find(|_| Some(())).is_some() || node.view.mesh().encoders().next().is_some();
    while !due.is_empty() && !knows_a_model() && !damaged.is_closed() {
        sleep(RETRY).await;
    }
    let mut retry_timer = interval(PAUSE);
    loop {
        let blob = match due.pop() {
            Some(blob) => blob,
            None => tokio::select! {
                reported = damaged.recv() => match reported {
                    Some(blob) => blob,
                    None => return,
                },
                _ = retry_timer.tick() => {
                    let retries = checks.iter().filter(|(_, check)| check.needs_retry && !check.is_recent());
                    due.extend(retries.map(|(blob, _)| *blob));
                    continue;
                }
            },
        };
        checks.retain(|_, check| check.needs_retry || check.is_recent());
        if checks.get(&blob).is_some_and(LastCheck::is_recent) {
            continue;
        }
        let needs_retry = !node.repair_in_any(blob).await;
        checks.insert(blob, LastCheck { at: Instant::now(), needs_retry });
    }
}

impl RepairHandles {
    /// Repairs a blob, trying the sources of each registered model whose manifest lists it. Returns `false` if the
    /// repair must be retried.
    async fn repair_in_any(&self, blob: BlobId) -> bool {
        let state = self.view.mesh();
        let mut is_done = true;
        let of_encoder = state.encoders().flat_map(|(_, it)| it.blobs()).find(|entry| entry.id == blob);
        if let Some(entry) = of_encoder {
            // A blob that fails the check is fetched again as a missing disk replica.
            return self.fetcher.held("an encoder", entry, Blobs::verify).await.is_ok();
        }
        let models: Vec<_> = state.chat_models().collect();
        for model in models {
            match self.registry.get(model) {
                Some(meta) if meta.manifest.blob(&blob).is_none() => {}
                Some(meta) if self.repair(&meta, blob).await => return true,
                // The repair failed, or the model's manifest has yet to arrive.
                _ => is_done = false,
            }
        }
        if is_done {
            debug!(%blob, "a blob that was reported as damaged belongs to no known model");
        }
        is_done
    }

    /// Checks a blob. A damaged one is repaired, or deleted if it is [disposable]. Returns `false` if the repair must
    /// be retried.
    async fn repair(&self, meta: &ModelMeta, blob: BlobId) -> bool {
        let parts = ModelPart::all(&meta.manifest);
        let found = parts.iter().find_map(|part| {
            let (slice, entry) = part.blobs.iter().find(|(_, entry)| entry.id == blob)?;
            Some((&part.name, *slice, *entry))
        });
        let Some((name, slice, entry)) = found else { return true };
        // Slices that were made only for peers are not stored here, so there is nothing to repair.
        let fetcher = self.fetcher.clone();
        if !run_blocking(move || fetcher.is_expected(&blob)).await {
            return true;
        }
        let what = name.to_string();
        match self.fetcher.held(&what, entry, Blobs::verify).await {
            Ok(Some(())) => {
                debug!(what, "a blob that was reported as damaged is intact");
                self.fetcher.note_whole(blob).await;
                return true;
            }
            // The blob is damaged.
            Ok(None) => {}
            Err(error) => {
                warn!(what, %error, "a blob that was found damaged cannot be checked");
                return false;
            }
        }
        let view = &self.view;
        let state = view.mesh();
        let ladder = state.record(meta.id).details.ladder.as_deref();
        if ladder.is_some() && disposable(&meta.manifest, ladder, &view.assigned_share(&state, meta)).contains(&blob) {
            self.parts.note_corruption(entry).await;
            let dropped = self.fetcher.held(&what, entry, |blobs, entry| blobs.discard(&entry.id)).await;
            if dropped.is_ok() {
                self.fetcher.forget(&blob);
            }
            return dropped.is_ok();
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
        let sources = |slice| match &wanted {
            Some(wanted) if meta.sizes.is_ladder() => view.part_sources(&state, meta, &wanted.kind, slice),
            _ => view.blob_sources(&state, meta.id, expert.map(|expert| (expert, slice))),
        };
        let repaired = match &wanted {
            Some(wanted) => self.parts.bring(wanted, &[(slice, entry)], &sources, Priority::Placed).await,
            None => self.fetcher.replace(&what, entry, &sources(slice), Priority::Placed).await,
        };
        match repaired {
            Ok(()) => info!(what, "repaired a damaged blob"),
            Err(ref error) => warn!(what, %error, "a damaged blob cannot be repaired yet"),
        }
        repaired.is_ok()
    }
}
