//! The inputs and actions of the hosting [`Machine`](super::Machine).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coel_common::ledger::Ledger;
use coel_model::budget::gpu::GpuMemory;
use coel_model::budget::slots::SlotCut;
use coel_model::serve::device_name::Device;
use coel_model::serve::state::Activity;
use coel_placement::PlanFacts;
use coel_placement::budget::{DeviceOffer, Limits, ModelSizes, StageOffer};
use coel_placement::encoders::memory::Reserve;
use coel_store::{ExpertId, Precision, Shares, Split};

use super::super::HeldExperts;
use super::super::budget::{Budget, Request};
pub use super::super::gpu_faults::{GpuFault, Rejection};
use super::Role;

/// The configuration that is constant while the state machine runs.
#[derive(Debug, Clone)]
pub struct Setup {
    pub request: Request,
    /// As listed by `--device`, each with its limits before any model was loaded. Never empty.
    pub devices: Vec<(Device, Limits)>,
    /// The node's own `--split`, which may not have reached the log yet.
    pub split: Option<Split>,
    pub is_store_only: bool,
}

/// The last precision of the whole trunk, and the shares that it was chosen for.
pub type LastTrunk = (Option<Shares>, Precision);

/// Everything outside the engines that hosting depends on.
#[derive(Debug, Clone)]
pub struct Surroundings {
    /// The log and the members' adverts for the model.
    pub facts: PlanFacts,
    /// Incremented for each log entry that concerns the model.
    pub log_changes: u64,
    /// Incremented when an inventory finds the disk changed.
    pub disk_changes: u64,
    /// Changes when reads of further paged experts have failed.
    pub failed_reads: u64,
    /// See [`StageOffer::space_bytes`].
    pub space_bytes: Option<u64>,
    /// The KV pool size that recent requests need, or 0 if none has outgrown its pool.
    pub needed_kv_tokens: usize,
    /// The model's lease of the node's memory.
    pub leased_bytes: u64,
    /// The memory that no model has leased.
    pub unleased_bytes: u64,
    /// The memory that adapters have asked for.
    pub adapter_bytes: u64,
    /// The memory that they use.
    pub adapter_bytes_loaded: u64,
    /// The part of the model's budget to leave to encoders.
    pub encoders: Reserve,
    /// Whether an engine's n-gram table has changed on disk or failed a read.
    pub has_unreadable_trunk: bool,
    /// The fault that ended a compute thread, with its kind if the device is a GPU.
    pub lost_engine: Option<(GpuFault, String)>,
}

/// One device's engine.
#[derive(Debug, Clone)]
pub struct EngineState {
    /// The position in `--device`.
    pub index: u8,
    pub role: Role,
    /// The sizes of the role's layers, and of the experts that the device may be given.
    pub sizes: Arc<ModelSizes>,
    pub trunk: Precision,
    /// Whether the engine's first [`Action::LoadTrunk`] has succeeded.
    pub is_serving: bool,
    pub ledger: Ledger,
    /// The peak of the ledger. A GPU does not return the memory of dropped weights.
    pub peak_bytes: u64,
    pub kv_tokens: usize,
    pub pool: Activity,
    /// The budget of the cache for paged experts; 0 if the engine pages none.
    pub cache_bytes: u64,
    /// The GPU memory for experts under CPU offload.
    pub gpu_expert_bytes: u64,
    pub held: HeldExperts,
    /// The held experts that are on disk.
    pub paged: BTreeSet<ExpertId>,
    pub mtp: Mtp,
}

/// An engine's multi-token prediction layer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Mtp {
    /// The engine has no MTP layer that it could load.
    #[default]
    Absent,
    /// Loading it would take this many bytes.
    Needs(u64),
    /// It is loaded, and the ledger counts it as part of the trunk.
    Loaded,
}

/// The node's offer to the planners, for one load and share of the model.
#[derive(Debug, Clone, PartialEq)]
pub struct Offering {
    pub load: u64,
    pub share: Option<u64>,
    /// `granted` has the limits of the first device, and `memory_bytes` is the maximum total of that device's ledger.
    pub granted: Limits,
    pub memory_bytes: u64,
    /// `None` if the whole trunk does not fit.
    pub trunk: Option<Precision>,
    /// Whether a loaded trunk keeps its precision.
    pub is_trunk_fixed: bool,
    pub stages: StageOffer,
}

/// The memory that an engine may use while its experts are loaded or paged.
#[derive(Debug, Clone)]
pub struct ExpertBudget {
    pub ledger_bytes_max: u64,
    pub(super) sizes: Arc<ModelSizes>,
    /// The device's limits after deductions for memory pressure, adapters and encoders.
    pub(super) allowed: Limits,
    pub(super) trunk: Precision,
    pub(super) cache_bytes_min: u64,
    /// The memory that the cache leaves to the node's other charges.
    pub(super) spare_bytes: u64,
}

/// The bytes of `ledger` that a smaller cache would not free.
fn uncached_bytes(ledger: &Ledger) -> u64 {
    ledger.total() - ledger.disk_cache_bytes_reserved - ledger.disk_cache_bytes_promoted
}

impl ExpertBudget {
    /// Whether a resident expert of `bytes` fits the budget if it replaces `freed` bytes of `ledger`. Even an assigned
    /// expert may not fit, if the placement was made for a larger budget or a smaller trunk.
    pub fn admits(&self, ledger: &Ledger, bytes: u64, freed: u64) -> bool {
        bytes <= freed || uncached_bytes(ledger) + bytes - freed <= self.ledger_bytes_max
    }

    /// The size for the cache of paged experts. It leaves memory for the resident experts in `ledger`, and for another
    /// `more` bytes of experts that are about to become resident.
    pub fn cache_bytes(&self, ledger: &Ledger, more: u64) -> u64 {
        // Derive the free memory from the ledger, because the KV pool may have grown beyond its size in the limits.
        let free = self.ledger_bytes_max.saturating_sub(uncached_bytes(ledger) + more + self.spare_bytes);
        // While an expert becomes resident, the cache may shrink below its minimum, because the budget may not hold
        // both that expert and the minimum cache.
        let least = if more > 0 { self.cache_bytes_min.min(free) } else { self.cache_bytes_min };
        self.sizes.paging_room(&self.allowed, self.trunk, ledger, more).min(free).max(least)
    }
}

/// The context that a device offers at the expense of its experts. The default is none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LentContext {
    pub tokens: usize,
    /// The pool size that displaces no experts.
    pub resident_tokens: usize,
}

/// One expert to fetch and hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExpertLoad {
    pub expert: ExpertId,
    pub precision: Precision,
    pub is_paged: bool,
}

/// The driver's next action. A leading `u8` is a device's position in `--device`.
#[derive(Debug, Clone)]
pub enum Action {
    /// Do nothing for at most this long.
    Wait(Duration),
    /// Do nothing for this long, whatever changes.
    Pause(Duration),
    /// Fetch the model's manifest and tokenizer.
    Obtain,
    /// Copy the model's weights to a store-only node.
    Store,
    /// Advertise which of the model's blobs are on the disk.
    TakeInventory,
    /// Take the inventory between passes, without counting the load progress again.
    Recheck,
    /// Discard blobs until the disk is within its quota.
    TrimDisk,
    /// Select these devices, measure their free memory and advertise the disk space. The result is [`Event::Probed`].
    Probe(Vec<Device>),
    /// Raise the lease, if that many bytes are still free.
    GrowLease(u64),
    /// Shrink the lease to this many bytes. The model has already freed the excess.
    SettleLease(u64),
    SetBudgets(Vec<Budget>),
    Offer(Box<Offering>),
    /// Withdraw the offer.
    Withdraw,
    /// Start an engine without weights. The result is [`Event::Started`].
    Start(Box<EngineStart>),
    /// Shut every engine down. Their requests continue on the engines that start next.
    StopEngines,
    /// Like [`Self::StopEngines`], but the weights that the log still assigns stay in memory for the next engines.
    CarryOver,
    /// Limit new requests to `ceiling_tokens`, and wait for the running ones to end or stall. Open-ended replies within
    /// `resumable_tokens` are not waited for, and continue on the next engines.
    AwaitRequests {
        ceiling_tokens: usize,
        resumable_tokens: usize,
    },
    /// Limit new requests to this many tokens, and wait for the running requests that were admitted with a higher
    /// limit.
    AwaitLongRequests(u8, usize),
    /// Resize the KV pool if a size is given, and lift the limit on new requests.
    SetKvPool(u8, Option<usize>),
    /// Offer a context to which the KV pool grows when a request needs it.
    LendContext(u8, LentContext),
    FlushPrefixCache(u8),
    /// Download the trunk to disk.
    FetchTrunk(u8, Precision),
    /// Free the engine's trunk if it has one, then fetch and load this one.
    LoadTrunk(u8, Precision),
    /// Load the MTP layer if its files are here or, with `downloads`, on a peer. This never fails.
    LoadMtp {
        index: u8,
        bytes: u64,
        downloads: bool,
    },
    UnloadMtp(u8),
    Drop(u8, Vec<ExpertId>),
    /// Drop the paged experts whose files are gone.
    DropMissing(u8),
    /// Move resident experts to disk. They stay available during the move.
    PageOut(u8, Vec<(ExpertId, Precision)>),
    /// Record the paged ones among these experts as freed under memory pressure.
    CountReleased(Vec<(ExpertId, Precision)>),
    /// Give the memory of these resident experts to the cache, and then page them.
    BeginPaging(u8, Vec<(ExpertId, Precision)>, ExpertBudget),
    /// Resize the cache of paged experts to this many bytes.
    SetCache(u8, u64),
    Load(u8, Vec<ExpertLoad>, ExpertBudget),
    /// Restore the files of loaded weights, if those files have disappeared from the disk.
    RestoreFiles(u8),
    /// Offer the device's stage to routes.
    Announce(u8),
    /// Unload idle adapters down to this many bytes.
    EvictAdapters(u64),
    /// Show or clear a fault that waiting does not fix.
    SetProblem(Option<String>),
    /// Clear the model's prompt cache on all members, since later stages and callers store what this node computed.
    ClearPromptCaches,
    /// Avoid this GPU from now on, and start over with a new state machine on the next device.
    Reject(Rejection),
    /// The model cannot run here even with the whole budget. Exit if no other model can run either.
    GiveUp {
        why: String,
        is_device_fault: bool,
    },
}

impl Action {
    /// The number of held experts that the action may change.
    pub(crate) fn experts(&self) -> usize {
        match self {
            Self::Load(_, experts, _) => experts.len(),
            Self::Drop(_, experts) => experts.len(),
            Self::PageOut(_, experts) | Self::BeginPaging(_, experts, _) => experts.len(),
            _ => 0,
        }
    }
}

/// The engine to start.
#[derive(Debug, Clone)]
pub struct EngineStart {
    pub index: u8,
    pub device: Device,
    pub role: Role,
    pub sizes: Arc<ModelSizes>,
    pub trunk: Precision,
    pub limits: Limits,
    pub kv_tokens: usize,
    pub gpu_expert_bytes: Option<u64>,
    /// The slots of recurrent state that were given up for `gpu_expert_bytes`.
    pub slot_cut: Option<SlotCut>,
}

/// The outcome of an action.
#[derive(Debug, Clone)]
#[allow(clippy::large_enum_variant, reason = "there is one event per action")]
pub enum Event {
    Done,
    /// The action was abandoned at the state machine's request.
    Interrupted,
    /// Each selected device, with its memory if it is a GPU.
    Probed(Vec<(Device, Option<GpuMemory>)>),
    /// The engine has started. The offer has its measured speed.
    Started(DeviceOffer),
    Failed(Fault, String),
}

/// Why an action failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Transient: a peer may return, or a new placement arrive.
    Passing,
    /// Waiting is unlikely to fix it.
    Lasting,
    /// Weights are served from memory, but their files cannot be restored.
    FilesGone,
    /// The GPU ran out of memory.
    DeviceFull,
    /// The device cannot be used.
    Device,
}
