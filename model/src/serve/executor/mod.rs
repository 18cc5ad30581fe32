//! [`Executor`], which owns a device's kernels, trunk, KV cache and experts, including offloaded ones.
//!
//! Only the compute thread uses it, so it has no locks. It steps batches (`layer`) and serves expert calls from peers
//! (`calls`). An expert is resident, on disk or not held, and every held expert is in the ledger. A batch or call that
//! needs on-disk experts opens a *claim*, which pins them in the disk cache. Each expert is computed as soon as it is
//! loaded.

use std::{
    collections::{BTreeSet, HashMap},
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::Arc,
    task::{Context, Poll},
    time::Instant,
};

use coel_common::{CHUNK_ROWS, router::GateBias};
use coel_kernels::{DynKernels, Gated, fault::DeviceFault};
use coel_weights::{
    config::ModelSpec,
    error::LoadError,
    layer_weights::blank::blank_expert,
    layout::ExpertId,
    memory::MappedFiles,
    packed::Encoding,
    slices::{Precision, Weight},
    tensors::Tensors,
};

pub(super) use self::calls::PendingCall;
use super::{
    device_name::Device, error::EngineError, pace::Work, scratch::StreamSizes, self_check::SelfCheck,
    setup::ExecutorKind, state::EngineState,
};
use crate::{
    nn::{
        batch::Batch,
        expert_call::row_counts,
        forward::{ForwardContext, KvCache},
        mtp::Mtp,
        outputs::{Launched, LayerOutputs, Weighted, add},
        trunk::{Trunk, expert_weights},
    },
    offload::{
        DeviceExperts, OffloadError,
        cpu::CpuOffload,
        disk::{CacheSink, ClaimId, DiskOffload},
        trained::Shape,
    },
};

mod call_window;
mod calls;
mod checks;
mod cpu_offload;
mod export;
mod layer;
mod loans;
mod mtp;
mod on_device;
mod prefetch;
mod shares;
mod speed;
mod stream;
mod tiles;

pub(crate) struct Executor {
    kernels: Box<dyn DynKernels>,
    /// The class of the kernels before any trunk was loaded. Experts keep it.
    first_class: String,
    state: Arc<EngineState>,
    /// Set on a GPU.
    self_check: Option<SelfCheck>,
    trunk: Option<(Trunk, KvCache)>,
    mtp: Option<Mtp>,
    /// Experts in device memory, either resident or cached from disk.
    experts: DeviceExperts,
    /// For each expert that is held, whether it [`needs_float_rows`].
    needs_floats: HashMap<ExpertId, bool>,
    /// Set if the device may not hold all experts.
    cpu: Option<CpuOffload>,
    deferred_needs: Vec<cpu_offload::LayerNeeds>,
    /// Created when the first expert is put on disk.
    disk: Option<DiskOffload>,
    loans: loans::Loans,
    shares: shares::ShareState,
    call_window: Option<call_window::CallWindow>,
    /// Mapped files that weights may still be read from.
    files: MappedFiles,
    /// Set while kernels run, during which expert bookkeeping does not change.
    computing: bool,
    /// Snapshot from the start of the latest batch.
    gate_bias: Option<Arc<GateBias>>,
    /// Whether the trained predictor runs.
    is_trained: bool,
    /// The rows for which a GPU's scratch buffer is planned.
    scratch_rows: usize,
    attention_times: crate::offload::predict::AttentionTimes,
}

/// Moves experts read from disk into device or CPU-offload memory.
struct Sink<'a> {
    kernels: &'a dyn DynKernels,
    spec: &'a ModelSpec,
    experts: &'a mut DeviceExperts,
    cpu: Option<&'a mut CpuOffload>,
}

impl CacheSink for Sink<'_> {
    fn loaded(&mut self, id: ExpertId, precision: Precision, tensors: &Tensors) -> Result<(), LoadError> {
        let weights = expert_weights(self.spec, id, tensors)?;
        match &mut self.cpu {
            Some(cpu) => cpu.set_weights(id, Some(weights)),
            None => self.experts.insert(id, (self.kernels.expert(weights), precision)),
        }
        Ok(())
    }

    fn evicted(&mut self, id: ExpertId) {
        match &mut self.cpu {
            // A copy on the GPU stays.
            Some(cpu) => cpu.set_weights(id, None),
            None => _ = self.experts.remove(&id),
        }
    }
}

/// Whether an expert refuses rows that were sent as int8. Even a quantized variant of a model may have float matrices,
/// and int8 inputs would change their results. Only the tuned kernels round their inputs at all.
fn needs_float_rows(executor: ExecutorKind, weights: &Gated<Weight>) -> bool {
    let reads_floats = |weight: &Weight| {
        matches!(weight, Weight::Exact(_)) && !weight.encoding().is_some_and(Encoding::has_integer_kernel)
    };
    executor != ExecutorKind::Tuned
        || (weights.gate.rows() > 0 && reads_floats(&weights.gate))
        || reads_floats(&weights.up)
}

impl Executor {
    pub(crate) fn new(kernels: Box<dyn DynKernels>, state: Arc<EngineState>) -> Self {
        let settings = &state.settings;
        let cpu = settings.device_expert_bytes.map(|budget| {
            let cpu = CpuOffload::new(budget, settings.threads);
            // wgpu keeps a copy of each upload until its next submission, so its waves stay small.
            match state.device {
                Device::Cuda(_) => cpu.with_staging(StreamSizes::of(&state.spec).staging_bytes),
                _ => cpu,
            }
        });
        let check = |_| SelfCheck::new(state.device, settings.executor, settings.threads, &state.spec);
        Self {
            first_class: kernels.class(),
            kernels,
            self_check: state.device.gpu().map(check),
            state,
            trunk: None,
            mtp: None,
            experts: DeviceExperts::default(),
            needs_floats: HashMap::new(),
            cpu,
            deferred_needs: Vec::new(),
            disk: None,
            loans: loans::Loans::default(),
            shares: shares::ShareState::default(),
            call_window: None,
            files: MappedFiles::default(),
            computing: false,
            gate_bias: None,
            is_trained: false,
            scratch_rows: CHUNK_ROWS,
            attention_times: Default::default(),
        }
    }

    /// Swaps the kernels. The new ones must be of the same class, and accept the tensors of the old ones.
    pub(crate) fn replace_kernels(&mut self, kernels: Box<dyn DynKernels>) {
        self.kernels = kernels;
    }

    pub(crate) fn state(&self) -> &Arc<EngineState> {
        &self.state
    }

    /// Runs `compute`, which must not change expert bookkeeping, so that a panic in it is recoverable.
    ///
    /// # Errors
    /// Those of `compute`, [`DeviceFault::Full`], or [`Lost`](coel_weights::memory::ReadError::Lost) if mapped weights
    /// became unreadable.
    fn compute<T>(&mut self, compute: impl FnOnce(&mut Self) -> Result<T, EngineError>) -> Result<T, EngineError> {
        self.state.busy.begin();
        let computed = self.compute_in_spare_time(compute);
        self.state.busy.end(Instant::now());
        computed
    }

    /// Like [`compute`](Self::compute), but the engine does not count as busy, so no background work yields to it.
    fn compute_in_spare_time<T>(
        &mut self,
        compute: impl FnOnce(&mut Self) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        self.computing = true;
        let computed = catch_unwind(AssertUnwindSafe(|| compute(self)));
        let computed = computed.unwrap_or_else(|cause| match cause.downcast_ref() {
            Some(full @ DeviceFault::Full { .. }) => Err(full.clone().into()),
            Some(failed) => {
                // Unwinding drops the job's reply channel, and the caller then looks up the reason.
                self.state.set_panicked(&failed.to_string());
                resume_unwind(cause)
            }
            None => resume_unwind(cause),
        });
        self.computing = false;
        self.files.intact()?;
        computed
    }

    /// Whether the last panic happened inside [`compute`](Self::compute). Clears the flag.
    pub(crate) fn was_computing(&mut self) -> bool {
        let was_computing = std::mem::take(&mut self.computing);
        if was_computing {
            self.state.busy.end(Instant::now());
        }
        was_computing
    }

    /// Releases every claim, unpinning all experts.
    pub(crate) fn release_all(&mut self) {
        if let Some((disk, mut sink)) = self.disk() {
            disk.release_all(&mut sink);
        }
        if let Some(cpu) = &mut self.cpu {
            cpu.drop_waves();
        }
        self.end_loans();
    }

    pub(crate) fn kernels(&mut self) -> &mut dyn DynKernels {
        &mut *self.kernels
    }

    /// The experts in the memory of the device.
    pub(crate) fn on_device(&self) -> BTreeSet<ExpertId> {
        self.experts.ids().collect()
    }

    /// Loads the trunk. With `embedding_on_disk`, the embedding table stays on disk.
    pub(crate) fn load_trunk(&mut self, tensors: &Tensors, embedding_on_disk: bool) -> Result<(), EngineError> {
        if self.trunk.is_some() {
            return Err(EngineError::TrunkLoaded);
        }
        if self.state.layers().is_empty() {
            return Err(EngineError::Call("an engine without layers takes no trunk".into()));
        }
        tensors.note_files(&mut self.files);
        let mut trunk = self.compute(|Self { kernels, state, .. }| {
            Ok(Trunk::load_range(&**kernels, &state.spec, state.layers(), tensors)?)
        })?;
        self.check_trunk(&trunk, tensors)?;
        if embedding_on_disk {
            let on_disk = trunk.embed_from_disk()?;
            self.state.meter.update(|stats| stats.embedding_on_disk = on_disk);
        }
        let cache = self.compute(|Self { kernels, state, cpu, .. }| {
            if let Some(cpu) = cpu {
                kernels.reserve(cpu.capacity());
            }
            Ok(KvCache::with_plan(&**kernels, state.cache_plan()))
        })?;
        self.state.set_trunk_identity(&self.kernels.class(), &self.first_class, tensors);
        self.state.predictor.set_shape(Shape::of(&self.state.spec, self.state.layers(), tensors)?);
        self.state.trunk_loaded(trunk.bytes());
        self.trunk = Some((trunk, cache));
        self.forget_digests();
        Ok(())
    }

    /// Frees the trunk and the KV cache. Sessions can still be opened.
    pub(crate) fn unload_trunk(&mut self) {
        self.unload_mtp();
        self.forget_digests();
        if self.trunk.take().is_some() {
            self.state.trunk_loaded(0);
        }
    }

    /// Replaces the KV cache with an empty one. The old one is freed first, so that the budget holds.
    pub(crate) fn resize_kv(&mut self, pages: usize) {
        self.unload_mtp();
        self.state.count(|activity| activity.pages = pages);
        let Some((trunk, old)) = self.trunk.take() else { return };
        drop(old);
        self.trunk = Some((trunk, KvCache::with_plan(&*self.kernels, self.state.cache_plan())));
    }

    pub(crate) fn has_trunk(&self) -> bool {
        self.trunk.is_some()
    }

    /// Makes an expert resident, replacing any other copy.
    pub(crate) fn load_expert(&mut self, id: ExpertId, tensors: &Tensors) -> Result<(), EngineError> {
        self.forget_digests();
        let precision = tensors.precision();
        let weights = expert_weights(&self.state.spec, id, tensors)?;
        let needs_floats = needs_float_rows(self.state.settings.executor, &weights);
        tensors.note_files(&mut self.files);
        self.check_expert(id, &weights, tensors)?;
        if self.cpu.is_some() {
            self.remove_from_disk(id);
            self.experts.remove(&id);
            if let Some((cpu, kernels, experts)) = self.cpu() {
                cpu.add(id, weights, precision, kernels, experts);
            }
            // If the mapped file became unreadable, invalid weights may already have been copied to the device.
            if let Err(lost) = tensors.intact() {
                self.drop_expert(id);
                return Err(lost.into());
            }
        } else {
            let expert = self.compute(|executor| Ok(executor.kernels.expert(weights)))?;
            self.remove_from_disk(id);
            self.experts.insert(id, (expert, precision));
        }
        self.needs_floats.insert(id, needs_floats);
        self.state.expert_loaded(id, precision, tensors.data_bytes());
        self.note_device();
        Ok(())
    }

    /// Registers an expert on disk, to be read on demand. Replaces any other copy.
    pub(crate) fn load_expert_on_disk(&mut self, id: ExpertId, tensors: &Tensors) -> Result<(), EngineError> {
        self.forget_digests();
        // Only shapes and types are needed here. Converting each expert would read the whole model.
        let weights = match blank_expert(&self.state.spec, id, tensors) {
            Some([gate, up, down]) => Gated { gate, up, down },
            None => expert_weights(&self.state.spec, id, tensors)?,
        };
        self.check_expert(id, &weights, tensors)?;
        if self.disk.is_none() {
            let budget = self.state.accounts(|accounts| accounts.disk_cache_bytes);
            let disk = DiskOffload::new(budget, self.state.settings.readers);
            self.disk = Some(disk.map_err(|error| OffloadError::Start { why: error.to_string() })?);
        }
        self.loans.note_expert(tensors.data_bytes());
        let was_on_disk = self.is_on_disk(id);
        let Some((disk, mut sink)) = self.disk() else { return Ok(()) };
        disk.add(id, tensors, &mut sink)?;
        if !weights.up.is_mapped() {
            disk.note_copied(id);
        }
        // `add` has evicted a copy in the disk cache, but not a resident one, nor one that CPU offload put on the GPU.
        if !was_on_disk || self.cpu.is_some() {
            self.experts.remove(&id);
        }
        if let Some(cpu) = &mut self.cpu {
            cpu.add_on_disk(id, tensors.precision(), &weights, &*self.kernels);
        }
        self.note_device();
        self.needs_floats.insert(id, needs_float_rows(self.state.settings.executor, &weights));
        self.state.expert_on_disk(id, tensors.precision(), tensors.data_bytes());
        Ok(())
    }

    /// Resizes the memory cache for experts on disk.
    pub(crate) fn set_disk_cache_bytes(&mut self, bytes: u64) {
        self.state.set_disk_cache_bytes(bytes);
        self.resize_disk_cache();
        self.choose_predictor();
        self.note_disk();
    }

    /// Whether the disk cache fits its budget. Pinned experts can keep it over budget, and the ledger then counts the
    /// excess.
    pub(crate) fn is_disk_cache_within_budget(&self) -> bool {
        self.note_disk();
        self.disk.as_ref().is_none_or(|disk| disk.bytes() <= disk.capacity())
    }

    /// Drops an expert, and returns whether it was held.
    pub(crate) fn drop_expert(&mut self, id: ExpertId) -> bool {
        self.forget_digests();
        self.state.expert_dropped(id);
        self.needs_floats.remove(&id);
        let on_disk = self.remove_from_disk(id);
        let on_cpu = self.cpu.as_mut().is_some_and(|cpu| cpu.remove(id));
        let on_device = self.experts.remove(&id).is_some();
        if let Some((cpu, kernels, experts)) = self.cpu() {
            cpu.fill(kernels, experts);
        }
        self.note_device();
        on_device || on_disk || on_cpu
    }

    fn remove_from_disk(&mut self, id: ExpertId) -> bool {
        self.disk().is_some_and(|(disk, mut sink)| disk.remove(id, &mut sink))
    }

    fn disk(&mut self) -> Option<(&mut DiskOffload, Sink<'_>)> {
        let Self { kernels, state, experts, cpu, disk, .. } = self;
        let sink = Sink { kernels: &**kernels, spec: &state.spec, experts, cpu: cpu.as_mut() };
        disk.as_mut().map(|disk| (disk, sink))
    }

    fn cpu(&mut self) -> Option<(&mut CpuOffload, &dyn DynKernels, &mut DeviceExperts)> {
        let Self { kernels, experts, cpu, .. } = self;
        cpu.as_mut().map(|cpu| (cpu, &**kernels, experts))
    }

    /// The precision of an expert, if it is held in memory or on disk.
    fn precision(&self, id: ExpertId) -> Option<Precision> {
        let on_cpu = || self.cpu.as_ref().and_then(|cpu| cpu.precision(id));
        let on_disk = || self.disk.as_ref().and_then(|disk| disk.precision(id));
        self.experts.get(&id).map(|(_, precision)| *precision).or_else(on_cpu).or_else(on_disk)
    }

    fn is_on_disk(&self, id: ExpertId) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.precision(id).is_some())
    }

    /// Whether using an expert requires a claim on the disk cache. This is so even while the expert is cached. Under
    /// CPU offload, a copy on the GPU needs no claim.
    fn comes_from_disk(&self, id: ExpertId) -> bool {
        self.is_on_disk(id) && !self.has_gpu_copy(id)
    }

    /// Whether CPU offload has put a copy of an expert on the GPU.
    fn has_gpu_copy(&self, id: ExpertId) -> bool {
        self.cpu.is_some() && self.experts.contains(&id)
    }

    fn has_cpu_offload(&self) -> bool {
        self.cpu.is_some()
    }

    /// Whether batches may have to wait for experts from disk.
    pub(crate) fn has_disk_offload(&self) -> bool {
        self.disk.is_some()
    }

    /// Whether the experts of the next layer are predicted.
    fn predicts(&self) -> bool {
        let on_cpu = || self.cpu.as_ref().is_some_and(CpuOffload::holds_any);
        // A disk cache of size zero has nothing to prefetch into, so predicting for it would waste an attention pass.
        let on_disk = self.disk.as_ref().is_some_and(|disk| disk.capacity() > 0);
        on_disk || on_cpu() || self.state.settings.measure_recall
    }

    /// Advances the offload caches' clocks at the start of a batch.
    fn tick(&mut self) {
        self.close_call_window();
        if let Some(disk) = &mut self.disk {
            disk.tick();
        }
        if let Some(cpu) = &mut self.cpu {
            cpu.tick();
        }
    }

    /// Opens a claim on experts on disk. It must be [released](Self::release).
    fn claim(&mut self) -> Option<ClaimId> {
        self.disk.as_mut().map(DiskOffload::claim)
    }

    /// Pins experts for `claim`, and reads those that are not cached.
    fn need(&mut self, claim: ClaimId, ids: &[ExpertId]) {
        if let Some((disk, mut sink)) = self.disk() {
            disk.need(claim, ids, &mut sink);
        }
    }

    /// Prefetches those of the predicted experts that are on disk.
    fn prefetch_from_disk(&mut self, claim: ClaimId, ids: &[ExpertId]) {
        let ids: Vec<ExpertId> = ids.iter().copied().filter(|id| self.comes_from_disk(*id)).collect();
        if let Some((disk, mut sink)) = self.disk() {
            disk.prefetch(claim, &ids, &mut sink);
        }
    }

    /// The experts that `claim` needs and that can be computed now, or the failure to read one of them.
    fn ready(&mut self, claim: ClaimId) -> Result<Vec<ExpertId>, OffloadError> {
        self.disk.as_mut().map_or(Ok(Vec::new()), |disk| disk.ready(claim))
    }

    fn is_ready(&self, claim: ClaimId) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.is_ready(claim))
    }

    /// Reports experts as computed for `claim`, each with its fraction of the rows.
    fn computed(&mut self, claim: ClaimId, ids: &[(ExpertId, f64)]) {
        // A use on the GPU is no reason to keep the expert in host memory.
        let ids: Vec<_> =
            ids.iter().map(|&(id, share)| (id, if self.has_gpu_copy(id) { 0.0 } else { share })).collect();
        if let Some((disk, mut sink)) = self.disk() {
            disk.computed(claim, &ids, &mut sink);
        }
    }

    fn release(&mut self, claim: ClaimId) {
        if let Some((disk, mut sink)) = self.disk() {
            disk.release(claim, &mut sink);
        }
    }

    /// Ready when a disk read has finished. Call [`settle`](Self::settle) next.
    pub(crate) fn poll_disk(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.disk.as_mut().map_or(Poll::Pending, |disk| disk.poll(context))
    }

    /// Adds finished disk reads to the cache.
    pub(crate) fn settle(&mut self) {
        let Some((disk, mut sink)) = self.disk() else { return };
        disk.settle(&mut sink);
        let failed_reads = disk.take_failed_reads();
        let unreadable = Vec::from_iter(failed_reads.iter().map(|(file, failed)| (*failed, disk.experts_in(file))));
        for (failed, in_same_file) in unreadable {
            self.state.note_failed_read(failed, in_same_file);
        }
        self.note_disk();
    }

    fn note_disk(&self) {
        let Some(disk) = &self.disk else { return };
        let bytes_in_memory = disk.bytes();
        let counts = disk.counts();
        let bytes_read = disk.bytes_read();
        let in_memory = disk.in_memory();
        self.state.meter.update(|stats| {
            stats.hits = counts.hits;
            stats.misses = counts.misses;
            stats.prefetched = counts.prefetched;
            stats.prefetch_used = counts.prefetch_used;
            stats.bytes_read = bytes_read;
            stats.in_memory = in_memory;
            stats.bytes_in_memory = bytes_in_memory;
        });
    }

    fn context(&mut self) -> Result<ForwardContext<'_>, EngineError> {
        let (trunk, cache) = self.trunk.as_mut().ok_or(EngineError::NoTrunk)?;
        Ok(ForwardContext { kernels: &mut *self.kernels, trunk, cache, gate_bias: self.gate_bias.as_deref() })
    }

    /// The engine's next layer with experts, from `layer` on.
    fn sparse_layer_from(&self, layer: usize) -> Option<usize> {
        (layer..self.state.layers().end).find(|layer| self.state.spec.is_sparse(*layer))
    }

    /// Computes the batch's experts that are in memory, and the shared expert. Some may have been `launched` already.
    fn run_held(&mut self, batch: &Batch, launched: Option<Launched>) -> Result<LayerOutputs, EngineError> {
        if let Some(outputs) = self.run_shared(batch) {
            return outputs;
        }
        let needs_launch = |id: ExpertId| launched.as_ref().is_none_or(|launched| !launched.has(id.index));
        // A launch on the device includes the shared expert.
        let with_shared = launched.is_none();
        let mut outputs = self.run(batch, needs_launch, with_shared)?;
        outputs.launched = launched;
        Ok(outputs)
    }

    /// Computes the batch's experts `ids`, all of which must be in memory, into `outputs`.
    fn run_more(&mut self, batch: &Batch, ids: &[ExpertId], outputs: &mut LayerOutputs) -> Result<(), EngineError> {
        if let Some(id) = ids.iter().find(|id| !self.is_in_memory(**id)) {
            return Err(EngineError::NotHeld(*id));
        }
        let needs_launch = |id: ExpertId| outputs.launched.as_ref().is_none_or(|launched| !launched.has(id.index));
        let more = self.run(batch, |id| ids.contains(&id) && needs_launch(id), false)?;
        outputs.join(more);
        Ok(())
    }

    /// Whether an expert can be computed now.
    fn is_in_memory(&self, id: ExpertId) -> bool {
        self.experts.contains(&id) || self.host_weights(id).is_some()
    }

    fn host_weights(&self, id: ExpertId) -> Option<&Gated<Weight>> {
        self.cpu.as_ref().and_then(|cpu| cpu.weights(id))
    }

    /// Computes the batch's experts that are `wanted` and in memory: launches the device's part, computes the CPU's
    /// part meanwhile, then waits for the device.
    fn run(
        &mut self,
        batch: &Batch,
        wanted: impl Fn(ExpertId) -> bool,
        shared: bool,
    ) -> Result<LayerOutputs, EngineError> {
        self.compute(|executor| executor.run_now(batch, wanted, shared))
    }

    /// The body of [`run`](Self::run), which must be called inside [`compute`](Self::compute).
    fn run_now(
        &mut self,
        batch: &Batch,
        wanted: impl Fn(ExpertId) -> bool,
        shared: bool,
    ) -> Result<LayerOutputs, EngineError> {
        let layer = batch.layer();
        let since = Instant::now();
        let mut weighted = Vec::new();
        let mut on_cpu = Vec::new();
        if self.cpu.is_some() {
            for group in batch.adapters.groups(layer, batch.routes()) {
                let id = ExpertId { layer, index: group.expert };
                let runs_on_cpu = wanted(id) && !self.experts.contains(&id) && self.host_weights(id).is_some();
                if runs_on_cpu {
                    weighted.extend(group.pairs.iter().map(|pair| Weighted { row: pair.row, weight: pair.weight }));
                    on_cpu.push((id, group.rows(), group.terms));
                }
            }
        }
        let (trunk, cache) = self.trunk.as_mut().ok_or(EngineError::NoTrunk)?;
        let mut context = ForwardContext { kernels: &mut *self.kernels, trunk, cache, gate_bias: None };
        // Download the CPU's input first. The device's queue is FIFO, so a later download would wait for the device's
        // experts.
        let rows = (!on_cpu.is_empty()).then(|| context.rows(batch));
        let experts = &self.experts;
        let held = |index| {
            let id = ExpertId { layer, index };
            experts.get(&id).filter(|_| wanted(id)).map(|(expert, _)| expert)
        };
        let pending = context.run_experts(batch, held, shared);
        self.flush();
        let cpu_calls: Vec<_> = on_cpu.iter().map(|(id, rows, terms)| (*id, &rows[..], terms.as_deref())).collect();
        let cpu_outputs = rows.and_then(|rows| self.compute_offloaded(rows, &cpu_calls, cpu_offload::phase_of(batch)));
        let mut outputs = pending.outputs(&mut *self.kernels);
        if let Some((cpu_outputs, cpu)) = cpu_outputs.zip(self.cpu.as_mut()) {
            add(cpu.row_pool(), &mut outputs.sums, &weighted, &cpu_outputs);
        }
        // The elapsed time is no valid throughput sample if the host did not wait for device-routed experts, or computed
        // only its share of them.
        if batch.is_on_device() || self.shares.is_computing_share {
            return Ok(outputs);
        }
        let routed = row_counts(batch.routes()).map(|(index, rows)| (ExpertId { layer, index }, rows));
        let computed = routed.filter(|(id, _)| wanted(*id) && self.is_in_memory(*id));
        let shared_rows = if shared { batch.routes().len() } else { 0 };
        self.record_throughput(computed, shared_rows, layer, since);
        Ok(outputs)
    }

    /// Submits queued work to the device before this thread turns to other work.
    fn flush(&mut self) {
        if let Some(routing) = self.kernels.routing() {
            routing.flush();
        }
    }

    /// Records a throughput sample for the `computed` experts with their row counts, and for the shared expert.
    fn record_throughput(
        &self,
        computed: impl Iterator<Item = (ExpertId, usize)>,
        shared_rows: usize,
        layer: u16,
        since: Instant,
    ) {
        let mut work = self.state.accounts(|accounts| {
            let mut work = Work::default();
            for (id, rows) in computed {
                let held = accounts.in_memory.get(&id).or_else(|| accounts.on_disk.get(&id));
                if let Some((precision, bytes)) = held {
                    work = work.with(1.0, *precision, *bytes as f64, rows);
                }
            }
            work
        });
        let spec = &self.state.spec;
        let shared = self.trunk.as_ref().and_then(|(trunk, _)| trunk.shared_expert(layer));
        if shared_rows > 0
            && let Some(width) = spec.shared_expert_intermediate_size()
            && let Some((precision, bytes)) = shared
        {
            // The shared expert counts as several routed ones, in proportion to its width.
            let expert_equivalents = width as f64 / spec.moe_intermediate_size() as f64;
            work = work.with(expert_equivalents, precision, bytes as f64, shared_rows);
        }
        self.state.pace(|pace| pace.note(work, since.elapsed().as_secs_f64(), Instant::now()));
    }
}
