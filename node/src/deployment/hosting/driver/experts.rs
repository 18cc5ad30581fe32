//! Moves experts into and out of memory, within the budget that the hosting state machine sets.
//!
//! An expert's files are checked just before it is paged from disk. They are read for that only after a sign of change.
//! The engine hashes the expert when it first reads it.

use std::collections::BTreeSet;
use std::time::Duration;

use coel_base::system::run_blocking;
use coel_model::serve::error::EngineError;
use coel_os::process::trim_heap;
use coel_placement::Popularity;
use coel_placement::ids::to_model;
use coel_placement::size::Size;
use coel_store::{Blobs, ExpertId, MeshState, Nesting, Precision};
use coel_transfer::exact::{sealed_tensors, verify_if_modified};
use coel_weights::tensors::Tensors;
use futures::future::{join_all, try_join_all};
use futures::{StreamExt, stream};
use tokio::time::timeout;
use tracing::debug;

use super::super::machine::{ExpertBudget, ExpertLoad};
use super::super::{ENGINE_JOBS, WantedPart, steps};
use super::{Driver, Hosted, HostingError, Stop};

/// The timeout for shrinking the cache of paged experts. The batches that are using it normally finish much sooner.
const SHRINK_DEADLINE: Duration = Duration::from_secs(10);

pub(super) async fn set_cache(model: &Hosted, bytes: u64) -> Result<(), HostingError> {
    let resized = model.engine.set_disk_cache_bytes(bytes).await;
    resized.map_err(|error| HostingError::load("the cache of experts on disk", error))
}

async fn engine_drop(model: &Hosted, expert: ExpertId) -> Result<(), HostingError> {
    let dropped = model.engine.drop_expert(to_model(expert)).await;
    dropped.map(drop).map_err(|error| HostingError::load(format!("expert {expert}"), error))
}

impl Driver {
    /// Loads experts, starting with those that are most likely to be used. A failed load does not block the others.
    pub(super) async fn load_experts(
        &self,
        index: u8,
        loads: Vec<ExpertLoad>,
        budget: &ExpertBudget,
    ) -> Result<(), Stop> {
        let state = self.node.view.mesh();
        let model = self.engine(index).meta.id;
        let paged: BTreeSet<_> = loads.iter().filter(|load| load.is_paged).map(|load| load.expert).collect();
        let mut order: Vec<_> = loads.iter().map(|load| (load.expert, load.precision)).collect();
        let counts = state.registration(model).map(|registered| registered.popularity.clone());
        steps::likeliest_first(&mut order, &self.node.traffic.uses(), &Popularity::new(counts.unwrap_or_default()));
        let load = |(expert, precision)| ExpertLoad { expert, precision, is_paged: paged.contains(&expert) };
        self.load_in_batches(index, order.into_iter().map(load).collect(), budget).await
    }

    /// Loads experts whose blob hashes are already in the manifest of `model`.
    pub(super) async fn load_known(
        &self,
        model: &Hosted,
        loads: Vec<ExpertLoad>,
        budget: &ExpertBudget,
    ) -> Result<(), Stop> {
        let state = self.node.view.mesh();
        // New experts on disk neither take nor free memory, so they need not take turns at resizing the cache.
        let changes_memory =
            loads.iter().any(|load| !load.is_paged || self.node.loaded.held().contains_key(&load.expert));
        let each = loads.into_iter().map(|load| self.load_expert(&state, model, load, budget, changes_memory));
        let mut loaded: Vec<Result<(), Stop>> =
            stream::iter(each).buffer_unordered(self.node.fetches_max()).collect().await;
        if !changes_memory && loaded.iter().any(Result::is_ok) {
            let _resizing = self.exchange.lock().await;
            let bytes = budget.cache_bytes(&model.engine.memory(), self.node.loaded.reservations().bytes());
            let resized = set_cache(model, bytes).await;
            loaded.push(resized.map_err(Stop::from));
        }
        run_blocking(trim_heap).await;
        // Picks deterministically among several errors, so that a repeated failure is logged once.
        let gravest = loaded.into_iter().filter_map(Result::err).min_by_key(|stop| match stop {
            Stop::Device(..) => (0, String::new()),
            Stop::Interrupted => (1, String::new()),
            Stop::Failed(error) => (2, error.to_string()),
        });
        gravest.map_or(Ok(()), Err)
    }

    async fn load_expert(
        &self,
        state: &MeshState,
        model: &Hosted,
        load: ExpertLoad,
        budget: &ExpertBudget,
        batch_changes_memory: bool,
    ) -> Result<(), Stop> {
        let node = &self.node;
        let Hosted { meta, engine, .. } = model;
        let ExpertLoad { expert, precision, is_paged } = load;
        let wanted = WantedPart::expert(meta, expert, precision)?;
        let reservations = node.loaded.reservations();
        let size = |precision| meta.sizes.expert_bytes(expert, precision);
        let largest = Precision::ALL.into_iter().map(size).max().unwrap_or(0);
        let _disk_turn = if node.disk_is_tight(largest) { Some(self.disk.lock().await) } else { None };
        // Download before taking a load permit, because a download needs no memory.
        self.interruptible(node.hold(&wanted, state, meta)).await??;
        let _slot = self.interruptible(self.loads.acquire()).await?;
        if is_paged {
            node.checked(&wanted, state, meta, verify_if_modified).await?;
            let tensors = self.map_verified(&wanted)?;
            if !batch_changes_memory {
                return self.page(model, expert, precision, tensors).await;
            }
            let _resizing = self.exchange.lock().await;
            self.page(model, expert, precision, tensors).await?;
            return Ok(set_cache(model, budget.cache_bytes(&engine.memory(), reservations.bytes())).await?);
        }
        let old_precision = node.loaded.held().get(&expert).copied();
        let bytes = size(precision);
        let has_disk_cache = engine.offload_stats().budget_bytes > 0;
        let ledger_bytes_max = budget.ledger_bytes_max;
        let total_after_load = || engine.memory().total() + bytes;
        let exchanging =
            if old_precision.is_some() || has_disk_cache { Some(self.exchange.lock().await) } else { None };
        let has_other_replica =
            || steps::stays_elsewhere(&node.view.snapshot(), expert, node.view.node(), &node.view.down());
        let resident_bytes = || {
            let held = node.loaded.held().get(&expert).copied();
            match held {
                Some(precision) if !node.loaded.paged().contains(&expert) => size(precision),
                _ => 0,
            }
        };
        let is_no_larger = bytes <= resident_bytes();
        let fits = || is_no_larger || budget.admits(&engine.memory(), bytes, resident_bytes());
        let no_room =
            || HostingError::Room { what: wanted.what.clone(), total: total_after_load(), budget: ledger_bytes_max };
        if exchanging.is_some() && !fits() {
            return Err(no_room().into());
        }
        if has_disk_cache {
            let rest = budget.cache_bytes(&engine.memory(), bytes);
            let why = || format!("the cache of experts on disk did not shrink to {} in time", Size(rest));
            let shrunk = timeout(SHRINK_DEADLINE, set_cache(model, rest)).await;
            shrunk.map_err(|_| HostingError::load("an expert that was on disk", why()))??;
        } else if old_precision.is_some() && total_after_load() > ledger_bytes_max && has_other_replica() {
            // Both copies together would exceed the budget, so drop the old one first. Another replica serves
            // meanwhile. A sole replica is never dropped first, so it may briefly exceed the budget.
            self.drop_experts(model, &[expert]).await?;
        }
        let reserved = match reservations.take(bytes, |others| total_after_load() + others <= ledger_bytes_max).await {
            Some(reserved) => reserved,
            // Check `fits` again, because other experts may have been loaded during the wait.
            None if exchanging.is_some() && fits() => reservations.take_anyway(bytes),
            None => return Err(no_room().into()),
        };
        let in_transit = reservations.count_in_transit(bytes);
        let tensors = node.get(&wanted, state, meta).await?;
        drop(in_transit);
        let loaded = engine.load_expert_tensors(to_model(expert), tensors).await;
        loaded.map_err(|error| self.expert_fault(model, &wanted.what, error))?;
        drop(reserved);
        node.loaded.add(expert, precision);
        if let Some(old_precision) = old_precision {
            debug!(%expert, from = %old_precision, to = %precision, "changed an expert's precision");
        }
        Ok(())
    }

    /// A fault of the device also abandons the other loads.
    fn expert_fault(&self, model: &Hosted, what: &str, error: EngineError) -> Stop {
        let stop = self.load_fault(model.engine.device(), what, error);
        if matches!(stop, Stop::Device(..)) {
            self.interrupt.send_replace(true);
        }
        stop
    }

    /// Removes each expert from the held set before the engine drops it.
    pub(super) async fn drop_experts(&self, model: &Hosted, experts: &[ExpertId]) -> Result<(), HostingError> {
        for batch in experts.chunks(ENGINE_JOBS) {
            batch.iter().for_each(|expert| self.node.loaded.remove(*expert));
            let dropped = join_all(batch.iter().map(|&expert| engine_drop(model, expert))).await;
            dropped.into_iter().collect::<Result<(), _>>()?;
        }
        if experts.len() > 1 {
            run_blocking(trim_heap).await;
        }
        Ok(())
    }

    /// Drops the paged experts whose files have disappeared from the disk, or have failed a read.
    pub(super) async fn drop_missing(&self, model: &Hosted) -> Result<(), HostingError> {
        let (held, paged) = self.node.loaded.held_on(model.device);
        let unreadable = model.engine.unreadable_experts();
        for (&expert, &precision) in held.iter().filter(|(id, _)| unreadable.failed.contains(&to_model(**id))) {
            self.verify_unreadable(&WantedPart::expert(&model.meta, expert, precision)?).await?;
        }
        let blobs = self.node.blobs.clone();
        let manifest = model.meta.manifest.clone();
        let is_gone = move |expert: &ExpertId| {
            if unreadable.affected.contains(&to_model(*expert)) {
                return true;
            }
            let (Some(slices), Some(precision)) = (manifest.experts.get(expert), held.get(expert)) else {
                return false;
            };
            let needed = Nesting::of(&manifest).blobs(slices, *precision);
            needed.into_iter().flatten().any(|(_, blob)| !blobs.has(&blob.id))
        };
        let gone: Vec<_> = run_blocking(move || paged.iter().copied().filter(is_gone).collect()).await;
        self.drop_experts(model, &gone).await
    }

    /// Hashes the blobs of an expert that has failed a read, so that a damaged one is replaced although its file shows
    /// no sign of change.
    async fn verify_unreadable(&self, wanted: &WantedPart<'_>) -> Result<(), HostingError> {
        for (_, entry) in wanted.blobs()? {
            if let Err(error) = self.node.fetcher.held(&wanted.what, entry, Blobs::verify).await {
                debug!(%error, "cannot verify an expert that has failed a read");
            }
        }
        Ok(())
    }

    /// Sizes the cache of paged experts, and moves `experts` to disk. They are dropped first, because the cache needs
    /// their memory.
    pub(super) async fn begin_paging(
        &self,
        model: &Hosted,
        experts: &[(ExpertId, Precision)],
        budget: &ExpertBudget,
    ) -> Result<(), Stop> {
        let mut mapped = Vec::new();
        let state = self.node.view.mesh();
        for &(expert, precision) in experts {
            let wanted = WantedPart::expert(&model.meta, expert, precision)?;
            self.node.hold(&wanted, &state, &model.meta).await?;
            self.node.checked(&wanted, &state, &model.meta, verify_if_modified).await?;
            mapped.push(self.map_verified(&wanted)?);
        }
        for &(expert, _) in experts {
            engine_drop(model, expert).await?;
        }
        set_cache(model, budget.cache_bytes(&model.engine.memory(), 0)).await?;
        for (&(expert, precision), tensors) in experts.iter().zip(mapped) {
            self.page(model, expert, precision, tensors).await?;
        }
        Ok(())
    }

    /// Moves resident experts to disk. It downloads nothing, so an expert without intact files stays in memory.
    pub(super) async fn page_out(&self, model: &Hosted, experts: &[(ExpertId, Precision)]) -> Result<(), Stop> {
        let page = |(expert, precision)| async move {
            let wanted = WantedPart::expert(&model.meta, expert, precision)?;
            let blobs = wanted.blobs()?;
            let checks = blobs.iter().map(|(_, entry)| self.node.fetcher.held(&wanted.what, entry, verify_if_modified));
            let is_intact = join_all(checks).await.iter().all(|checked| matches!(checked, Ok(Some(()))));
            if !is_intact {
                return Ok(());
            }
            let Ok(tensors) = self.map_verified(&wanted) else { return Ok(()) };
            self.page(model, expert, precision, tensors).await
        };
        for batch in experts.chunks(ENGINE_JOBS) {
            try_join_all(batch.iter().copied().map(page)).await?;
        }
        run_blocking(trim_heap).await;
        Ok(())
    }

    async fn page(&self, model: &Hosted, expert: ExpertId, at: Precision, tensors: Tensors) -> Result<(), Stop> {
        let paged = model.engine.load_expert_tensors_on_disk(to_model(expert), tensors).await;
        paged.map_err(|error| self.expert_fault(model, &format!("expert {expert}"), error))?;
        self.node.loaded.add_paged(expert, at);
        Ok(())
    }

    /// The tensors of an expert whose files were just verified.
    fn map_verified(&self, wanted: &WantedPart<'_>) -> Result<Tensors, HostingError> {
        let what = &wanted.what;
        let mut mapped = wanted.blobs()?.into_iter().map(|(_, entry)| {
            sealed_tensors(&self.node.blobs, entry, what).map_err(|error| HostingError::load(what, error))
        });
        let main = mapped.next().ok_or_else(|| HostingError::load(what, "it has no blobs"))??;
        let Some(refine) = mapped.next() else { return Ok(wanted.label(main)) };
        main.with_refine(refine?).map_err(|error| HostingError::load(what, error))
    }
}
