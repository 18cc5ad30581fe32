//! Starts, inspects and stops engines, and changes their trunks and KV pools.

use std::time::Duration;

use coel_base::memory::{Charge, MemoryUse};
use coel_base::system::run_blocking;
use coel_model::serve::device::select_except;
use coel_model::serve::device_name::{Device, DeviceError};
use coel_model::serve::engine::Engine;
use coel_model::serve::error::EngineError;
use coel_model::serve::options::EngineSettings;
use coel_model::serve::pace::benchmark_bytes;
use coel_model::serve::scratch::gpu_memory;
use coel_os::process::trim_heap;
use coel_placement::budget::LOADS_MAX;
use coel_placement::size::Size;
use coel_store::{Precision, Preload, RunningStage, Stage};
use coel_weights::tensors::Tensors;
use futures::future::join_all;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::super::blobs::trunk_parts;
use super::super::machine::{EngineStart, EngineState, LentContext, Role};
use super::{Driver, Event, Fault, Hosted, HostingError, Stop};
use crate::mesh::foreground::Need;

/// Stop waiting for running requests once the engines have been idle this long, because that means that their clients
/// have stopped reading.
const STALLED_AFTER: Duration = Duration::from_secs(20);
const STALL_PERIOD: Duration = Duration::from_millis(100);
/// A CPU's KV pool is copied in this many runs of layers.
const RESIZE_RUNS: u64 = 8;

async fn resize_kv(engine: &Engine, tokens: usize) -> Result<(), EngineError> {
    engine.resize_kv_keeping_cache(tokens).await?;
    let max_model_len = tokens.min(engine.spec().max_position_embeddings());
    info!(tokens, size = %Size(engine.memory().kv_bytes_reserved), max_model_len, "KV cache");
    Ok(())
}

impl Driver {
    pub(super) fn engines(&self) -> Vec<Hosted> {
        [self.node.loaded.hosted(), self.waiting.borrow().clone()].concat()
    }

    pub(super) fn engine(&self, index: u8) -> Hosted {
        let found = self.engines().into_iter().find(|model| model.device == index);
        let model = found.expect("the machine names only started engines");
        // Use the current metadata, because slices may have been added to the manifest since the engine started.
        Hosted { meta: self.meta().unwrap_or(model.meta), ..model }
    }

    fn charge(&self, purpose: MemoryUse, bytes: u64) -> Charge {
        self.settings.broker.loans().ledger().charge(purpose, bytes)
    }

    /// Charges the host memory through which a resize copies the pages.
    fn charge_resize(&self, engine: &Engine) -> Charge {
        let pool = engine.activity();
        let page_bytes = engine.memory().kv_bytes_reserved / pool.pages.max(1) as u64;
        let runs = if engine.device() == Device::Cpu { RESIZE_RUNS } else { 1 };
        self.charge(MemoryUse::Resizes, page_bytes * (pool.pages_cached + pool.pages_used) as u64 / runs)
    }

    pub(super) fn charge_benchmark(&self, model: &Hosted) -> Charge {
        self.charge(MemoryUse::DeviceChecks, benchmark_bytes(model.sizes.spec()))
    }

    /// Whether a started engine has loaded its first trunk.
    fn is_serving(&self, index: u8) -> bool {
        self.waiting.borrow().iter().all(|model| model.device != index)
    }

    /// The state of each engine. Expert lists are reused from the `unchanged` states where possible.
    pub(super) fn engine_states(&self, mut unchanged: Vec<EngineState>) -> Vec<EngineState> {
        let each = self.engines().into_iter().map(|Hosted { device: index, role, sizes, engine, trunk, .. }| {
            let known = unchanged.extract_if(.., |it| it.index == index).next();
            let offload = engine.offload_stats();
            let (held, paged) = known.map_or_else(|| self.node.loaded.held_on(index), |it| (it.held, it.paged));
            EngineState {
                index,
                role,
                sizes,
                trunk,
                is_serving: self.is_serving(index),
                ledger: engine.memory(),
                peak_bytes: self.node.loaded.peak_bytes(index),
                kv_tokens: engine.kv_tokens(),
                pool: engine.activity(),
                cache_bytes: offload.budget_bytes,
                gpu_expert_bytes: offload.device.budget_bytes,
                held,
                paged,
                mtp: self.mtp_state(index),
            }
        });
        each.collect()
    }

    pub(super) async fn probe(&self, devices: Vec<Device>) -> Result<Event, Stop> {
        let meta = self.meta()?;
        let EngineSettings { executor, threads, .. } = self.settings.engine;
        self.node.offer_disk(meta.id).await;
        let workload = self.settings.request.workload(&meta.sizes, threads);
        let preloaded_bytes = Preload::of(&self.node.blobs).bytes();
        let avoided = self.settings.broker.devices().faults.avoided(Some(meta.id));
        let probe = move |wanted| {
            let device = select_except(wanted, executor, workload.as_ref(), &avoided)?.device;
            let mut gpu = gpu_memory(device, executor, Some(meta.sizes.spec()));
            // Preloaded weights are freed as they are uploaded, so they must not lower an integrated GPU's budget.
            if let Some(gpu) = gpu.as_mut().filter(|gpu| gpu.is_shared) {
                gpu.free = gpu.free.saturating_add(preloaded_bytes).min(gpu.total.max(gpu.free));
            }
            Ok((device, gpu))
        };
        let probed = run_blocking(move || devices.into_iter().map(probe).collect::<Result<_, DeviceError>>()).await;
        probed.map(Event::Probed).map_err(|error| Stop::Device(Fault::Device, error.to_string()))
    }

    pub(super) async fn start_engine(&self, start: EngineStart) -> Result<Event, Stop> {
        let EngineStart { index, device, role, sizes, trunk, limits, kv_tokens, gpu_expert_bytes, slot_cut } = start;
        let node = &self.node;
        let meta = self.meta()?;
        let failed = |error| self.load_fault(device, "the trunk", error);
        let spec = sizes.spec().clone();
        let layers = match &role {
            Role::Whole => None,
            Role::Stage(layers) => Some(layers.clone()),
            Role::NoLayers => Some(0..0),
        };
        let settings = EngineSettings {
            layers,
            state_sessions_max: slot_cut.map(|cut| cut.sessions),
            kv_tokens: sizes.kv_tokens(limits.kv_tokens),
            kv: limits.kv,
            rows_max: (node.rows_max)(meta.spec().hidden_size(), meta.spec().num_experts_per_tok()),
            device_expert_bytes: gpu_expert_bytes,
            ..self.settings.engine.clone()
        };
        let mut started = self.started.clone().lock_owned().await;
        let launch = move || Engine::launch(device, spec, settings).inspect(|it| started.push(it.clone()));
        let engine = run_blocking(launch).await.map_err(failed)?;
        self.supervise(&engine, meta.id);
        engine.set_foreground(node.view.waiters().foreground(Need::Model(meta.id)));
        node.offer.set_kernels(index, coel_model::serve::lineage::kernels_name(engine.class()));
        engine.set_source((self.settings.source_for)(&engine));
        engine.set_prompt_cache(node.view.prompt_cache().model(meta.id.0)).await.map_err(failed)?;
        let model = Hosted { device: index, role, meta, sizes, engine, trunk };
        self.waiting.send_modify(|waiting| waiting.push(model.clone()));
        if kv_tokens > 0 {
            resize_kv(&model.engine, kv_tokens).await.map_err(failed)?;
        }
        self.first_speed(&model, gpu_expert_bytes.is_some()).await.map(Event::Started).map_err(failed)
    }

    /// Stops all engines, and waits until their memory is free.
    pub(super) async fn stop_engines(&self) {
        if let Some(engine) = self.node.loaded.stopped() {
            warn!(fault = engine.fault(), "a compute thread has stopped; restarting the model's engines");
        } else if self.node.loaded.has_unreadable_trunk() {
            warn!("an n-gram table has changed on disk or cannot be read; restarting the model's engines");
        }
        self.node.loaded.clear();
        self.waiting.send_replace(Vec::new());
        let mut started = self.started.lock().await;
        if !started.is_empty() {
            self.node.loaded.flush(&started).await;
            join_all(started.iter().map(Engine::shut_down)).await;
            // The machine may never see this fault: an unload, or another model's loss of the GPU, can end it first.
            if started.iter().any(|it| it.health().has_fallback() && it.health().has_non_finite()) {
                self.clear_prompt_caches().await;
            }
            started.clear();
            run_blocking(trim_heap).await;
        }
    }

    /// Stops all engines, and keeps their weights of the deployed layout in memory.
    pub(super) async fn carry_over(&self) {
        if let Ok(meta) = self.meta() {
            self.carryover.retain(&self.node.assigned_parts(&meta)).await;
        }
        self.stop_engines().await;
    }

    /// Limits new requests on device `index` to `tokens`, and waits until `ended` completes or the requests stall.
    pub(super) async fn await_requests(
        &self,
        index: u8,
        tokens: usize,
        ended: impl Future<Output = ()>,
    ) -> Result<(), Stop> {
        self.node.loaded.kv_holds().set_ceiling(index, Some(tokens));
        let stalled = async {
            let mut busy_at = Instant::now();
            while busy_at.elapsed() < STALLED_AFTER {
                sleep(STALL_PERIOD).await;
                if self.engines().iter().any(|model| model.engine.is_busy()) {
                    busy_at = Instant::now();
                }
            }
        };
        self.interruptible(async {
            tokio::select! { () = ended => {} () = stalled => {} }
        })
        .await
    }

    pub(super) async fn set_kv_pool(&self, index: u8, tokens: Option<usize>) -> Result<(), HostingError> {
        let resized = match tokens {
            Some(tokens) => {
                let engine = self.engine(index).engine;
                // A request may have grown since the size was chosen. The next pass makes room for it.
                let tokens = tokens.max(self.node.loaded.kv_growth().running_tokens().min(engine.kv_tokens()));
                let _copies = self.charge_resize(&engine);
                resize_kv(&engine, tokens).await
            }
            None => Ok(()),
        };
        self.node.loaded.kv_holds().set_ceiling(index, None);
        if tokens.is_some() {
            self.node.loaded.note_profile_changed();
        }
        if self.node.loaded.running().borrow().contains_key(&index) {
            self.announce(index);
        }
        resized.map_err(|error| HostingError::load("the KV cache", error))
    }

    pub(super) fn lend_context(&self, index: u8, context: LentContext) {
        let loaded = &self.node.loaded;
        if loaded.kv_growth().offer(context) {
            loaded.note_profile_changed();
            if loaded.running().borrow().contains_key(&index) {
                self.announce(index);
            }
        }
    }

    pub(super) async fn flush_prefix_cache(&self, index: u8) {
        let engine = self.engine(index).engine;
        let pool = engine.activity();
        let bytes = engine.memory().kv_bytes_reserved / pool.pages as u64 * pool.pages_cached as u64;
        // This resize discards the cached pages, and keeps the pool's size.
        match engine.resize_kv(engine.kv_tokens()).await {
            Ok(()) => {
                self.node.loaded.note_prefix_cache_flushed(bytes);
                info!(size = %Size(bytes), "memory pressure: flushed the prefix cache");
            }
            Err(error) => warn!(%error, "cannot flush the prefix cache"),
        }
        run_blocking(trim_heap).await;
    }

    pub(super) fn announce(&self, index: u8) {
        if let Hosted { role: Role::Stage(layers), engine, trunk, .. } = self.engine(index) {
            let stage = Stage::new(layers.start as u16..layers.end as u16, trunk);
            let kv_tokens = self.node.loaded.kv_tokens_offered(&engine);
            self.node.loaded.set_running(index, RunningStage::new(stage, kv_tokens as u64));
        }
    }

    pub(super) async fn fetch_trunk(&self, Hosted { meta, role, trunk, .. }: &Hosted) -> Result<(), Stop> {
        let parts = trunk_parts(meta, role, *trunk);
        let state = self.node.view.mesh();
        let each: Vec<_> = parts.iter().map(|part| self.node.hold(part, &state, meta)).collect();
        let fetching = stream::iter(each).buffer_unordered(self.node.fetches_max()).try_collect::<()>();
        Ok(self.interruptible(fetching).await??)
    }

    /// Loads or replaces the trunk. The old one is freed before the new one is read, so the budget is never exceeded.
    pub(super) async fn load_trunk(&self, index: u8, trunk: Precision) -> Result<(), Stop> {
        let model = self.with_trunk(index, trunk).await?;
        let before = self.engine(index);
        let loaded = &self.node.loaded;
        if self.is_serving(index) {
            model.engine.unload_trunk().await.map_err(|error| HostingError::load("the trunk", error))?;
            loaded.set_model(model.clone());
            return self.read_trunk(&model).await.inspect_err(|_| loaded.set_model(before));
        }
        self.waiting.send_modify(|waiting| {
            for hosted in waiting.iter_mut().filter(|hosted| hosted.device == index) {
                hosted.trunk = trunk;
            }
        });
        if model.role != Role::NoLayers {
            self.counting(self.read_trunk(&model)).await?;
        }
        self.waiting.send_modify(|waiting| waiting.retain(|other| other.device != index));
        loaded.set_model(model);
        Ok(())
    }

    async fn read_trunk(&self, model: &Hosted) -> Result<(), Stop> {
        let node = &self.node;
        let Hosted { meta, engine, role, trunk: precision, .. } = model;
        let bytes = model.sizes.trunk_bytes(*precision);
        let state = node.view.mesh();
        let _reserved = node.loaded.reservations().take_anyway(bytes);
        let in_transit = node.loaded.reservations().count_in_transit(bytes);
        // Parts are downloaded ahead, and some are read while others are hashed. On a nearly full disk, space must be
        // freed for one part at a time.
        let is_tight = node.disk_is_tight(model.sizes.stored_trunk_bytes(*precision));
        let ahead = async { if is_tight { Ok(()) } else { self.fetch_trunk(model).await } };
        let parts = trunk_parts(meta, role, *precision);
        let mut reads = Vec::new();
        for part in &parts {
            reads.push(async {
                self.interruptible(node.hold(part, &state, meta)).await??;
                let tensors = self.interruptible(node.get(part, &state, meta)).await??;
                self.note_read(part);
                Ok(tensors)
            });
        }
        let read = stream::iter(reads).buffered(if is_tight { 1 } else { LOADS_MAX }).try_collect::<Vec<_>>();
        let ((), part_tensors) = tokio::try_join!(ahead, read)?;
        // An engine that is loading its first trunk is not yet counted in the node's memory total, so those bytes
        // stay in transit.
        if self.is_serving(model.device) {
            drop(in_transit);
        }
        let trunk = Tensors::merge(part_tensors).map_err(|error| HostingError::load("the trunk", error))?;
        // A GPU's trunk stays in host memory too, until the self-check has run it on the CPU.
        let host_copy = self.charge(MemoryUse::DeviceChecks, if engine.device() == Device::Cpu { 0 } else { bytes });
        engine.load_trunk_tensors(trunk).await.map_err(|error| self.load_fault(engine.device(), "the trunk", error))?;
        drop(host_copy);
        run_blocking(trim_heap).await;
        let name = state.registration(meta.id).map(|model| model.name.as_str());
        let precision = meta.sizes.rungs().name(*precision);
        info!(model = name, device = engine.class(), trunk = %Size(bytes), %precision, "trunk loaded");
        Ok(())
    }
}
