//! Disk offload: streams experts from disk through a bounded memory cache.
//!
//! [`DiskOffload`] is the driver. It holds the read plans, the buffers of resident experts and the reader threads. It
//! applies the decisions of the [`DiskCache`] and reports back how loads ended. Every buffer is either lent to a reader
//! thread, holding a resident expert, or free. The [`CacheSink`] turns loaded tensors into weights, in place or by
//! copying them to a device. Batches and peers' calls both appear here only as claims.
//!
//! Dependencies: this driver → `disk_cache` → [`Cache`](super::cache) → [`Score`](super::score); this driver →
//! `readers` → `read_queue`, `read_plan` → `piece` → `emulated`; this driver → `budget`, `rate`; `probe` → `readers`.

use std::{
    collections::{BTreeMap, HashMap},
    io,
    path::{Path, PathBuf},
    sync::Arc,
    task::{Context, Poll},
    time::Instant,
};

use coel_os::process::trim_heap;
use tokio::sync::mpsc;

use self::{
    budget::Budget,
    disk_cache::{Arrival, Counts, DiskCache, Effect, LoadId},
    read_plan::ReadPlan,
    readers::{Load, Loaded, Readers},
};
use super::{OffloadError, forecast::Outlook};
use coel_weights::{
    error::LoadError,
    layout::ExpertId,
    memory::{Buffer, Buffers, ReadError},
    slices::Precision,
    tensors::Tensors,
};

mod budget;
mod disk_cache;
mod emulated;
mod piece;
pub mod probe;
pub mod rate;
mod read_plan;
mod read_queue;
mod readers;
#[cfg(test)]
mod tests;

pub(crate) use self::{disk_cache::ClaimId, readers::READERS};

/// Receives experts as they are loaded and evicted.
pub(crate) trait CacheSink {
    /// An expert was loaded into memory.
    fn loaded(&mut self, id: ExpertId, precision: Precision, tensors: &Tensors) -> Result<(), LoadError>;
    /// An expert is evicted. The sink must drop its tensors, at the latest when a running upload of them ends.
    fn evicted(&mut self, id: ExpertId);
}

#[derive(Debug)]
struct OnDisk {
    plan: Arc<ReadPlan>,
    precision: Precision,
    /// Whether loading the expert copies its weights out of the buffer.
    is_copied: bool,
}

pub(crate) struct DiskOffload {
    cache: DiskCache,
    budget: Budget,
    on_disk: HashMap<ExpertId, OnDisk>,
    buffers: Buffers,
    /// The buffers of the experts in memory.
    held: HashMap<ExpertId, Arc<Buffer>>,
    loading: HashMap<LoadId, ExpertId>,
    readers: Readers,
    loaded: mpsc::UnboundedReceiver<Loaded>,
    /// A finished load that [`poll`](Self::poll) has received but not yet processed.
    seen: Option<Loaded>,
    failures: BTreeMap<ClaimId, OffloadError>,
    /// The files in which reads have failed since the last [`take_failed_reads`](Self::take_failed_reads), each with
    /// the first expert that failed.
    failed_reads: BTreeMap<PathBuf, ExpertId>,
    /// The number of claims ever opened, which is also the latest claim's id.
    claims_opened: u64,
    bytes_read: u64,
}

impl DiskOffload {
    /// Starts `readers` threads that read into `capacity` bytes of memory.
    pub(crate) fn new(capacity: u64, readers: usize) -> io::Result<Self> {
        let (readers, loaded) = Readers::start(readers, rate::read_observed)?;
        Ok(Self {
            cache: DiskCache::new(capacity),
            budget: Budget::new(capacity),
            on_disk: HashMap::new(),
            buffers: Buffers::new(capacity),
            held: HashMap::new(),
            loading: HashMap::new(),
            readers,
            loaded,
            seen: None,
            failures: BTreeMap::new(),
            failed_reads: BTreeMap::new(),
            claims_opened: 0,
            bytes_read: 0,
        })
    }

    /// Adds an expert with file-backed tensors. It replaces any expert with this id.
    pub(crate) fn add(
        &mut self,
        id: ExpertId,
        tensors: &Tensors,
        sink: &mut dyn CacheSink,
    ) -> Result<(), OffloadError> {
        let plan = ReadPlan::of(tensors).map_err(|why| OffloadError::Read { id, why })?;
        let bytes = plan.buffer_bytes();
        let budget = self.cache.capacity();
        if bytes > budget {
            return Err(OffloadError::TooSmall { id, bytes, budget });
        }
        self.on_disk.insert(id, OnDisk { plan: Arc::new(plan), precision: tensors.precision(), is_copied: false });
        self.cache.add(id, bytes);
        self.carry_out(sink);
        self.fit_capacity(sink);
        Ok(())
    }

    /// Records that loading expert `id` copies its weights into another layout. The read buffer's pages are then freed
    /// after each load, so that the copy stays within the budget.
    pub(crate) fn note_copied(&mut self, id: ExpertId) {
        self.on_disk.entry(id).and_modify(|on_disk| on_disk.is_copied = true);
    }

    /// Sets the budget in bytes. If it is lowered, pinned experts are evicted only after they are computed.
    pub(crate) fn set_budget(&mut self, budget: u64, sink: &mut dyn CacheSink) {
        self.budget.set(budget);
        self.fit_capacity(sink);
    }

    /// Gives the cache the part of the budget that is left for weights.
    fn fit_capacity(&mut self, sink: &mut dyn CacheSink) {
        let capacity = self.budget.capacity(self.on_disk.len());
        self.cache.set_capacity(capacity);
        self.buffers.set_budget(capacity);
        self.carry_out(sink);
    }

    /// Takes `bytes` out of the budget for the trained predictor; 0 if it does not run.
    pub(crate) fn reserve_for_predictor(&mut self, bytes: u64, sink: &mut dyn CacheSink) {
        if bytes != self.budget.predictor_bytes {
            self.budget.predictor_bytes = bytes;
            self.cache.forget_forecast();
            self.fit_capacity(sink);
        }
    }

    pub(crate) fn budget(&self) -> u64 {
        self.budget.bytes()
    }

    /// The bytes of the budget that experts may take.
    pub(crate) fn capacity(&self) -> u64 {
        self.cache.capacity()
    }

    /// Bytes of all buffers, in use or free.
    pub(crate) fn bytes(&self) -> u64 {
        self.buffers.bytes()
    }

    /// Removes an expert. Returns whether it was on disk.
    pub(crate) fn remove(&mut self, id: ExpertId, sink: &mut dyn CacheSink) -> bool {
        self.cache.remove(id);
        self.carry_out(sink);
        let was_on_disk = self.on_disk.remove(&id).is_some();
        self.fit_capacity(sink);
        was_on_disk
    }

    /// The precision of an expert, if it is on disk.
    pub(crate) fn precision(&self, id: ExpertId) -> Option<Precision> {
        self.on_disk.get(&id).map(|on_disk| on_disk.precision)
    }

    pub(crate) fn counts(&self) -> Counts {
        self.cache.counts()
    }

    /// The number of experts in memory.
    pub(crate) fn in_memory(&self) -> usize {
        self.held.len()
    }

    /// Bytes read from disk so far.
    pub(crate) fn bytes_read(&self) -> u64 {
        self.bytes_read
    }

    pub(crate) fn take_failed_reads(&mut self) -> BTreeMap<PathBuf, ExpertId> {
        std::mem::take(&mut self.failed_reads)
    }

    /// The experts that are read from `file`.
    pub(crate) fn experts_in(&self, file: &Path) -> Vec<ExpertId> {
        self.on_disk.iter().filter(|(_, on_disk)| on_disk.plan.reads_from(file)).map(|(id, _)| *id).collect()
    }

    /// Opens a claim that needs nothing yet. It must be [released](Self::release).
    pub(crate) fn claim(&mut self) -> ClaimId {
        self.claims_opened += 1;
        ClaimId(self.claims_opened)
    }

    /// Advances the cache's clock. Called once per batch.
    pub(crate) fn tick(&mut self) {
        self.cache.tick();
    }

    /// Pins the experts that `claim` needs now. Those that are not in memory are read in the order of `ids`.
    pub(crate) fn need(&mut self, claim: ClaimId, ids: &[ExpertId], sink: &mut dyn CacheSink) {
        self.cache.need(claim, ids.iter().copied());
        self.carry_out(sink);
    }

    /// Like [`need`](Self::need), for a batch at `layer`. Its prefetches for later layers continue.
    pub(crate) fn reach(&mut self, claim: ClaimId, layer: u16, ids: &[ExpertId], sink: &mut dyn CacheSink) {
        self.cache.reach(claim, layer, ids.iter().copied());
        self.carry_out(sink);
    }

    /// Records that `claim` is at `layer`, with each expert's probability of use on that layer's next visits. The
    /// probabilities determine the eviction order.
    pub(crate) fn forecast(&mut self, claim: ClaimId, layer: u16, outlooks: Vec<Outlook>) {
        self.cache.forecast(claim, layer, outlooks);
    }

    /// Replaces the predictions of `claim` and prefetches them. `ids` has the likeliest first.
    pub(crate) fn prefetch(&mut self, claim: ClaimId, ids: &[ExpertId], sink: &mut dyn CacheSink) {
        self.cache.prefetch(claim, ids.iter().copied());
        self.carry_out(sink);
    }

    /// The needed experts of `claim` that are in memory or have been removed. Returns an error if one could not be
    /// read.
    pub(crate) fn ready(&mut self, claim: ClaimId) -> Result<Vec<ExpertId>, OffloadError> {
        match self.failures.remove(&claim) {
            Some(failure) => Err(failure),
            None => Ok(self.cache.ready(claim)),
        }
    }

    /// Whether [`ready`](Self::ready) has anything to return.
    pub(crate) fn is_ready(&self, claim: ClaimId) -> bool {
        self.failures.contains_key(&claim) || !self.cache.ready(claim).is_empty()
    }

    /// Records that `claim` has computed these experts, each for a fraction of its rows, and unpins them.
    pub(crate) fn computed(&mut self, claim: ClaimId, ids: &[(ExpertId, f64)], sink: &mut dyn CacheSink) {
        for (id, share) in ids {
            self.cache.computed(claim, *id, *share);
        }
        self.carry_out(sink);
    }

    /// Ends `claim`.
    pub(crate) fn release(&mut self, claim: ClaimId, sink: &mut dyn CacheSink) {
        self.cache.release(claim);
        self.failures.remove(&claim);
        self.carry_out(sink);
    }

    /// Ends every claim.
    pub(crate) fn release_all(&mut self, sink: &mut dyn CacheSink) {
        for claim in self.cache.claims() {
            self.release(claim, sink);
        }
        self.failures.clear();
    }

    /// Ready when a load has finished. Call [`settle`](Self::settle) to process it.
    pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.seen.is_none() {
            match self.loaded.poll_recv(context) {
                Poll::Ready(loaded) => self.seen = loaded,
                Poll::Pending => return Poll::Pending,
            }
        }
        // The readers live as long as this driver, so the channel never closes.
        if self.seen.is_some() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Processes all finished loads.
    ///
    /// It also trims the heap if the budget has grown. [`set_budget`](Self::set_budget) cannot do that: memory that was
    /// lent to a batch returns to the budget before the batch's rows are dropped.
    pub(crate) fn settle(&mut self, sink: &mut dyn CacheSink) {
        if self.budget.take_trim(Instant::now()) {
            trim_heap();
        }
        while let Some(loaded) = self.seen.take().or_else(|| self.loaded.try_recv().ok()) {
            self.finish_load(loaded, sink);
            self.carry_out(sink);
        }
    }

    fn finish_load(&mut self, loaded: Loaded, sink: &mut dyn CacheSink) {
        let Loaded { id: load, buffer, result } = loaded;
        let Some(id) = self.loading.remove(&load) else { return };
        let failure = match result {
            Ok(bytes) => {
                self.bytes_read += bytes;
                match self.cache.arrived(load) {
                    Arrival::Kept(id) => return self.keep(id, buffer, sink),
                    Arrival::Discarded => return self.buffers.take_back(buffer),
                }
            }
            Err(ReadError::Abandoned) => None,
            Err(why) => {
                if let ReadError::Io { file, .. }
                | ReadError::Truncated { file, .. }
                | ReadError::Corrupt { file }
                | ReadError::Changed { file } = &why
                {
                    self.failed_reads.entry(file.clone()).or_insert(id);
                }
                Some(OffloadError::Read { id, why })
            }
        };
        self.buffers.take_back(buffer);
        let failed_claims = self.cache.load_aborted(load, failure.is_some());
        if let Some(failure) = failure {
            tracing::warn!("{failure}");
            self.failures.extend(failed_claims.into_iter().map(|claim| (claim, failure.clone())));
        }
    }

    /// Hands an expert that was loaded to the sink.
    fn keep(&mut self, id: ExpertId, buffer: Buffer, sink: &mut dyn CacheSink) {
        let on_disk = &self.on_disk[&id];
        let mut buffer = Arc::new(buffer);
        if let Err(error) = sink.loaded(id, on_disk.precision, &on_disk.plan.tensors(&buffer)) {
            // This should not happen: the tensors' shapes were checked when the expert was added, and a read cannot
            // change them.
            tracing::error!("{id}: {error}");
        }
        // The sink copied the weights, so free the buffer's pages. A fresh buffer takes no memory until the next read.
        if on_disk.is_copied
            && let Some(unused) = Arc::get_mut(&mut buffer)
            && let Ok(fresh) = Buffer::new(unused.as_slice().len())
        {
            *unused = fresh;
        }
        self.held.insert(id, buffer);
    }

    /// Applies the cache's effects. Reporting an aborted load can cause further effects, hence the loop.
    fn carry_out(&mut self, sink: &mut dyn CacheSink) {
        loop {
            let effects = self.cache.effects();
            if effects.is_empty() {
                return;
            }
            for effect in effects {
                match effect {
                    Effect::Evict(id) => self.evict(id, sink),
                    Effect::Read { id, load, urgent } => self.read(id, load, urgent),
                    Effect::Prioritize(load) => self.readers.prioritize(load),
                    Effect::Abandon(load) => {
                        // A load that the readers do not hand back here ends in `finish_load`.
                        if let Some(Load { id: load_id, buffer, .. }) = self.readers.abandon(load) {
                            self.loading.remove(&load_id);
                            self.buffers.take_back(buffer);
                            self.cache.load_aborted(load_id, false);
                        }
                    }
                }
            }
        }
    }

    fn evict(&mut self, id: ExpertId, sink: &mut dyn CacheSink) {
        sink.evicted(id);
        let Some(held) = self.held.remove(&id) else { return };
        // A running upload to the GPU frees its buffer when it ends. The pool gets a fresh one of that size instead,
        // or it would count the bytes as lent forever.
        let returned = Arc::try_unwrap(held).or_else(|shared| Buffer::new(shared.as_slice().len()));
        if let Ok(buffer) = returned {
            self.buffers.take_back(buffer);
        }
    }

    fn read(&mut self, id: ExpertId, load: LoadId, urgent: bool) {
        let plan = self.on_disk[&id].plan.clone();
        match self.buffers.lend(plan.buffer_bytes()) {
            Ok(buffer) => {
                self.loading.insert(load, id);
                self.readers.read(Load { id: load, plan, buffer }, urgent);
            }
            Err(error) => {
                let failure = OffloadError::Memory { id, why: error.to_string() };
                let failed_claims = self.cache.load_aborted(load, true);
                self.failures.extend(failed_claims.into_iter().map(|claim| (claim, failure.clone())));
            }
        }
    }
}
