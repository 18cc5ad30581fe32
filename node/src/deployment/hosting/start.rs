//! Starts the engine: selects a device, settles its [budget](super::budget) and loads the trunk.
//!
//! A GPU that runs out of memory is tried again with less, so the attempts end. One that cannot run the model is replaced by the
//! CPU if the user left the choice to the node, and ends the node otherwise.

use std::sync::Arc;

use coel_model::budget::gpu::GpuMemory;
use coel_model::kernels::fault::DeviceFault;
use coel_model::serve::device::{self, Device, DeviceError};
use coel_model::serve::engine::{Engine, EngineError, EngineOptions};
use coel_model::serve::scratch::gpu_memory;
use coel_model::serve::setup::EngineSetup;
use coel_store::{Command, Model, ModelId, Precision, State};
use tracing::{info, warn};

use super::budget::Budget;
use super::{HeldExperts, Hosting, HostingError, LoadedModel, RETRY, is_gpu};
use crate::base::system::run_blocking;
use crate::catalog::registry::ModelMeta;
use crate::config::{Limits, Size};

/// How far the start has come, and what earlier attempts have shown.
#[derive(Default)]
pub(super) struct Start {
    /// The engine that runs and has no trunk yet, and the precision of the trunk that it waits for.
    engine: Option<(Engine, Precision)>,
    /// The GPU ran out of memory, so it is taken to have at most this much.
    gpu_bytes_max: Option<u64>,
    /// The GPU was given up for the CPU.
    on_cpu: bool,
}

/// One attempt to start.
#[derive(Clone, Copy)]
struct Attempt {
    device: Device,
    budget: Budget,
    trunk: Precision,
}

/// Why an attempt ended without a model.
enum Setback {
    /// The node's limits do not hold the model.
    TooSmall(String),
    /// The GPU does not hold it.
    DoesNotFit(DeviceError),
    /// The engine failed on this device, where it would have taken so many bytes.
    Engine {
        device: Device,
        bytes: u64,
        error: EngineError,
    },
    Hosting(HostingError),
}

impl Hosting {
    /// Gets to know the model, checks the budgets, starts the engine and loads the trunk. `None` where the node ends instead.
    pub(super) async fn start_engine(
        &self,
        state: &State,
        id: ModelId,
        registered: &Model,
    ) -> Result<Option<LoadedModel>, HostingError> {
        let meta = self.obtain(state, id, registered).await?;
        // Offered together with the trunk: a node that has everything needs no room to receive it.
        self.take_inventory(&meta).await;
        let mut start = self.start.lock().await;
        loop {
            let why = match self.attempt(&mut start, state, &meta, &registered.name).await {
                Ok(model) => return Ok(Some(model)),
                Err(Setback::Hosting(error)) => return Err(error),
                Err(Setback::TooSmall(why)) => return self.give_up(why).await,
                Err(Setback::DoesNotFit(error)) => error.to_string(),
                Err(Setback::Engine { device, bytes, error: error @ EngineError::Fault(DeviceFault::Full { .. }) }) => {
                    warn!(%error, "{device} ran out of memory while loading {}; trying again with less", Size(bytes));
                    start.gpu_bytes_max = Some(bytes.min(start.gpu_bytes_max.unwrap_or(bytes)) / 4 * 3);
                    start.engine = None;
                    // The compute thread frees its memory when it ends.
                    tokio::time::sleep(RETRY).await;
                    continue;
                }
                Err(Setback::Engine { device, error, .. }) if is_gpu_fault(device, &error) => match error {
                    EngineError::Device(error) => error.to_string(),
                    error => format!("{device} cannot be used: {error}"),
                },
                Err(Setback::Engine { error, .. }) => return Err(HostingError::load("the trunk", error)),
            };
            if start.on_cpu || !self.request.may_use_cpu() {
                return self.give_up(why).await;
            }
            warn!(reason = why, "computing on the CPU instead of the GPU");
            *start = Start { on_cpu: true, ..Start::default() };
        }
    }

    async fn attempt(
        &self,
        start: &mut Start,
        state: &State,
        meta: &Arc<ModelMeta>,
        name: &str,
    ) -> Result<LoadedModel, Setback> {
        let node = &self.node;
        let (engine, trunk) = match start.engine.clone().filter(|(engine, _)| !engine.is_stopped()) {
            Some(started) => started,
            None => {
                let attempt = self.prepare(start, state, meta, name).await?;
                // Before anything is planned with this node: a device that does not start gets no experts, and a plan knows how
                // fast it is.
                let engine = self.engine(meta, attempt).await.map_err(|error| {
                    let bytes = attempt.budget.granted.fixed_budget().1;
                    Setback::Engine { device: attempt.device, bytes, error }
                })?;
                start.engine.insert((engine, attempt.trunk)).clone()
            }
        };
        let budget = self.budget();
        node.offer.set_limits(&budget.granted, meta.sizes.memory_bytes(&budget.net(), trunk));
        // A disk budget has no room for a second trunk, and a GPU's memory is divided once.
        match is_gpu(engine.device()) || self.disk_bytes(meta).is_some() {
            true => node.offer.fix_trunk(trunk),
            false => node.offer.set_trunk(trunk),
        }
        self.count(meta, &HeldExperts::new());
        self.try_load_trunk(state, meta, &engine, trunk).await.map_err(Setback::Hosting)?.map_err(|error| {
            let fixed = meta.sizes.fixed_bytes_with(engine.kv_tokens(), budget.granted.kv, trunk);
            let bytes = fixed + engine.offload_stats().device.budget_bytes + budget.scratch_bytes;
            Setback::Engine { device: engine.device(), bytes, error }
        })?;
        start.engine = None;
        engine.set_source(node.remote_experts.clone());
        let model = LoadedModel { meta: meta.clone(), engine, trunk };
        node.loaded.set_model(model.clone());
        Ok(model)
    }

    /// The disk budget, unless the disk holds the whole model already.
    fn disk_bytes(&self, meta: &ModelMeta) -> Option<u64> {
        self.request.limits.disk_bytes.filter(|_| !self.node.offer.get().has_all_of(meta.id))
    }

    /// Measures the device, and decides the budget and the trunk's precision.
    async fn prepare(&self, start: &Start, state: &State, meta: &ModelMeta, name: &str) -> Result<Attempt, Setback> {
        let (node, request, sizes) = (&self.node, self.request, &meta.sizes);
        let (wanted, spec) = (if start.on_cpu { Device::Cpu } else { request.device }, sizes.spec().clone());
        let measured = run_blocking(move || {
            let device = device::select(wanted, request.executor)?.device;
            Ok((device, gpu_memory(device, request.executor, Some(&spec))))
        });
        let (device, mut gpu) = measured.await.map_err(Setback::DoesNotFit)?;
        if let Some((gpu, most)) = gpu.as_mut().zip(start.gpu_bytes_max).filter(|(gpu, most)| *most < gpu.free) {
            // This is a budget already, and a total of 0 takes no more headroom off it.
            (gpu.free, gpu.total) = (most, 0);
        }
        let budget = request.budget(sizes, gpu);
        if let Some(missing) = gpu.and_then(|gpu| request.shortage(sizes, &budget, gpu)) {
            return Err(Setback::DoesNotFit(DeviceError::Missing { device, missing }));
        }
        let (limits, disk_bytes, gone) = (&budget.net(), self.disk_bytes(meta), self.gone().await);
        let fits =
            |trunk: &Precision| sizes.fixed_bytes_with(limits.kv_tokens, limits.kv, *trunk) <= limits.fixed_budget().1;
        let decided = node.offer.trunk().filter(fits);
        let decided = decided.or_else(|| node.view.facts().trunk_precision_in(&node.view.context(), limits, &gone));
        let trunk = decided.unwrap_or_else(|| sizes.trunk_precision(limits, disk_bytes, state.members.len()));
        sizes.check_memory(name, limits).map_err(|short| {
            let (why, (flag, _)) = (sizes.explain(&short), limits.fixed_budget());
            Setback::TooSmall(match budget.scratch_bytes {
                0 => why,
                bytes => format!("{why}. Another {} of {flag} is set aside for scratch memory", Size(bytes)),
            })
        })?;
        sizes
            .check_offload(limits, trunk)
            .and_then(|()| disk_bytes.map_or(Ok(()), |bytes| sizes.check_disk(name, bytes, trunk)))
            .map_err(|short| Setback::TooSmall(sizes.explain(&short)))?;
        log(device, gpu, &request.limits, &budget);
        Ok(Attempt { device, budget, trunk })
    }

    /// The running device, still without weights, once its speed is known and offered.
    async fn engine(
        &self,
        meta: &ModelMeta,
        Attempt { device, budget, trunk }: Attempt,
    ) -> Result<Engine, EngineError> {
        let (node, limits) = (&self.node, budget.net());
        node.loaded.set_budget(budget);
        let fixed_bytes = meta.sizes.fixed_bytes_with(limits.kv_tokens, limits.kv, trunk);
        // This is allocated at once. With the unused ends of slabs, experts take less than twice their size.
        let expert_bytes =
            limits.fixed_budget().1.saturating_sub(fixed_bytes).min(2 * meta.sizes.experts_bytes(Precision::Exact));
        let options = EngineOptions {
            kv_tokens: meta.sizes.kv_tokens(limits.kv_tokens),
            kv: limits.kv,
            rows_max: (node.rows_max)(meta.config.hidden_size, meta.config.num_experts_per_tok),
            low_priority: node.low_priority,
            device_expert_bytes: limits.offload_bytes.map(|_| expert_bytes),
            ..EngineOptions::default()
        };
        let (spec, setup) = (meta.sizes.spec().clone(), EngineSetup::default().with_executor(self.request.executor));
        let engine = run_blocking(move || Engine::start_with(device, spec, options, setup)).await?;
        self.begin_kv_pool(meta, &engine, trunk).await?;
        node.offer.set_speed(engine.measure_speed().await?.into());
        Ok(engine)
    }

    /// Ends a node that cannot run the model.
    async fn give_up(&self, why: String) -> Result<Option<LoadedModel>, HostingError> {
        let (node, own) = (&self.node, self.node.view.node());
        if node.newcomer && !node.view.log().voters().borrow().contains(&own) {
            // This node cannot be of any use, so it does not stay on as a member that never becomes ready. Once it votes it must not
            // leave like this: its vote could be the quorum's.
            node.lifecycle.set_leaving(true);
            node.view.propose(Command::Leave { node: own }).await?;
            node.lifecycle.set_left();
        }
        node.lifecycle.fail(why);
        Ok(None)
    }
}

/// Whether `error` is a GPU's own, which another try would meet again.
fn is_gpu_fault(device: Device, error: &EngineError) -> bool {
    use EngineError::{Failed, Fault, Panicked, Start, Stopped};
    is_gpu(device) && matches!(error, EngineError::Device(_) | Fault(_) | Start(_) | Panicked(_) | Failed(_) | Stopped)
}

fn log(device: Device, gpu: Option<GpuMemory>, asked: &Limits, budget: &Budget) {
    let Limits { vram_bytes: Some(vram), offload_bytes, kv_tokens, .. } = budget.granted else { return };
    let (scratch, offload) = (Size(budget.scratch_bytes), Size(offload_bytes.unwrap_or(0)));
    info!(%device, vram = %Size(vram), %scratch, %offload, "GPU budget");
    if let Some(asked) = asked.vram_bytes.filter(|bytes| gpu.is_some_and(|gpu| *bytes > gpu.free)) {
        warn!("--vram {} is more than the GPU has free; using {}", Size(asked), Size(vram));
    }
    if kv_tokens < asked.kv_tokens {
        warn!("the KV cache is shortened from {} to {kv_tokens} tokens to fit the memory of {device}", asked.kv_tokens);
    }
}
