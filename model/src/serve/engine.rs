//! [`Engine`], the cloneable handle to a device's compute thread.
//!
//! One compute thread (`worker`) owns all tensors. Jobs reach it through a bounded queue and replies return through
//! oneshot channels, so async callers never compute. Synchronous callers use [`block_on`](super::block_on::block_on).
//! Memory use, which the [`Ledger`] reports, can be computed before anything is allocated. An engine knows only its own
//! experts, and reaches others through an optional [`ExpertSource`].

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use coel_adapters::BaseModel;
use coel_common::{CHUNK_ROWS, footprint::Footprint, ledger::Ledger, router::GateBias, sums::ExpertSums};
use coel_kernels::{cpu::profile::Profile, speed::ExpertSpeed};
use coel_weights::{config::ModelSpec, layout::ExpertId, slices::Precision};

pub(crate) use super::{block_on::block_on, error::EngineError};
use super::{
    device::{self, Device},
    disk::ModelCache,
    expert_source::ExpertSource,
    ids::SessionId,
    jobs::{Job, JobQueue, Reconfiguration},
    options::EngineSettings,
    requests::Terms,
    session::{Session, SessionOptions},
    stage::StageSession,
    state::{Activity, EngineState, health::Health},
    tasks::ComputeTasks,
    worker,
};
use crate::{
    nn::{
        adapter::LoadedAdapter,
        shares::call::{CopyDigests, HelpRefusal, PartCall, PartReply},
    },
    offload::{meter::OffloadStats, trained::PredictorHandle},
};

mod expert_calls;
mod loading;

/// The result of an expert call.
#[derive(Clone, Debug, PartialEq)]
pub struct Summed {
    pub sums: ExpertSums,
    /// The CPU's kernel class and precisions, if it computed experts that the GPU does not hold.
    pub cpu_class: Option<String>,
}

/// A handle on a device's compute thread. The thread ends when the last handle and session are gone, or when it is
/// [shut down](Self::shut_down).
#[derive(Clone, Debug)]
pub struct Engine {
    pub(crate) queue: JobQueue,
    device: Device,
    class: Arc<str>,
    footprint: Arc<Footprint>,
    next_session: Arc<AtomicU64>,
    base: Arc<BaseModel>,
    /// Defaults for the sessions that this handle opens.
    sessions: SessionOptions,
}

impl Engine {
    /// Starts the compute thread of `device` and waits for its first computation (on a GPU this may take seconds).
    /// [`Device::Auto`] falls back to the CPU.
    pub fn launch(device: Device, spec: ModelSpec, settings: EngineSettings) -> Result<Self, EngineError> {
        let layer_count = spec.num_hidden_layers();
        // An engine with the range `0..0` serves only expert calls. Any other empty range is an error.
        let has_layers = settings.layers != Some(0..0);
        if has_layers
            && let Some(layers) = &settings.layers
            && (layers.is_empty() || layers.end > layer_count)
        {
            return Err(EngineError::Start(format!(
                "layers {layers:?} are not a non-empty range within 0..{layer_count}"
            )));
        }
        let is_auto = device == Device::Auto;
        let start = |device: Device| {
            if is_auto && device != Device::Cpu {
                // The caller cannot change the device once weights load.
                device::probe::examine_fully(device, settings.executor).collect::<Result<(), EngineError>>()?;
            }
            let device_expert_bytes = if device == Device::Cpu { None } else { settings.device_expert_bytes };
            let kv_tokens = if has_layers { settings.kv_tokens } else { 0 };
            let settings = EngineSettings { device_expert_bytes, kv_tokens, ..settings.clone() };
            let state = EngineState::new(spec.clone(), settings).on(device);
            let (queue, jobs) = JobQueue::new(Arc::new(state));
            let class = worker::start(device, queue.state.clone(), jobs)?;
            tracing::debug!(%device, class, "started the compute thread");
            Ok(Self::new(queue, device, &class))
        };
        let workload = is_auto.then(|| device::Workload::inferred(&spec, [("exact", None); 2], settings.threads));
        let resolved = device::select_for(device, settings.executor, workload.as_ref())?.device;
        match start(resolved) {
            Err(error) if is_auto && resolved != Device::Cpu => {
                tracing::warn!(%error, "cannot start {resolved}; computing on the CPU");
                start(Device::Cpu)
            }
            started => started,
        }
    }

    pub(crate) fn new(queue: JobQueue, device: Device, class: &str) -> Self {
        let footprint = Arc::new(Footprint::of_range(&queue.state.spec, queue.state.layers()));
        let base = Arc::new(BaseModel::of(&queue.state.spec));
        let sessions = SessionOptions::default();
        Self { queue, device, class: class.into(), footprint, next_session: Arc::default(), base, sessions }
    }

    /// Another handle on this engine, whose [`open_session`](Self::open_session) and [`open_stage`](Self::open_stage)
    /// use `options`.
    #[must_use]
    pub fn with_sessions(&self, options: SessionOptions) -> Self {
        Self { sessions: options, ..self.clone() }
    }

    /// The default options of this handle's sessions.
    pub fn session_options(&self) -> &SessionOptions {
        &self.sessions
    }

    /// The device in use; never [`Device::Auto`].
    pub fn device(&self) -> Device {
        self.device
    }

    /// The kernel class. Engines of one [batch-invariant](Self::is_batch_invariant) class give bit-identical results.
    /// Loading a trunk can change it: `cuda` becomes, say, `cuda-sm86` if attention runs on tensor cores.
    pub fn class(&self) -> &str {
        self.queue.state.trunk_class.get().unwrap_or(&self.class)
    }

    /// The kernel class of its experts, which a trunk does not change.
    pub fn expert_class(&self) -> &str {
        &self.class
    }

    pub fn spec(&self) -> &ModelSpec {
        &self.queue.state.spec
    }

    pub fn settings(&self) -> &EngineSettings {
        &self.queue.state.settings
    }

    /// The layers that this engine runs.
    pub fn layers(&self) -> Range<usize> {
        self.queue.state.layers()
    }

    /// The memory footprint of this engine's layers.
    pub fn footprint(&self) -> &Footprint {
        &self.footprint
    }

    /// Whether the compute thread has ended, because of a fault or a [shutdown](Self::shut_down).
    pub fn is_stopped(&self) -> bool {
        self.queue.is_closed()
    }

    /// Fails all current and future work with [`EngineError::Stopped`], even if other handles or sessions exist.
    /// Returns once the compute thread has dropped its tensors or is declared hung.
    pub async fn shut_down(&self) {
        let state = &self.queue.state;
        state.shut_down();
        self.queue.wake();
        state.watchdog.unless_hung(state.ended()).await;
    }

    /// Runs tasks on the compute thread.
    pub fn tasks(&self) -> &ComputeTasks {
        &self.queue.state.tasks
    }

    /// Whether a step has failed because trunk weights that stay on disk had changed or could not be read.
    pub fn has_unreadable_trunk(&self) -> bool {
        self.queue.state.has_unreadable_trunk.load(Ordering::Relaxed)
    }

    /// The paged experts that must be loaded again, because reads from their files have failed.
    pub fn unreadable_experts(&self) -> super::unreadable::UnreadableExperts {
        self.queue.state.accounts(|accounts| accounts.unreadable.clone())
    }

    /// A counter that increases whenever there are further [unreadable experts](Self::unreadable_experts).
    pub fn failed_reads(&self) -> u64 {
        self.queue.state.accounts(|accounts| accounts.failed_reads)
    }

    /// Why the compute thread has ended, if a fault ended it.
    pub fn fault(&self) -> Option<String> {
        self.queue.state.fault()
    }

    pub fn health(&self) -> &Health {
        &self.queue.state.health
    }

    /// The instructions that the GPU goes without, and why: "without tensor cores, because ...".
    pub fn simpler_kernels(&self) -> Option<String> {
        coel_os::sync::lock(&self.queue.state.simpler_kernels).clone()
    }

    /// The experts held, in memory or on disk, and at which precision.
    pub fn held(&self) -> BTreeMap<ExpertId, Precision> {
        self.queue.state.accounts(|accounts| {
            let held = accounts.in_memory.iter().chain(&accounts.on_disk);
            held.map(|(id, (precision, _))| (*id, *precision)).collect()
        })
    }

    /// The experts currently in GPU memory.
    ///
    /// # Errors
    /// Fails if the compute thread has ended.
    pub async fn on_gpu(&self) -> Result<BTreeSet<ExpertId>, EngineError> {
        match self.device {
            Device::Cuda(_) | Device::Vulkan(_) => self.queue.ask(|reply| Job::ListOnDevice { reply }).await,
            Device::Auto | Device::Cpu | Device::Emulated { .. } => Ok(BTreeSet::new()),
        }
    }

    /// Bytes of all experts held, in memory or on disk.
    pub fn held_bytes(&self) -> u64 {
        self.queue.state.accounts(|accounts| {
            accounts.in_memory.values().chain(accounts.on_disk.values()).map(|(_, bytes)| bytes).sum()
        })
    }

    /// Statistics of disk offload, CPU offload and expert prediction.
    pub fn offload_stats(&self) -> OffloadStats {
        let state = &self.queue.state;
        let (on_disk, budget_bytes) = state.accounts(|accounts| (accounts.on_disk.len(), accounts.disk_cache_bytes));
        let mut stats = OffloadStats { on_disk, budget_bytes, ..state.meter.read() };
        stats.device.budget_bytes = state.settings.device_expert_bytes.unwrap_or(0);
        stats
    }

    /// The bytes by which the experts on disk exceed their cache, or `None` if there are none.
    pub(crate) fn uncached_bytes(&self) -> Option<u64> {
        self.queue.state.accounts(|accounts| {
            let bytes: u64 = accounts.on_disk.values().map(|(_, bytes)| *bytes).sum();
            (bytes > 0).then(|| bytes.saturating_sub(accounts.disk_cache_bytes))
        })
    }

    /// The bytes of experts that are read for each prompt chunk, or `None` if longer chunks save no reads.
    pub fn streamed_bytes(&self) -> Option<u64> {
        self.uncached_bytes().filter(|_| self.class().starts_with("cpu"))
    }

    /// The handle for selecting the expert predictor, and for loading and saving the trained one.
    pub fn predictor(&self) -> &PredictorHandle {
        &self.queue.state.predictor
    }

    /// Current memory accounting.
    pub fn memory(&self) -> Ledger {
        let state = &self.queue.state;
        if state.is_shut_down() && state.has_ended() {
            return Ledger::default();
        }
        let stats = state.meter.read();
        let settings = &state.settings;
        let kv_bytes_reserved = state.kv_bytes();
        state.accounts(|accounts| {
            let disk_cache_bytes = if accounts.on_disk.is_empty() { 0 } else { accounts.disk_cache_bytes };
            let expert_bytes = accounts.in_memory_bytes;
            let disk_cache_bytes_reserved = disk_cache_bytes.max(stats.bytes_in_memory);
            // The GPU's copies of resident experts, as opposed to its copies of experts on disk.
            let resident_on_gpu_bytes = stats.device.bytes - stats.device.on_disk_bytes;
            let cpu_offload_bytes = expert_bytes.saturating_sub(resident_on_gpu_bytes) + disk_cache_bytes_reserved;
            Ledger {
                trunk_bytes: accounts.trunk_bytes.unwrap_or(0) + accounts.mtp_bytes,
                expert_bytes,
                disk_cache_bytes_reserved,
                disk_cache_bytes_promoted: stats.device.on_disk_bytes,
                cpu_offload_bytes: if settings.device_expert_bytes.is_some() { cpu_offload_bytes } else { 0 },
                kv_bytes_reserved,
                buffer_bytes: self.footprint.buffer_bytes(settings.rows_max.max(CHUNK_ROWS)),
            }
        })
    }

    /// Cumulative counters and KV pool occupancy.
    pub fn activity(&self) -> Activity {
        self.queue.state.activity()
    }

    /// Whether the engine is computing or did so a moment ago. It stays true between the tokens of a completion, so
    /// background work can yield to serving.
    pub fn is_busy(&self) -> bool {
        self.queue.state.busy.is_busy(Instant::now())
    }

    /// Whether verifying drafts gives the same logits as single steps. This is false with the burn executor, and with a
    /// wire format that depends on the call. CPU offload is not taken into account: there, the last bits of an expert's
    /// output depend on the device that computes it, with or without drafts.
    pub fn is_batch_invariant(&self) -> bool {
        self.queue.state.is_batch_invariant()
    }

    /// The number of open sessions that had a request during the last few batches.
    pub fn active_sessions(&self) -> usize {
        self.queue.state.active_sessions.load(Ordering::Relaxed)
    }

    /// Returns and resets the routing counts of this engine's sessions. Prefill and decode both count, with or without
    /// an adapter. Prefix-cache hits, unaccepted drafts and peers' expert calls are not counted.
    pub fn take_routed_rows(&self) -> coel_common::routed::RoutedRows {
        let empty = coel_common::routed::RoutedRows::zeroed(self.spec());
        self.queue.state.routed(|routed| std::mem::replace(routed, empty))
    }

    /// Benchmarks expert throughput. Blocks the compute thread for a few tenths of a second.
    ///
    /// # Errors
    /// Fails if the compute thread has ended.
    pub async fn measure_speed(&self) -> Result<ExpertSpeed, EngineError> {
        let measured = self.queue.ask(|reply| Job::MeasureSpeed { reply }).await?;
        self.queue.state.pace(|pace| pace.set_measured(measured));
        Ok(measured)
    }

    /// The benchmark's result, if it also holds for an engine with other layers.
    pub fn baseline(&self) -> Option<super::pace::Baseline> {
        self.queue.state.pace(|pace| pace.baseline())
    }

    /// Takes an earlier engine's [result](Self::baseline) instead of a benchmark.
    pub fn set_baseline(&self, baseline: super::pace::Baseline) {
        self.queue.state.pace(|pace| pace.set_baseline(baseline));
    }

    /// See [`Job::CheckFiles`].
    pub(crate) async fn check_files(&self) -> Result<(), EngineError> {
        self.queue.ask(|reply| Job::CheckFiles { reply }).await
    }

    /// See [`Job::Profile`].
    pub(crate) async fn profile(&self, threads: Option<usize>) -> Result<Option<Profile>, EngineError> {
        self.queue.ask(|reply| Job::Profile { threads, reply }).await
    }

    /// Sets or clears the router bias toward nearby experts, starting with the next batch.
    pub fn set_gate_bias(&self, bias: Option<GateBias>) {
        self.queue.state.set_gate_bias(bias);
    }

    /// Expert throughput observed while serving, or the benchmark's until there is enough data. `None` before the
    /// benchmark.
    pub fn speed(&self) -> Option<ExpertSpeed> {
        self.queue.state.pace(|pace| pace.speed(Instant::now()))
    }

    /// Prefill speedup of Q4 and Q8 weights over exact ones; 1 before the benchmark.
    pub fn prefill_speedup(&self) -> [f64; 2] {
        self.queue.state.pace(|pace| pace.prefill_speedup)
    }

    /// Takes the durations of the batches since the last call, without their waits for the disk. `None` if they also
    /// depend on peers.
    pub fn take_times(&self) -> Option<coel_common::times::EngineTimes> {
        self.queue.state.take_times()
    }

    /// Exempts a low-priority engine from yielding while `foreground` is active.
    pub fn set_foreground(&self, foreground: crate::system::guest::Foreground) {
        self.queue.state.set_foreground(foreground);
    }

    /// The fraction of time that the latest benchmark spent waiting for a CPU.
    pub fn benchmark_wait_share(&self) -> f64 {
        self.queue.state.pace(|pace| pace.wait_share)
    }

    /// Both parts of the latest benchmark. `None` without CPU offload.
    pub fn offload_benchmark(&self) -> Option<super::pace::OffloadBenchmark> {
        self.queue.state.pace(|pace| pace.offload)
    }

    /// Sets the source of remote experts. Without one, a missing expert is an [`EngineError::NotHeld`].
    pub fn set_source(&self, source: Arc<dyn ExpertSource>) {
        self.queue.state.set_source(source);
    }

    /// The digests of the weights with which the engine would share another node's matmuls now.
    pub async fn offer_help(&self) -> Result<Arc<CopyDigests>, HelpRefusal> {
        self.queue.ask(|reply| Job::OfferHelp { reply }).await.unwrap_or(Err(HelpRefusal::NoCopy))
    }

    /// Computes part of another node's matmul. The call need not be valid.
    pub async fn compute_part(&self, call: PartCall) -> Result<PartReply, HelpRefusal> {
        self.queue.ask(|reply| Job::ComputePart { call, reply }).await.unwrap_or(Err(HelpRefusal::NoCopy))
    }

    /// Loads the earlier precision plans listed in `peer`, the cache note of a node whose cache files are being copied.
    /// Returns this node's note, `own`, merged with the peer's.
    pub fn learn_plans(&self, own: &[u8], peer: &[u8]) -> Vec<u8> {
        self.queue.state.keys.merge(own, peer)
    }

    /// Gives the prefix cache a disk tier. Only the first call has an effect.
    pub async fn set_prompt_cache(&self, cache: ModelCache) -> Result<(), EngineError> {
        self.queue.ask(|reply| Job::SetPromptCache { cache, reply }).await
    }

    /// Writes the cached prefixes that are not on disk yet, most recent chat first and within a time limit. Resizing
    /// the pool and unloading the trunk also flush, but [`shut_down`](Self::shut_down) does not.
    pub async fn flush_prompt_cache(&self) {
        // A stopped engine has nothing to write.
        let _ = self.queue.ask(|reply| Job::Flush { reply }).await;
    }

    /// KV pool capacity in tokens.
    pub fn kv_tokens(&self) -> usize {
        self.activity().pages * self.queue.state.settings.page_tokens
    }

    /// Replaces the KV pool with an empty one of `tokens`, rounded up to whole pages. Open sessions are recomputed; a
    /// request that no longer fits fails with [`EngineError::TooLong`].
    pub async fn resize_kv(&self, tokens: usize) -> Result<(), EngineError> {
        let tokens = if self.layers().is_empty() { 0 } else { tokens };
        self.queue.ask(|reply| Job::Reconfigure { change: Reconfiguration::ResizeKv { tokens }, reply }).await
    }

    /// Like [`resize_kv`](Self::resize_kv), but keeps as much of the prefix cache as fits.
    pub async fn resize_kv_keeping_cache(&self, tokens: usize) -> Result<(), EngineError> {
        let tokens = if self.layers().is_empty() { 0 } else { tokens };
        self.queue.ask(|reply| Job::Reconfigure { change: Reconfiguration::CarryKv { tokens }, reply }).await
    }

    /// Opens a session of up to `capacity_tokens`. It allocates KV pages as it grows, and waits if none are free.
    ///
    /// # Errors
    /// [`EngineError::TooLong`] if the pool or the context is too small, and [`EngineError::Call`] unless the engine
    /// runs all layers.
    pub fn open_session(&self, capacity_tokens: usize) -> Result<Session, EngineError> {
        self.open_session_with(capacity_tokens, self.sessions.clone())
    }

    /// Like [`open_session`](Self::open_session), with `options`. An adapter of another model is an
    /// [`EngineError::Call`].
    pub fn open_session_with(&self, capacity_tokens: usize, options: SessionOptions) -> Result<Session, EngineError> {
        let id = self.new_session(capacity_tokens, &options)?;
        if !self.queue.state.runs_all_layers() {
            let layers = self.layers();
            return Err(EngineError::Call(format!("layers {layers:?} are only a part of the model; use open_stage")));
        }
        Ok(Session::new(self.queue.clone(), id, capacity_tokens, options))
    }

    /// Opens a session on this engine's layers, as one stage of a pipeline.
    ///
    /// Requests with a lower `priority` value get pages first, and are never preempted for one with a higher value.
    /// Every stage must be given the same value for a request, such as its start time. Otherwise two requests can keep
    /// evicting each other on different stages. An engine that runs all layers ignores `priority`.
    ///
    /// # Errors
    /// [`EngineError::TooLong`] if the pool or the context is smaller than `capacity_tokens`.
    pub fn open_stage(&self, capacity_tokens: usize, priority: u64) -> Result<StageSession, EngineError> {
        self.open_stage_with(capacity_tokens, priority, self.sessions.clone())
    }

    /// Like [`open_stage`](Self::open_stage), with `options`. An adapter needs only this engine's layers.
    pub fn open_stage_with(
        &self,
        capacity_tokens: usize,
        priority: u64,
        options: SessionOptions,
    ) -> Result<StageSession, EngineError> {
        let id = self.new_session(capacity_tokens, &options)?;
        let priority = if self.queue.state.runs_all_layers() { Terms::LOCAL.priority } else { priority };
        Ok(StageSession::new(self.queue.clone(), id, capacity_tokens, priority, options))
    }

    fn new_session(&self, capacity_tokens: usize, options: &SessionOptions) -> Result<SessionId, EngineError> {
        if let Some(adapter) = &options.adapter {
            self.check_adapter(adapter, self.layers())?;
        }
        let may_grow = options.may_outgrow_pool && capacity_tokens <= self.spec().max_position_embeddings();
        let needed_tokens = if may_grow { capacity_tokens.min(self.kv_tokens()) } else { capacity_tokens };
        self.queue.state.check_capacity(needed_tokens)?;
        Ok(SessionId(self.next_session.fetch_add(1, Ordering::Relaxed)))
    }

    /// Divides decoding sessions into `stages` batches, so that every stage of their route has a batch to compute. The
    /// default is 1 for an engine that runs all layers, and 2 for any other.
    pub fn set_pipeline_depth(&self, stages: usize) {
        self.queue.state.set_pipeline_depth(stages);
    }

    fn check_adapter(&self, adapter: &LoadedAdapter, layers: Range<usize>) -> Result<(), EngineError> {
        if *adapter.base() != *self.base {
            return Err(EngineError::Call(format!("the adapter is for another model, {}", adapter.base())));
        }
        if !adapter.covers(layers.clone()) {
            return Err(EngineError::Call(format!("the adapter was loaded without some of layers {layers:?}")));
        }
        Ok(())
    }

    fn check_expert(&self, id: ExpertId) -> Result<(), EngineError> {
        self.spec().has_expert(id).then_some(()).ok_or(EngineError::NoSuchExpert(id))
    }
}
