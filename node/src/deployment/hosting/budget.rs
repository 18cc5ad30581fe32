//! Turns a node's configured limits into the budget of the device that it runs on. Pure.
//!
//! A measured budget is never stored: every start, and every attempt to start the engine, derives it anew.

use coel_model::budget::gpu::{GpuMemory, shorter_contexts};
use coel_model::serve::device::workload::Workload;
use coel_model::serve::device_name::Device;
use coel_model::serve::scratch::executor_bytes;
use coel_model::serve::setup::ExecutorKind;
use coel_placement::budget::context::context_target;
use coel_placement::budget::{Limits, ModelSizes};
use coel_placement::size::Size;
use coel_store::{Precision, Split};

use crate::config::NodeConfig;

/// The limits and the device that the user configured.
#[derive(Debug, Clone, Copy)]
pub struct Request {
    pub limits: Limits,
    pub device: Device,
    pub executor: ExecutorKind,
    pub memory_is_default: bool,
    pub kv_tokens_is_default: bool,
    /// The number of devices on the node.
    pub devices: u64,
}

/// A model's share of one device. The model gets the same fraction of every device, and of both GPU and host memory.
#[derive(Debug, Clone, Copy)]
pub(super) struct Portion {
    /// The device's limits before any model was loaded.
    pub device: Limits,
    pub share_bytes: u64,
    /// The budget of all devices together.
    pub node_bytes: u64,
}

impl Portion {
    fn of(&self, bytes: u64) -> u64 {
        let share_bytes = self.share_bytes.min(self.node_bytes);
        (u128::from(bytes) * u128::from(share_bytes) / u128::from(self.node_bytes.max(1))) as u64
    }
}

/// A node's memory budget on one device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Budget {
    /// The limits as users see them, scratch included.
    pub granted: Limits,
    /// The part of `granted` that the engine's memory ledger does not count. On a GPU, this is GPU memory.
    pub scratch_bytes: u64,
}

impl From<Limits> for Budget {
    fn from(granted: Limits) -> Self {
        Self { granted, scratch_bytes: 0 }
    }
}

impl Budget {
    /// Applies the budget `next` to a running engine that cannot free memory. The engine keeps its KV cache and its
    /// scratch memory. Returns the engine's new budget, or `None` if `next` has a smaller KV cache or is too small for
    /// `peak_bytes`, the engine's peak memory on the device.
    ///
    /// With offload, the engine's partition of GPU memory is fixed, so the engine can be kept only if that partition
    /// holds every expert. In that case the caller passes the engine's peak host memory as `host_bytes`, and otherwise
    /// `None`.
    pub(crate) fn moved_into(self, next: Self, peak_bytes: u64, host_bytes: Option<u64>) -> Option<Self> {
        let moved = Self { granted: Limits { kv_tokens: self.granted.kv_tokens, ..next.granted }, ..self };
        let fits_host = match (self.granted.offload_bytes, next.granted.offload_bytes) {
            (Some(_), Some(host)) => host_bytes.is_some_and(|bytes| bytes <= host),
            // Offload cannot be switched on or off.
            (before, after) => before == after,
        };
        let fits = fits_host && self.scratch_bytes + peak_bytes <= device_bytes(&next.granted);
        let keeps_kv = self.granted.kv_tokens <= next.granted.kv_tokens;
        let is_unchanged = moved == self;
        ((fits || is_unchanged) && keeps_kv).then_some(moved)
    }

    /// The limits minus scratch memory. The planner and hosting divide these among weights, the KV cache and the
    /// buffers that the ledger counts.
    pub(crate) fn net(&self) -> Limits {
        let Self { granted, scratch_bytes } = *self;
        let scratch_bytes = scratch_bytes.min(device_bytes(&granted));
        Limits {
            memory_bytes: granted.memory_bytes - scratch_bytes,
            vram_bytes: granted.vram_bytes.map(|bytes| bytes.saturating_sub(scratch_bytes)),
            ..granted
        }
    }

    /// The bytes to add to this budget so that the trunk, the KV cache and scratch memory fit. A difference, unlike
    /// a total, stays correct when a draft model takes part of the configured memory.
    pub(super) fn missing_bytes(&self, sizes: &ModelSizes) -> u64 {
        let limits = &self.granted;
        let fixed_bytes = sizes.fixed_bytes_with(limits.kv_tokens, limits.kv, sizes.trunk_bounds(limits).lowest());
        (fixed_bytes + self.scratch_bytes).saturating_sub(device_bytes(limits))
    }

    /// Lowers the budget of a GPU without offload to `ledger_bytes`, which turned out to be the GPU's real capacity.
    /// `ledger_bytes` includes a KV cache of `kv_tokens`. That cache may have grown beyond the configured size and
    /// cannot shrink, so the budget records `kv_tokens` for the planner.
    pub(crate) fn lowered_to(self, ledger_bytes: u64, kv_tokens: usize) -> Self {
        let bytes = self.granted.memory_bytes.min(ledger_bytes + self.scratch_bytes);
        Self { granted: on_gpu(Limits { kv_tokens, ..self.granted }, bytes, None), ..self }
    }
}

/// The budget of the memory that holds the trunk and the KV cache.
fn device_bytes(limits: &Limits) -> u64 {
    let (_, bytes) = limits.fixed_budget();
    bytes
}

/// `limits` with these budgets of GPU and host memory.
fn on_gpu(limits: Limits, vram: u64, host: Option<u64>) -> Limits {
    Limits {
        memory_bytes: vram.saturating_add(host.unwrap_or(0)),
        vram_bytes: Some(vram),
        offload_bytes: host,
        ..limits
    }
}

/// `limits` with `bytes` more GPU memory, if they have a GPU budget.
pub(super) fn with_more_vram(limits: Limits, bytes: u64) -> Limits {
    match limits.vram_bytes {
        Some(vram) if bytes > 0 => on_gpu(limits, vram.saturating_add(bytes), limits.offload_bytes),
        _ => limits,
    }
}

/// The limits of two devices of one node together.
pub(crate) fn sum(one: Limits, other: Limits) -> Limits {
    let add = |one: Option<u64>, other: Option<u64>| one.into_iter().chain(other).reduce(u64::saturating_add);
    Limits {
        memory_bytes: one.memory_bytes.saturating_add(other.memory_bytes),
        vram_bytes: add(one.vram_bytes, other.vram_bytes),
        offload_bytes: add(one.offload_bytes, other.offload_bytes),
        ..one
    }
}

impl Request {
    pub(crate) fn of(config: &NodeConfig) -> Self {
        Self {
            limits: config.limits,
            device: config.device,
            executor: config.executor(),
            memory_is_default: config.memory_is_default(),
            kv_tokens_is_default: config.kv_tokens_is_default(),
            devices: config.devices().len() as u64,
        }
    }

    /// The part of the node's request that applies to one of its devices: all of `--vram`, and an equal share of
    /// `--memory`.
    pub(crate) fn on(&self, device: Device) -> Self {
        let limits = match (self.limits.vram_bytes, self.limits.offload_bytes) {
            (Some(vram), Some(host)) => on_gpu(self.limits, vram, Some(host / self.devices)),
            (Some(_), None) => self.limits,
            (None, _) => Limits { memory_bytes: self.limits.memory_bytes / self.devices, ..self.limits },
        };
        Self { limits, device, ..*self }
    }

    /// The request after the draft model has returned `bytes` of `--vram`. The budget on the CPU stays the same.
    pub(super) fn with_returned(self, bytes: u64) -> Self {
        let mut limits = with_more_vram(self.limits, bytes);
        if limits.offload_bytes.is_none() {
            limits.memory_bytes = self.limits.memory_bytes;
        }
        Self { limits, ..self }
    }

    /// The request once `device` is selected. If the CPU replaces a failed GPU under `--vram`, it gets `--memory`, or
    /// else as much as `--vram`.
    pub(super) fn resolved(&self, device: Device) -> Self {
        let memory_bytes = self.limits.offload_bytes.unwrap_or(self.limits.memory_bytes);
        let on_cpu = Limits { memory_bytes, vram_bytes: None, offload_bytes: None, ..self.limits };
        Self { limits: if device == Device::Cpu { on_cpu } else { self.limits }, ..*self }
    }

    /// Whether the next device takes over if `device` fails.
    pub(super) fn falls_back_from(&self, device: Device) -> bool {
        self.device == Device::Auto && super::is_gpu(device)
    }

    /// Whether to fall back to the CPU when the GPU is too small for the whole trunk. If not, the GPU is offered for a
    /// stage.
    pub(crate) fn gives_up_gpu(&self, sizes: &ModelSizes, split: Split) -> bool {
        let fits_cpu = || sizes.check_memory("", &self.budget(sizes, None).net()).is_ok();
        let prefers_cpu = || match split {
            Split::Experts => true,
            Split::Layers => false,
            _ => fits_cpu(),
        };
        self.may_use_cpu() && prefers_cpu()
    }

    /// Whether the CPU may replace a GPU that is too small or too slow for the model.
    pub(crate) fn may_use_cpu(&self) -> bool {
        self.device == Device::Auto && self.limits.vram_bytes.is_none()
    }

    /// The workload for comparing a GPU with a CPU that has `threads` threads: the model at the highest accepted
    /// precisions. `None` if the user has chosen the device.
    pub(super) fn workload(&self, sizes: &ModelSizes, threads: usize) -> Option<Workload> {
        let trunk = sizes.trunk_bounds(&self.limits).highest();
        let experts = self.limits.experts.highest();
        let held = [(trunk, sizes.trunk_bytes(trunk)), (experts, sizes.experts_bytes(experts))];
        let held = held.map(|(precision, bytes)| (sizes.rungs().name(precision), Some(bytes)));
        self.may_use_cpu().then(|| Workload::inferred(sizes.spec(), held, threads))
    }

    /// The limits on `gpu`, or on the CPU, independent of any model.
    pub(crate) fn limits_on(&self, gpu: Option<GpuMemory>) -> Limits {
        let limits = self.limits;
        let Some(gpu) = gpu else { return limits };
        let vram = gpu.budget(limits.vram_bytes);
        let total = limits.memory_bytes;
        // The default for --memory is a share of host memory, so it does not limit a GPU with dedicated memory.
        let is_unbounded = self.memory_is_default && !gpu.is_shared;
        match (limits.vram_bytes, limits.offload_bytes) {
            (Some(_), Some(host)) => on_gpu(limits, vram, Some(host)),
            (Some(_), None) => on_gpu(limits, if is_unbounded { vram } else { vram.min(total) }, None),
            (None, _) if is_unbounded => on_gpu(limits, vram, Some(total)),
            // All of --memory fits the GPU.
            (None, _) if total.saturating_add(gpu.overhead) <= vram => limits,
            // The part of --memory that exceeds the GPU's budget goes to offload.
            (None, _) => on_gpu(limits, vram, total.checked_sub(vram).filter(|rest| *rest > 0)),
        }
    }

    /// The limits of a model's share, which is a fraction of the device's limits at startup. The GPU's current free
    /// memory only caps the result, because other models use part of the GPU or are about to.
    fn limits_within(&self, gpu: Option<GpuMemory>, portion: Portion) -> Limits {
        let whole = portion.device;
        match (gpu, whole.vram_bytes) {
            (Some(gpu), Some(vram)) => {
                let vram = gpu.budget(Some(portion.of(vram)));
                on_gpu(self.limits, vram, whole.offload_bytes.map(|host| portion.of(host)))
            }
            // The model has fallen back from the GPU to the CPU, so --memory or its default caps the budget.
            (None, Some(_)) => {
                Limits { memory_bytes: portion.of(whole.memory_bytes.min(self.limits.memory_bytes)), ..self.limits }
            }
            (_, None) => {
                let limits = Limits { memory_bytes: portion.of(whole.memory_bytes), ..self.limits };
                Self { limits, memory_is_default: false, ..*self }.limits_on(gpu)
            }
        }
    }

    /// The budget for a model on `gpu`, or on the CPU. It may be too small; see [`ModelSizes::check_memory`].
    pub(crate) fn budget(&self, sizes: &ModelSizes, gpu: Option<GpuMemory>) -> Budget {
        self.budget_within(sizes, gpu, None, 0)
    }

    /// Like [`Self::budget`], for a model that has only a `portion` of the device and a minimum context of `floor`
    /// tokens.
    pub(super) fn budget_within(
        &self,
        sizes: &ModelSizes,
        gpu: Option<GpuMemory>,
        portion: Option<Portion>,
        floor: usize,
    ) -> Budget {
        let limits = portion.map_or_else(|| self.limits_on(gpu), |portion| self.limits_within(gpu, portion));
        let overhead = match gpu {
            Some(gpu) if limits.vram_bytes.is_some() => gpu.overhead,
            _ => 0,
        };
        let with_context = |limits: Limits, kv_tokens: usize| Budget {
            granted: Limits { kv_tokens, ..limits },
            scratch_bytes: overhead + executor_bytes(self.executor, sizes.spec(), kv_tokens),
        };
        // With several devices the trunk is split among them, so no device has to shorten its context to fit the whole
        // trunk.
        let may_resize_kv = self.kv_tokens_is_default && self.devices == 1;

        let mut budget = with_context(limits, limits.kv_tokens);
        if may_resize_kv && limits.vram_bytes.is_some() {
            budget = shorten_context(sizes, budget, with_context);
        }
        budget = self.without_needless_offload(sizes, budget, floor);
        let has_gpu_budget_only = budget.granted.vram_bytes.is_some() && budget.granted.offload_bytes.is_none();
        let is_bounded = gpu.is_none() || has_gpu_budget_only;
        if self.executor == ExecutorKind::Burn && may_resize_kv && is_bounded {
            let trunk = sizes.trunk_bounds(&limits).highest();
            budget = grow_context(sizes, budget, trunk, with_context);
        }
        budget
    }

    /// Turns offload off, unless the user asked for it or the model gains from it.
    fn without_needless_offload(&self, sizes: &ModelSizes, mut budget: Budget, floor: usize) -> Budget {
        let mut at_target_context = budget.net();
        if self.kv_tokens_is_default {
            at_target_context.kv_tokens = context_target(sizes, &at_target_context, floor);
        }
        if self.limits.offload_bytes.is_none()
            && let Some(vram) = budget.granted.vram_bytes
            && !gains_from_offload(sizes, &at_target_context, self.devices)
        {
            budget.granted = on_gpu(budget.granted, vram, None);
        }
        budget
    }

    /// Explains why `budget` is too small for the model, if the cause is the free memory of `gpu` rather than a flag.
    pub(crate) fn shortage(&self, sizes: &ModelSizes, budget: &Budget, gpu: GpuMemory) -> Option<String> {
        let Limits { kv_tokens, kv, vram_bytes, .. } = budget.granted;
        let available = vram_bytes?;
        let is_set_by_free_memory = available == gpu.budget(None) && vram_bytes != self.limits.vram_bytes;
        if !is_set_by_free_memory {
            return None;
        }
        let trunk = sizes.trunk_bounds(&budget.granted).lowest();
        let needed = sizes.fixed_bytes_with(kv_tokens, kv, trunk) + budget.scratch_bytes;
        (needed > available).then(|| {
            format!(
                "the model does not fit: its trunk at {} ({}), a KV cache of {kv_tokens} tokens ({}) and buffers need {}, \
                 and {} of the GPU's memory is available",
                sizes.rungs().name(trunk),
                Size(sizes.trunk_bytes(trunk)),
                Size(sizes.kv_bytes(kv_tokens, kv)),
                Size(needed),
                Size(available)
            )
        })
    }
}

/// Shortens the context until the model fits, or to the shortest context if it never does. `with_context` builds the
/// budget for a context length.
fn shorten_context(sizes: &ModelSizes, mut budget: Budget, with_context: impl Fn(Limits, usize) -> Budget) -> Budget {
    let limits = budget.granted;
    for tokens in shorter_contexts(limits.kv_tokens) {
        budget = with_context(limits, tokens);
        if sizes.check_memory("", &budget.net()).is_ok() {
            break;
        }
    }
    budget
}

/// Grows the context into the memory that remains once the whole model is loaded. With burn, working memory grows
/// with the KV cache, so `with_context` sizes both.
fn grow_context(
    sizes: &ModelSizes,
    budget: Budget,
    trunk: Precision,
    with_context: impl Fn(Limits, usize) -> Budget,
) -> Budget {
    let experts_bytes = sizes.experts_bytes(budget.granted.experts.highest());
    let tokens_max = sizes.grown_kv_tokens(&budget.net(), trunk, experts_bytes);
    shorter_contexts(tokens_max)
        .take_while(|tokens| *tokens > budget.granted.kv_tokens)
        .map(|tokens| with_context(budget.granted, tokens))
        .find(|candidate| holds_everything(sizes, &candidate.net()))
        .unwrap_or(budget)
}

/// Whether the device holds the whole model at the highest accepted precision, plus one spare expert for a change of
/// precision.
fn holds_everything(sizes: &ModelSizes, limits: &Limits) -> bool {
    let experts = sizes.experts_bytes(limits.experts.highest()) + sizes.largest_expert_bytes(Precision::Exact);
    let fixed = sizes.fixed_bytes_with(limits.kv_tokens, limits.kv, sizes.trunk_bounds(limits).highest());
    fixed + experts <= device_bytes(limits)
}

/// Whether offload is both possible and needed. Offload allocates the GPU's whole budget up front, so it stays off for
/// a model that fits the GPUs.
fn gains_from_offload(sizes: &ModelSizes, limits: &Limits, devices: u64) -> bool {
    let all_gpus = on_gpu(*limits, device_bytes(limits).saturating_mul(devices), None);
    let host_bytes_min = sizes.offload_fixed_bytes(Precision::Exact) + sizes.paging_bytes_min(limits.experts.lowest());
    !sizes.experts().is_empty()
        && limits.offload_bytes.is_some_and(|host| host >= host_bytes_min)
        && !holds_everything(sizes, &all_gpus)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use coel_store::Bounds;
    use coel_weights::folder::ModelFolder;

    use super::*;
    use crate::config::KV_TOKENS;

    const MIB: u64 = 1 << 20;
    const HOST: u64 = 1000 * MIB;
    const OVERHEAD: u64 = 50 * MIB;

    fn sizes() -> ModelSizes {
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/fixture");
        ModelSizes::of_folder(&ModelFolder::open(&fixture).unwrap())
    }

    /// Combines `--vram` and `--memory` as the configuration does. `--memory` defaults to [`HOST`].
    fn request(vram: Option<u64>, memory: Option<u64>) -> Request {
        let limits = Limits {
            memory_bytes: memory.map_or(HOST.min(vram.unwrap_or(HOST)), |memory| memory + vram.unwrap_or(0)),
            vram_bytes: vram,
            offload_bytes: memory.filter(|_| vram.is_some()),
            disk_bytes: None,
            kv_tokens: KV_TOKENS,
            kv: Default::default(),
            experts: Bounds::AUTO,
            trunk: Bounds::AUTO,
        };
        let (device, executor) = (Device::Auto, ExecutorKind::Tuned);
        Request {
            limits,
            device,
            executor,
            memory_is_default: memory.is_none(),
            kv_tokens_is_default: true,
            devices: 1,
        }
    }

    /// A GPU with `free` bytes available. Its total is 0, so that no headroom is subtracted.
    fn card(free: u64) -> GpuMemory {
        let mut gpu = GpuMemory::discrete(free, 0);
        gpu.overhead = OVERHEAD;
        gpu
    }

    /// Total, GPU and host budgets in MiB.
    fn mib(limits: Limits) -> (u64, Option<u64>, Option<u64>) {
        let mib = |bytes| bytes / MIB;
        (mib(limits.memory_bytes), limits.vram_bytes.map(mib), limits.offload_bytes.map(mib))
    }

    #[test]
    fn vram_and_memory_flags_are_capped_by_free_gpu_memory() {
        let on = |free: u64, vram: Option<u64>, memory: Option<u64>| {
            let request = request(vram.map(|mib| mib * MIB), memory.map(|mib| mib * MIB));
            mib(request.limits_on(Some(card(free * MIB))))
        };
        assert_eq!(on(600, None, None), (1600, Some(600), Some(1000)));
        assert_eq!(on(600, Some(400), None), (400, Some(400), None));
        assert_eq!(on(600, Some(900), None), (600, Some(600), None));
        assert_eq!(on(3000, Some(2000), None), (2000, Some(2000), None), "a card may be larger than the host");
        assert_eq!(on(600, Some(900), Some(70)), (670, Some(600), Some(70)));
        assert_eq!(on(600, None, Some(550)), (550, None, None));
        assert_eq!(on(600, None, Some(590)), (600, Some(600), None), "the overhead does not fit beside it");
        assert_eq!(on(600, None, Some(800)), (800, Some(600), Some(200)));
    }

    #[test]
    fn the_cpu_replaces_only_an_unnamed_gpu_and_stays_within_host_memory() {
        let on_cpu = |vram, memory| mib(request(vram, memory).resolved(Device::Cpu).limits_on(None));
        assert_eq!(on_cpu(None, None), (1000, None, None));
        assert_eq!(on_cpu(Some(400 * MIB), None), (400, None, None));
        assert_eq!(on_cpu(Some(4 * HOST), None), (1000, None, None));
        assert_eq!(on_cpu(Some(400 * MIB), Some(70 * MIB)), (70, None, None));
        let (auto, gpu) = (request(Some(MIB), None), Device::Cuda(0));
        assert_eq!(auto.resolved(gpu).limits, auto.limits);
        assert!(auto.falls_back_from(gpu) && !auto.falls_back_from(Device::Cpu) && !auto.on(gpu).falls_back_from(gpu));
    }

    #[test]
    fn the_missing_amount_holds_the_trunk_and_the_scratch_memory() {
        let sizes = sizes();
        let with = |vram| request(Some(vram), None).budget(&sizes, Some(card(HOST)));
        for vram in [1, OVERHEAD, OVERHEAD + 1000] {
            let enough = vram + with(vram).missing_bytes(&sizes);
            let fits = [enough - 1, enough].map(|vram| sizes.check_memory("", &with(vram).net()).is_ok());
            assert_eq!(fits, [false, true]);
        }
    }

    #[test]
    fn shared_memory_is_not_counted_twice() {
        let on = |free: u64| {
            let mut gpu = card(free * MIB);
            gpu.is_shared = true;
            mib(request(None, None).limits_on(Some(gpu)))
        };
        assert_eq!([on(2000), on(400)], [(1000, None, None), (1000, Some(400), Some(600))]);
        for gpu in [None, Some(GpuMemory::UNKNOWN)] {
            assert_eq!(request(None, None).budget(&sizes(), gpu), request(None, None).limits.into());
        }
    }

    #[test]
    fn offload_is_on_by_default_only_where_experts_do_not_fit() {
        let sizes = sizes();
        let experts = sizes.experts_bytes(Precision::Exact) + sizes.largest_expert_bytes(Precision::Exact);
        let whole = OVERHEAD + sizes.fixed_bytes(KV_TOKENS, Precision::Exact) + experts;
        let on = |free, request: Request| request.budget(&sizes, Some(card(free))).net();
        assert_eq!(on(whole, request(None, None)), on_gpu(request(None, None).limits, whole - OVERHEAD, None));
        let offloading = on(whole - 1, request(None, None));
        assert_eq!((offloading.vram_bytes, offloading.offload_bytes), (Some(whole - 1 - OVERHEAD), Some(HOST)));
        assert_eq!(on(whole - 1, request(None, Some(whole))).offload_bytes, None, "one byte holds no expert");
        assert_eq!(on(whole, request(Some(whole), Some(HOST))).offload_bytes, Some(HOST), "it was asked for");
    }

    #[test]
    fn a_default_kv_cache_is_shortened_before_falling_back_to_the_cpu() {
        let (sizes, default) = (sizes(), request(None, None));
        let needs = |tokens| OVERHEAD + sizes.fixed_bytes(tokens, Precision::Q4);
        let on = |free, request: Request| {
            let budget = request.budget(&sizes, Some(card(free)));
            let fits = sizes.check_memory("", &budget.net()).is_ok();
            (budget.granted.kv_tokens, fits, request.shortage(&sizes, &budget, card(free)).is_some())
        };
        assert_eq!(on(needs(4096), default), (4096, true, false));
        assert_eq!(on(needs(4096) - 1, default), (2048, true, false));
        assert_eq!(on(needs(1024) - 1, default), (1024, false, true));
        assert_eq!(on(0, default), (1024, false, true));
        assert_eq!(on(needs(2048), Request { kv_tokens_is_default: false, ..default }), (4096, false, true));
        assert_eq!(on(HOST, request(Some(MIB), None)), (1024, false, false), "the flag is at fault, not the card");
        assert!(default.may_use_cpu() && !request(Some(MIB), None).may_use_cpu());
        assert!(!Request { device: Device::Cuda(0), ..default }.may_use_cpu());
    }

    #[test]
    fn burn_takes_its_working_memory_from_the_budget() {
        let sizes = sizes();
        let burn =
            |memory| Request { executor: ExecutorKind::Burn, ..request(None, Some(memory)) }.budget(&sizes, None);
        let scratch = |tokens| executor_bytes(ExecutorKind::Burn, sizes.spec(), tokens);
        let tight = scratch(KV_TOKENS) + sizes.fixed_bytes(KV_TOKENS, Precision::Exact);
        assert!(scratch(KV_TOKENS) > 0);
        assert_eq!(
            (burn(tight).granted.kv_tokens, sizes.expert_room(&burn(tight).net(), Precision::Exact)),
            (KV_TOKENS, 0)
        );
        let ample = burn(tight + 100 * MIB);
        assert!(ample.granted.kv_tokens > KV_TOKENS && holds_everything(&sizes, &ample.net()), "{ample:?}");
        assert_eq!(ample.scratch_bytes, scratch(ample.granted.kv_tokens));
    }

    #[test]
    fn each_device_gets_all_of_vram_and_a_share_of_memory() {
        let each = |vram: Option<u64>, memory: Option<u64>| {
            let request = request(vram.map(|mib| mib * MIB), memory.map(|mib| mib * MIB));
            Request { devices: 2, ..request }.on(Device::Cuda(1)).limits
        };
        assert_eq!(mib(each(Some(400), None)), (400, Some(400), None));
        assert_eq!(mib(each(Some(400), Some(100))), (450, Some(400), Some(50)));
        assert_eq!(mib(each(None, Some(100))), (50, None, None));
        assert_eq!(mib(sum(each(Some(400), Some(100)), each(Some(400), Some(100)))), (900, Some(800), Some(100)));
    }

    #[test]
    fn two_gpus_that_hold_the_model_together_do_not_offload() {
        let sizes = sizes();
        let whole = sizes.fixed_bytes(KV_TOKENS, Precision::Exact) + sizes.experts_bytes(Precision::Exact);
        let offloads = |devices| {
            let request = Request { devices, ..request(None, None) }.on(Device::Cuda(0));
            request.budget(&sizes, Some(card(OVERHEAD + whole / 4 * 3))).granted.offload_bytes.is_some()
        };
        assert_eq!([1, 2].map(offloads), [true, false]);
    }

    #[test]
    fn a_small_gpu_is_kept_for_a_stage_unless_the_cpu_can_run_the_model() {
        let gives_up = |memory, split| request(None, Some(memory)).gives_up_gpu(&sizes(), split);
        assert!(gives_up(HOST, Split::Auto) && gives_up(1, Split::Experts));
        assert!(!gives_up(1, Split::Auto) && !gives_up(HOST, Split::Layers));
    }

    #[test]
    fn a_share_is_a_fixed_fraction_of_gpu_and_host_memory() {
        let quarter = |request: Request, at_start: Option<u64>, now: Option<u64>| {
            let [at_start, now] = [at_start, now].map(|free| free.map(|mib| card(mib * MIB)));
            let device = request.limits_on(at_start);
            let portion = Portion { device, share_bytes: device.memory_bytes / 2, node_bytes: 2 * device.memory_bytes };
            mib(request.limits_within(now, portion))
        };
        let flags =
            |vram: Option<u64>, memory: Option<u64>| request(vram.map(|it| it * MIB), memory.map(|it| it * MIB));
        assert_eq!(quarter(flags(None, Some(400)), None, None), (100, None, None));
        for free in [800, 200] {
            assert_eq!(quarter(flags(None, None), Some(800), Some(free)), (450, Some(200), Some(250)));
            assert_eq!(quarter(flags(Some(400), None), Some(800), Some(free)), (100, Some(100), None));
            assert_eq!(quarter(flags(Some(400), Some(80)), Some(800), Some(free)), (120, Some(100), Some(20)));
            assert_eq!(quarter(flags(None, Some(400)), Some(800), Some(free)), (100, None, None));
        }
        assert_eq!(quarter(flags(Some(400), None), Some(800), Some(60)), (60, Some(60), None), "another program");
        assert_eq!(quarter(flags(None, None), Some(800), None), (250, None, None), "the GPU was given up");
    }

    #[test]
    fn a_gpu_engine_is_kept_if_its_peak_memory_fits() {
        let budget = |vram, host, kv_tokens| Budget {
            granted: on_gpu(Limits { kv_tokens, ..request(None, None).limits }, vram, host),
            scratch_bytes: 10,
        };
        let (plain, offloading) = (budget(100, None, 4096), budget(100, Some(50), 4096));
        assert_eq!(plain.moved_into(budget(60, None, 8192), 50, None), Some(budget(60, None, 4096)));
        assert_eq!(plain.moved_into(budget(60, None, 4096), 51, None), None);
        assert_eq!(plain.moved_into(budget(60, None, 1024), 1, None), None, "the share was planned with less KV cache");
        assert_eq!([plain.moved_into(offloading, 1, Some(1)), offloading.moved_into(plain, 1, Some(1))], [None; 2]);
        assert_eq!(offloading.moved_into(offloading, 140, None), Some(offloading));
        let stays = |gpu, host| offloading.moved_into(budget(60, Some(30), 4096), gpu, host).is_some();
        assert_eq!(
            [stays(50, Some(30)), stays(51, Some(30)), stays(50, Some(31)), stays(1, None)],
            [true, false, false, false]
        );
    }

    #[test]
    fn lowering_a_budget_never_raises_it() {
        let budget = Budget { granted: request(Some(400 * MIB), None).limits, scratch_bytes: OVERHEAD };
        let lowered = budget.lowered_to(100 * MIB, 8192).net();
        assert_eq!((mib(lowered), lowered.kv_tokens), ((100, Some(100), None), 8192));
        assert_eq!(budget.lowered_to(900 * MIB, KV_TOKENS), budget);
    }
}
