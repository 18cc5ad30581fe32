//! CPU offload: experts that do not fit on the GPU stay in host memory.
//!
//! [`CpuOffload`] is the driver. It holds the host weights, the CPU kernels and the measured [costs](costs), and
//! applies the decisions of the [`DeviceCache`]. It knows nothing of batches.
//!
//! An expert that is not offloaded to disk is on the GPU or in host memory, so it can be computed at once. It occupies
//! both only while it moves (`swaps`) or passes through the GPU for a prompt (`compute`, `waves`). Memory-mapped
//! weights stay mapped, but their pages are released while the expert is on the GPU. Other weights are freed on promotion
//! and downloaded again on demotion. The weights of experts on disk belong to [`DiskOffload`](super::disk).
//!
//! Dependencies: this driver → [`costs`], `device_cache` → [`Cache`](super::cache) → [`Score`](super::score).

use std::{
    collections::HashMap,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
};

use coel_kernels::{
    DynKernels, Gated,
    cpu::{CpuKernels, rows::RowPool},
    fault::DeviceFault,
};
use coel_weights::{
    isa::Isa,
    layout::ExpertId,
    slices::{Precision, Weight},
};

use self::{
    costs::Costs,
    device_cache::{DeviceCache, Move},
    swaps::Swaps,
    waves::Wave,
};
use super::DeviceExperts;

mod compute;
mod costs;
mod device_cache;
mod skew;
mod swaps;
mod waves;

pub(crate) use self::device_cache::Need;

/// The kind of work that needs experts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Never waits for a copy to the GPU, but may start swaps.
    Decode,
    /// May stream experts through the GPU, but does not displace those that are there.
    Prefill,
}

/// Counts of needed experts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Uses {
    /// Already on the device.
    pub(crate) hits: u64,
    /// Streamed to the device, or computed by the CPU while their promotion began.
    pub(crate) promoted: u64,
    /// Computed by the CPU, and left in host memory.
    pub(crate) on_cpu: u64,
}

/// The backing of an expert's weights in host memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// A mapped file.
    File,
    /// Memory of this process.
    Memory,
    /// A buffer of the disk cache.
    Disk,
}

/// The host's record of an expert, whether or not it is on the GPU.
struct HostExpert {
    origin: Origin,
    precision: Precision,
    /// `None` while the weights are not in host memory.
    weights: Option<Gated<Weight>>,
}

pub(crate) struct CpuOffload {
    cache: DeviceCache,
    experts: HashMap<ExpertId, HostExpert>,
    costs: Costs,
    swaps: Swaps,
    /// The waves of a long chunk that have not been computed, oldest first.
    waves: Vec<Wave>,
    /// The size to ask for, if it is larger than the smallest staging area.
    wanted_staging_bytes: u64,
    /// The size that the GPU has granted.
    staging_bytes: u64,
    uses: Uses,
    device_bytes: u64,
    kernels: Option<CpuKernels>,
    threads: usize,
    promoted_bytes: u64,
    /// The GPU memory taken by promoted copies of disk-offloaded experts, in bytes.
    on_disk_bytes: u64,
}

/// The CPU kernels, created on first use.
fn started(kernels: &mut Option<CpuKernels>, threads: usize) -> &mut CpuKernels {
    kernels.get_or_insert_with(|| CpuKernels::new(Isa::best(), threads))
}

fn weight_bytes(weights: &Gated<Weight>) -> u64 {
    weights.each().iter().map(|weight| weight.bytes() as u64).sum()
}

/// Runs `work`. `None` if it raises a fault that `is_expected`.
fn unless_fault<T>(is_expected: fn(&DeviceFault) -> bool, work: impl FnOnce() -> T) -> Option<T> {
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(result) => Some(result),
        Err(cause) if cause.downcast_ref::<DeviceFault>().is_some_and(is_expected) => None,
        Err(cause) => resume_unwind(cause),
    }
}

/// Runs `allocate`. `None` if the device is out of memory.
fn unless_full<T>(allocate: impl FnOnce() -> T) -> Option<T> {
    unless_fault(|fault| matches!(fault, DeviceFault::Full { .. }), allocate)
}

impl CpuOffload {
    /// `capacity` is the GPU memory for experts in bytes, and `threads` the number of CPU compute threads.
    pub(crate) fn new(capacity: u64, threads: usize) -> Self {
        Self {
            cache: DeviceCache::new(capacity),
            experts: HashMap::new(),
            costs: Costs::of_process(),
            swaps: Swaps::default(),
            waves: Vec::new(),
            wanted_staging_bytes: 0,
            staging_bytes: 0,
            uses: Uses::default(),
            device_bytes: 0,
            kernels: None,
            threads,
            promoted_bytes: 0,
            on_disk_bytes: 0,
        }
    }

    /// Lets the staging area take `bytes`.
    pub(crate) fn with_staging(self, bytes: u64) -> Self {
        Self { wanted_staging_bytes: bytes, ..self }
    }

    /// The CPU's kernel class.
    pub(crate) fn class() -> String {
        format!("cpu-{}", Isa::best().name())
    }

    /// Bytes of the GPU's memory that experts may take.
    pub(crate) fn capacity(&self) -> u64 {
        self.cache.capacity()
    }

    /// Bytes of the experts that are on the GPU.
    pub(crate) fn device_bytes(&self) -> u64 {
        self.device_bytes
    }

    /// The size of the staging area, which is 0 until a prompt has streamed experts.
    pub(crate) fn staging_bytes(&self) -> u64 {
        self.staging_bytes
    }

    pub(crate) fn uses(&self) -> Uses {
        self.uses
    }

    /// Bytes of weights promoted or streamed so far.
    pub(crate) fn promoted_bytes(&self) -> u64 {
        self.promoted_bytes
    }

    /// The GPU memory taken by promoted copies of disk-offloaded experts, in bytes.
    pub(crate) fn on_disk_bytes(&self) -> u64 {
        self.on_disk_bytes
    }

    /// Releases the host record of an expert that is dropped or replaced. Returns whether there was one.
    fn detach(&mut self, id: ExpertId) -> bool {
        self.abandon_swaps();
        for wave in &mut self.waves {
            wave.experts.remove(&id);
        }
        if self.cache.is_promoted(id) {
            self.count_departure(id);
        }
        self.experts.remove(&id).is_some()
    }

    pub(crate) fn precision(&self, id: ExpertId) -> Option<Precision> {
        self.experts.get(&id).map(|host| host.precision)
    }

    /// Whether any expert is off the GPU or still moving.
    pub(crate) fn holds_any(&self) -> bool {
        !self.cache.has_settled(self.experts.len())
    }

    /// The CPU kernels for experts that are not on the GPU.
    pub(crate) fn kernels(&mut self) -> &mut CpuKernels {
        started(&mut self.kernels, self.threads)
    }

    /// The expert's weights, if they are in host memory.
    pub(crate) fn weights(&self, id: ExpertId) -> Option<&Gated<Weight>> {
        self.experts.get(&id)?.weights.as_ref()
    }

    /// Adds an expert that stays in memory, on the GPU if there is space. It replaces any expert with this id, whose
    /// GPU copy the caller must have removed.
    pub(crate) fn add(
        &mut self,
        id: ExpertId,
        weights: Gated<Weight>,
        precision: Precision,
        kernels: &dyn DynKernels,
        on_device: &mut DeviceExperts,
    ) {
        let is_mapped = weights.each().iter().all(|weight| weight.rows() == 0 || weight.is_mapped());
        let origin = if is_mapped { Origin::File } else { Origin::Memory };
        self.detach(id);
        self.cache.add(id, kernels.expert_bytes(&weights));
        self.experts.insert(id, HostExpert { origin, precision, weights: Some(weights) });
        if self.cache.promote_if_free(id) {
            self.promote_now(id, kernels, on_device);
        }
    }

    /// Promotes experts into free GPU memory, except those offloaded to disk.
    pub(crate) fn fill(&mut self, kernels: &dyn DynKernels, on_device: &mut DeviceExperts) {
        self.abandon_swaps();
        let experts = &self.experts;
        let is_memory_backed = |id| experts.get(&id).is_some_and(|host: &HostExpert| host.origin != Origin::Disk);
        for id in self.cache.fill(is_memory_backed) {
            self.promote_now(id, kernels, on_device);
        }
    }

    /// Adds an expert on disk with the shape and precision of `weights`. It replaces any expert with this id, whose GPU
    /// copy the caller must have removed.
    pub(crate) fn add_on_disk(
        &mut self,
        id: ExpertId,
        precision: Precision,
        weights: &Gated<Weight>,
        kernels: &dyn DynKernels,
    ) {
        self.detach(id);
        self.cache.add(id, kernels.expert_bytes(weights));
        self.experts.insert(id, HostExpert { origin: Origin::Disk, precision, weights: None });
    }

    /// Records that an expert on disk was loaded into host memory (`Some`) or evicted from it (`None`).
    pub(crate) fn set_weights(&mut self, id: ExpertId, weights: Option<Gated<Weight>>) {
        if let Some(host) = self.experts.get_mut(&id).filter(|host| host.origin == Origin::Disk) {
            host.weights = weights;
        }
    }

    /// Removes an expert, but leaves its GPU copy for the caller to remove. Returns whether the expert was present.
    pub(crate) fn remove(&mut self, id: ExpertId) -> bool {
        let held = self.detach(id);
        self.cache.remove(id);
        held
    }

    /// Advances the cache's clock. Called once per batch.
    pub(crate) fn tick(&mut self) {
        self.cache.tick();
    }

    /// Records the experts that a layer needs, each of which must be on the GPU or in host memory. Decode starts the
    /// promotions that are worth it. No expert arrives before [`settle`](Self::settle).
    pub(crate) fn need(
        &mut self,
        needs: &[Need],
        phase: Phase,
        kernels: &dyn DynKernels,
        on_device: &mut DeviceExperts,
    ) {
        let hits = needs.iter().filter(|need| on_device.contains(&need.id)).count();
        self.uses.hits += hits as u64;
        if phase == Phase::Prefill {
            self.cache.touch(needs);
            return;
        }
        let moves = self.cache.need(needs);
        let promoted = moves.iter().filter(|step| matches!(step, Move::Promote(_))).count();
        self.uses.promoted += promoted as u64;
        self.uses.on_cpu += (needs.len() - hits - promoted) as u64;
        self.start_moves(moves, kernels, on_device);
    }

    /// Starts promoting predicted experts that are in host memory and worth it. `ids` has the likeliest first.
    pub(crate) fn prefetch(&mut self, ids: &[ExpertId], kernels: &dyn DynKernels, on_device: &mut DeviceExperts) {
        let in_memory: Vec<ExpertId> = ids.iter().copied().filter(|id| self.weights(*id).is_some()).collect();
        let moves = self.cache.prefetch(&in_memory);
        self.start_moves(moves, kernels, on_device);
    }

    /// The threads that compute experts in host memory.
    pub(crate) fn row_pool(&mut self) -> RowPool<'_> {
        RowPool::of(started(&mut self.kernels, self.threads))
    }
}
