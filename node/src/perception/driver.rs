//! Samples the machine periodically, gossips its free memory and compute, and publishes the resulting [`Allowance`].

use std::path::PathBuf;
use std::time::{Duration, Instant};

use coel_base::system::run_blocking;
use coel_gossip::Handle;
use coel_model::serve::device_name::Device;
use coel_model::serve::engine::Engine;
use coel_placement::budget::Limits;
use coel_placement::size::Size;
use coel_placement::{Allowance, Governor};
use tracing::info;

use super::estimate::{Estimator, Headroom, SAMPLE_PERIOD, reserve_bytes};
use super::imposed::ImposedLoad;
use super::readings::{Gpu, Memory, Readings, Usage};
use super::sensor::Sensor;
use super::shares::part_of;
use crate::deployment::{LocalDeployment, LocalDeployments};
use crate::util::beat;
use crate::util::training::TrainingLoad;

/// How long an evicted training run gets to free its memory. After that, serving has to release memory too.
const EVICTION_TIME: Duration = Duration::from_secs(1);

/// Interval at which an idle node queries free GPU memory. The GPU driver may block, so the query runs on another
/// thread.
const IDLE_GPU_PERIOD: Duration = Duration::from_secs(3);

/// The node's handles that perception uses.
pub(crate) struct PerceptionHandles {
    pub data: PathBuf,
    /// Whether load from other programs reduces the allowance. The status is gossiped either way.
    pub sheds: bool,
    /// The threads that the node computes on.
    pub cpu_threads: usize,
    pub gossip: Handle,
    pub deployments: LocalDeployments,
    pub training: TrainingLoad,
}

enum Source {
    Measured {
        sensor: Box<Sensor>,
        estimator: Estimator,
        /// The latest reading of each GPU, which is reused while the GPUs are not queried.
        gpu_readings: Vec<Option<Memory>>,
    },
    Imposed(ImposedLoad),
}

impl Source {
    fn sample(
        &mut self,
        mut usage: Usage,
        gpus: &[(Device, Usage)],
        training: &TrainingLoad,
        asks_gpus: bool,
    ) -> Headroom {
        match self {
            Self::Measured { sensor, estimator, gpu_readings } => {
                let commands_bytes = sensor.count_as_own(training.processes());
                let queried: Vec<_> = gpus.iter().filter(|_| asks_gpus).map(|(device, _)| *device).collect();
                let (readings, gpu_memories) = sensor.read(&queried);
                if asks_gpus {
                    *gpu_readings = gpu_memories;
                }
                training.set_spare_bytes(spare_bytes(&readings, usage.host_bytes));
                // Training is evicted under pressure, so its memory counts as available to serving.
                let (training_host_bytes, training_gpu_bytes) = training.reserved_bytes();
                usage.host_bytes = usage.host_bytes.saturating_add(training_host_bytes).saturating_add(commands_bytes);
                let each = gpus.iter().zip(gpu_readings.iter().copied()).map(|((_, usage), memory)| Gpu {
                    memory,
                    budget_bytes: usage.gpu_budget_bytes,
                    bytes: usage.gpu_bytes.saturating_add(training_gpu_bytes),
                });
                estimator.observe_with(&readings, usage, &each.collect::<Vec<_>>())
            }
            Self::Imposed(load) => load.read(),
        }
    }
}

/// Free memory, minus the reserve and the pages that the ledger counts but that are not resident yet.
fn spare_bytes(readings: &Readings, ledger_bytes: u64) -> Option<u64> {
    let untouched_bytes = readings.anonymous_bytes.map_or(0, |held| ledger_bytes.saturating_sub(held));
    let each = readings.memory.iter().map(|it| it.available_bytes().saturating_sub(reserve_bytes(it.limit_bytes)));
    each.min().map(|free| free.saturating_sub(untouched_bytes))
}

/// Runs until the task is dropped.
pub(crate) async fn run(handles: PerceptionHandles) {
    let PerceptionHandles { data, sheds, cpu_threads, gossip, deployments, training } = handles;
    let measured =
        || Source::Measured { sensor: Box::default(), estimator: Estimator::default(), gpu_readings: Vec::new() };
    let mut source = ImposedLoad::from_env(&data).map_or_else(measured, Source::Imposed);
    let mut governor = Governor::default();
    let mut is_idle = false;
    // The bytes in use on each GPU when the GPUs were last queried.
    let mut gpu_bytes_at_query = Vec::new();
    let mut queried_at = Instant::now();
    loop {
        let models = deployments.all();
        let NodeUsage { mut usage, gpus, budgets } = node_usage(deployments.broker().limits(), &models, cpu_threads);
        let accounts = deployments.broker().loans().accounts();
        // Headroom is a share of the budget, so memory beyond the budget must not raise it.
        usage.host_bytes += accounts.lent_bytes(accounts.borrowed_bytes) + deployments.preloaded_bytes();
        let budget_bytes = usage.host_budget_bytes.saturating_add(usage.gpu_budget_bytes);
        let on_gpus: Vec<_> = gpus.iter().map(|(device, usage)| (*device, usage.gpu_bytes)).collect();
        let headroom;
        let can_reuse_gpu_readings =
            is_idle && on_gpus == gpu_bytes_at_query && (gpus.is_empty() || queried_at.elapsed() < IDLE_GPU_PERIOD);
        if can_reuse_gpu_readings {
            // This reads only the kernel's counters, so it can run inline.
            headroom = source.sample(usage, &gpus, &training, false);
        } else {
            let load = training.clone();
            (headroom, source) = run_blocking(move || (source.sample(usage, &gpus, &load, true), source)).await;
            gpu_bytes_at_query = on_gpus;
            queried_at = Instant::now();
        }
        let Headroom { status, critical } = headroom;
        if critical && training.evict() {
            tokio::time::sleep(EVICTION_TIME).await;
            continue;
        }
        if gossip.status() != Some(status) {
            gossip.set_status(status);
        }
        if sheds {
            let allowance = governor.observe(budget_bytes, status.memory, status.compute, critical, Instant::now());
            if deployments.view().offer().base().set_allowance(allowance) {
                log(allowance, budget_bytes);
            }
            let all_bytes = budgets.iter().flatten().fold(0, |all: u64, bytes| all.saturating_add(*bytes));
            for (model, budget_bytes) in models.iter().zip(budgets) {
                model.offer.set_allowance(part_of(allowance, budget_bytes, all_bytes));
            }
        }
        is_idle = !critical && training.reserved_bytes() == (0, 0) && !models.iter().any(is_computing);
        let sampled = Instant::now();
        while sampled.elapsed() < SAMPLE_PERIOD {
            if is_idle { beat::sleep(SAMPLE_PERIOD).await } else { tokio::time::sleep(SAMPLE_PERIOD).await }
        }
    }
}

fn is_computing(model: &LocalDeployment) -> bool {
    model.loaded.in_use().iter().any(|(_, engine)| engine.as_ref().is_some_and(Engine::is_busy))
}

/// The budgets and ledgers of all models.
struct NodeUsage {
    /// The sum over all devices.
    usage: Usage,
    /// The usage of each GPU that an engine runs on.
    gpus: Vec<(Device, Usage)>,
    /// The memory budget of each model; `None` until hosting has determined it.
    budgets: Vec<Option<u64>>,
}

fn node_usage(whole: Limits, models: &[LocalDeployment], cpu_threads: usize) -> NodeUsage {
    let mut all = Usage::new(0, 0, 0);
    let mut gpus = Vec::<(Device, Usage)>::new();
    let mut budgets = Vec::new();
    for model in models {
        let devices = model.loaded.in_use();
        for (limits, engine) in &devices {
            let (usage, gpu) = device_usage(limits, engine.as_ref(), cpu_threads);
            all = sum(all, usage, cpu_threads);
            match gpus.iter_mut().find(|(device, _)| Some(*device) == gpu) {
                Some((_, shared)) => *shared = sum(*shared, usage, cpu_threads),
                None => gpus.extend(gpu.map(|gpu| (gpu, usage))),
            }
        }
        budgets.push(devices.iter().map(|(limits, _)| limits.memory_bytes).reduce(u64::saturating_add));
    }
    // Unless a single model has the whole budget, use at least the node's total. The governor's limit is a fraction of
    // this budget, so it must not change whenever a model is loaded.
    let has_share = |model: &LocalDeployment| model.offer.basis().is_some_and(|basis| basis.share_bytes.is_some());
    let one_model_has_whole_budget = budgets.iter().flatten().count() == 1 && !models.iter().any(has_share);
    if !one_model_has_whole_budget {
        let (whole, _) = device_usage(&whole, None, cpu_threads);
        all.host_budget_bytes = all.host_budget_bytes.max(whole.host_budget_bytes);
        all.gpu_budget_bytes = all.gpu_budget_bytes.max(whole.gpu_budget_bytes);
        all.threads = all.threads.max(whole.threads);
    }
    if all.gpu_budget_bytes == 0 {
        // This includes weights that are being loaded.
        all.host_bytes = models.iter().map(|model| model.loaded.ledger_bytes()).sum();
    }
    NodeUsage { usage: all, gpus, budgets }
}

fn sum(one: Usage, other: Usage, cpu_threads: usize) -> Usage {
    Usage {
        host_budget_bytes: one.host_budget_bytes.saturating_add(other.host_budget_bytes),
        host_bytes: one.host_bytes + other.host_bytes,
        gpu_budget_bytes: one.gpu_budget_bytes.saturating_add(other.gpu_budget_bytes),
        gpu_bytes: one.gpu_bytes + other.gpu_bytes,
        threads: (one.threads + other.threads).min(cpu_threads),
    }
}

/// One device's budgets and ledger, and the GPU that its engine runs on.
fn device_usage(limits: &Limits, engine: Option<&Engine>, cpu_threads: usize) -> (Usage, Option<Device>) {
    let on_gpu = engine.filter(|engine| matches!(engine.device(), Device::Cuda(_) | Device::Vulkan(_)));
    if on_gpu.is_none() && limits.vram_bytes.is_none() {
        let host_bytes = engine.map_or(0, |engine| engine.memory().total());
        return (Usage::new(limits.memory_bytes, host_bytes, cpu_threads), None);
    }
    let ledger = on_gpu.map(|engine| engine.memory());
    // With CPU offload, GPU memory for experts is allocated up front, so count the unfilled part as used too.
    let reserved = on_gpu.map(|engine| engine.offload_stats().device);
    let unfilled_bytes = reserved.map_or(0, |reserved| reserved.budget_bytes.saturating_sub(reserved.bytes));
    let host_budget_bytes = limits.offload_bytes.unwrap_or(0);
    let usage = Usage {
        host_budget_bytes,
        host_bytes: ledger.as_ref().map_or(0, |ledger| ledger.cpu_offload_bytes),
        gpu_budget_bytes: limits.memory_bytes.saturating_sub(host_budget_bytes),
        gpu_bytes: ledger.as_ref().map_or(0, |ledger| ledger.total().saturating_sub(ledger.cpu_offload_bytes))
            + unfilled_bytes,
        // Without CPU offload, one thread drives the GPU.
        threads: if host_budget_bytes > 0 { cpu_threads } else { 1 },
    };
    (usage, on_gpu.map(|engine| engine.device()))
}

fn log(allowance: Allowance, budget_bytes: u64) {
    let Allowance { memory_bytes, busy, critical, .. } = allowance;
    let budget = Size(budget_bytes);
    if allowance == Allowance::default() {
        info!(%budget, "outside load has ended; offering the whole budget");
    } else if let Some(memory) = memory_bytes.map(Size) {
        info!(%memory, %budget, busy, critical, "other programs need this machine's memory; offering less");
    } else {
        info!(busy, critical, "other programs need this machine; taking less work");
    }
}
