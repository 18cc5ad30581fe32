//! Holds a model's weights in memory across a change of this node's layers, so that new engines need not read them.
//!
//! A CPU's engine uses blobs in place, so those of the layers that stay outlive it as [preloaded](Preload) blobs. Those
//! of new layers are read ahead into unused memory, while the old layout serves.
//!
//! Invariants: a blob counts either in the model's occupancy or as preloaded, and preloaded blobs only borrow memory. A
//! blob that has to give way is read from disk, as at any load.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coel_base::system::run_blocking;
use coel_os::mapping::Resident;
use coel_os::sync::lock;
use coel_placement::Allowance;
use coel_placement::budget::LOADS_MAX;
use coel_placement::encoders::memory::Accounts;
use coel_placement::size::Size;
use coel_store::{BlobEntry, BlobId, Layout, Preload, PreloadGuard};
use futures::{StreamExt, stream};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{debug, info};

use super::ModelHosting;
use super::blobs::WantedPart;
use super::loans::{Aside, Loans};
use super::preload::{blob_ids, fit};

/// The longest wait for a KV pool to shrink. A long request can keep it from doing so.
const SHRINK_WAIT: Duration = Duration::from_secs(2);

/// One model's blobs that wait for its next engines.
pub(super) struct Carryover {
    preload: Preload,
    loans: Loans,
    allowance: watch::Receiver<Allowance>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Set while a change is under way.
    guard: Option<PreloadGuard>,
    /// The blobs that may be preloaded for it.
    ids: BTreeSet<BlobId>,
    /// The blobs of engines that are stopping. The model's occupancy still includes them.
    retained: Vec<(BlobId, Arc<Resident>)>,
}

/// The blobs that loading `part` reads into memory.
fn read_blobs<'a>(part: &WantedPart<'a>) -> Vec<&'a BlobEntry> {
    let blobs = if part.is_table() { Vec::new() } else { part.blobs().unwrap_or_default() };
    blobs.into_iter().map(|(_, blob)| blob).collect()
}

impl Carryover {
    pub fn new(preload: Preload, loans: Loans, allowance: watch::Receiver<Allowance>) -> Self {
        Self { preload, loans, allowance, state: Mutex::default() }
    }

    /// Begins a change that needs the blobs `ids`, and frees those that only an earlier change needed.
    async fn begin(&self, ids: BTreeSet<BlobId>) {
        let outdated = {
            let mut state = lock(&self.state);
            state.guard.get_or_insert_with(|| self.preload.enable());
            let outdated = &state.ids - &ids;
            state.ids = ids;
            outdated
        };
        let preload = self.preload.clone();
        run_blocking(move || preload.discard(&outdated)).await;
    }

    /// Retains the blobs of `parts` that the engines use. Call it just before they stop.
    pub async fn retain(&self, parts: &[WantedPart<'_>]) {
        let blobs: Vec<&BlobEntry> = parts.iter().flat_map(read_blobs).collect();
        let all_bytes: u64 = blobs.iter().map(|blob| blob.bytes).sum();
        let unread: u64 = blobs.iter().filter(|blob| !self.preload.is_in_memory(&blob.id)).map(|blob| blob.bytes).sum();
        info!(in_memory = %Size(all_bytes - unread), to_read = %Size(unread), "changing this node's layers");
        let ids = blobs.iter().map(|blob| blob.id).collect();
        self.retain_blobs(ids).await;
    }

    async fn retain_blobs(&self, ids: BTreeSet<BlobId>) {
        let retained: Vec<_> = ids.iter().filter_map(|id| Some((*id, self.preload.in_use(id)?))).collect();
        self.begin(ids).await;
        lock(&self.state).retained = retained;
    }

    /// Lists the retained blobs as preloaded, and frees what exceeds the unused memory. Call it after each update of
    /// the model's occupancy, and before that memory is allocated.
    pub async fn settle(&self) {
        let retained = std::mem::take(&mut lock(&self.state).retained);
        for (id, memory) in retained {
            self.preload.keep(id, memory);
        }
        // The blobs may be another model's.
        if self.preload.bytes() > 0 {
            self.fit().await;
        }
    }

    async fn fit(&self) {
        let preload = self.preload.clone();
        let loans = self.loans.clone();
        let allowed = *self.allowance.borrow();
        run_blocking(move || fit(&preload, &loans, allowed)).await;
    }

    /// Shrinks grown KV pools until `bytes` are unused.
    async fn make_room(&self, bytes: u64) -> Aside {
        let aside = self.loans.set_aside(bytes);
        let is_done = |accounts: &Accounts| {
            accounts.unused_bytes() >= bytes || accounts.models.values().all(|model| model.grown == model.planned)
        };
        let mut accounts = self.loans.changes();
        let _ = timeout(SHRINK_WAIT, async { accounts.wait_for(is_done).await.is_ok() }).await;
        self.fit().await;
        aside
    }

    /// Frees the blobs that no engine has taken.
    pub async fn end(&self) {
        let ended = std::mem::take(&mut *lock(&self.state));
        if ended.guard.is_some() {
            let preload = self.preload.clone();
            run_blocking(move || {
                preload.discard(&ended.ids);
                drop(ended);
            })
            .await;
        }
    }
}

impl ModelHosting {
    /// Does what can be done for the pending `layout` while the present one serves: reads the new weights, and writes
    /// the KV pages that the next engines will restore. The switch does whatever fails here. Keep the result while
    /// the layout is pending.
    pub(super) async fn read_ahead(&self, layout: &Layout, carryover: &Carryover) -> Option<Aside> {
        let meta = self.meta().ok()?;
        let parts = self.parts_of(&meta, layout).ok()?;
        let restarts = self.view.mesh().deployment(meta.id).restarts(&layout.stages, self.view.node());
        let layout_bytes: u64 = parts.iter().flat_map(read_blobs).map(|blob| blob.bytes).sum();
        let will_page = self.loaded.granted().is_some_and(|limits| layout_bytes > limits.memory_bytes);
        let held = self.loaded.held();
        let mut unread = Vec::new();
        for part in &parts {
            let will_be_read = match part.expert {
                None => restarts,
                Some(expert) => !will_page && (restarts || held.get(&expert) != Some(&part.precision)),
            };
            for blob in read_blobs(part) {
                if will_be_read && !carryover.preload.is_in_memory(&blob.id) {
                    unread.push((part.what.as_str(), blob));
                }
            }
        }
        // The deployed layout may still be loading, so its blobs stay too.
        let mut ids = blob_ids(self.assigned_parts(&meta));
        ids.extend(parts.iter().flat_map(read_blobs).map(|blob| blob.id));
        carryover.begin(ids).await;
        // A KV pool gives up only what it would lose at the switch, so that reading ahead costs no context.
        let unread_bytes: u64 = unread.iter().map(|(_, blob)| blob.bytes).sum();
        let growth_bytes = layout_bytes.saturating_sub(self.weight_bytes());
        let room_bytes = growth_bytes.min(unread_bytes);
        if room_bytes > 0 {
            // A resize pauses replies until the pool's pages are written, and a flush does not.
            self.loaded.flush_prompt_cache().await;
        }
        let aside = carryover.make_room(room_bytes).await;
        let mut reads = Vec::new();
        for (what, blob) in unread {
            reads.push(self.fetcher.held(what, blob, Preload::read_ahead));
        }
        // Each reader displaces a compute thread, for which the others wait at every barrier.
        let readers = if self.view.serving_signal().is_serving() { 1 } else { LOADS_MAX };
        let results: Vec<_> = stream::iter(reads).buffer_unordered(readers).collect().await;
        if let Some(error) = results.into_iter().find_map(Result::err) {
            debug!(%error, "cannot read all weights of the next layout ahead");
        }
        if restarts {
            self.loaded.flush_prompt_cache().await;
        }
        Some(aside)
    }

    /// The memory that the engines use for weights.
    fn weight_bytes(&self) -> u64 {
        let ledgers = self.loaded.engines().into_iter().map(|model| model.engine.memory());
        ledgers.map(|ledger| ledger.trunk_bytes + ledger.expert_bytes + ledger.disk_cache_bytes_reserved).sum()
    }
}

#[cfg(test)]
mod tests {
    use coel_placement::encoders::memory::Occupancy;
    use coel_store::Blobs;

    use super::*;

    #[tokio::test]
    async fn only_the_blobs_that_stay_outlive_their_engine_and_only_in_unused_memory() {
        let dir = tempfile::tempdir().unwrap();
        let blobs = Blobs::open(dir.path()).unwrap();
        let preload = Preload::of(&blobs);
        let loans = Loans::default();
        loans.change(|accounts| accounts.budget_bytes = 30);
        let carryover = Carryover::new(preload.clone(), loans.clone(), watch::channel(Allowance::default()).1);
        let entries = [1, 2, 3].map(|byte| blobs.put(&[byte; 10]).unwrap());
        let engine = entries.each_ref().map(|entry| Preload::load(&blobs, entry).unwrap());
        let using = |used| Occupancy { used, ..Occupancy::default() };
        loans.occupy(1, using(30)).await;

        carryover.retain_blobs([entries[0].id, entries[1].id].into()).await;
        drop(engine);
        assert_eq!(entries.each_ref().map(|entry| preload.is_in_memory(&entry.id)), [true, true, false]);
        assert_eq!(preload.bytes(), 0, "the occupancy still includes them");
        for (used, preloaded) in [(0, 20), (10, 20), (11, 10)] {
            loans.occupy(1, using(used)).await;
            carryover.settle().await;
            assert_eq!(preload.bytes(), preloaded);
        }
        let _import = preload.enable();
        carryover.end().await;
        assert_eq!(preload.bytes(), 0);
    }

    #[tokio::test]
    async fn a_growing_model_frees_the_blobs_of_another_before_it_allocates() {
        let dir = tempfile::tempdir().unwrap();
        let blobs = Blobs::open(dir.path()).unwrap();
        let preload = Preload::of(&blobs);
        let _other = preload.enable();
        preload.set_limit(30);
        Preload::read_ahead(&blobs, &blobs.put(&[1; 10]).unwrap()).unwrap();
        assert_eq!(preload.bytes(), 10);

        let loans = Loans::default();
        loans.change(|accounts| accounts.budget_bytes = 30);
        loans.occupy(1, Occupancy { used: 21, ..Occupancy::default() }).await;
        Carryover::new(preload.clone(), loans, watch::channel(Allowance::default()).1).settle().await;
        assert_eq!(preload.bytes(), 0);
    }
}
