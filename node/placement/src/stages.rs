//! The stage planner, which decides whether to split a model by layers, and which device runs which range.
//!
//! [`StageInput::decide`] searches all layouts at once: complete copies ([`whole`]), chains of stages ([`chain`]) with
//! their [`replicas`] and [`further`] routes, and [`pooled`] experts, each in memory or paging. These [`contenders`] are evaluated at the
//! highest grade of the [`quality`] scale that they reach, with the [`context`] that paging allows. One ordering
//! ([`choice`]) decides among them. The search works on totals per layer. Only the winner's experts are planned one by
//! one ([`layout`]).
//!
//! Invariants, checked over random meshes: no device exceeds its memory or disk; the stages tile all layers; a replica
//! has the same precisions as the stage that it copies; the same input gives the same layout; replanning from a layout
//! returns that layout.

mod capacity;
mod chain;
mod choice;
mod contenders;
mod context;
mod decision;
mod further;
mod layout;
mod levels;
mod load;
mod movement;
mod pooled;
mod quality;
mod replicas;
mod sharing;
mod timing;
mod whole;

use std::collections::{BTreeMap, BTreeSet};

use coel_kernels::kv::KvPrecision;
use coel_store::{Bounds, NodeId, Precision, Preference, Slot, Split, Stages};

pub(crate) use self::capacity::nearest;
pub(crate) use self::choice::{GAIN_MIN, SETTLED_GAIN, SLOWDOWN_MAX};
pub(crate) use self::contenders::Merit;
pub(crate) use self::decision::{Decision, Mode, NoChain};
pub(crate) use self::layout::{Forecast, StagedPlan};
pub(crate) use self::load::Pressure;
pub use self::timing::SITE_S;
use crate::budget::layers::LayerSums;
use crate::budget::{ExpertSizes, ModelSizes};
use crate::cost::device::{Depth, DeviceSpeed};
use crate::cost::speed::Speeds;
use crate::experts::loss::ExpectedLoss;
use crate::experts::planner::REPLICAS_DEFAULT;
use crate::usage::concurrency::Concurrency;
use crate::usage::users::USERS_TOKENS;

/// A device that may run a stage, with its budgets.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Device {
    pub slot: Slot,
    pub memory_bytes: u64,
    /// The part of `memory_bytes` in which trunk, KV cache and buffers must fit.
    pub fixed_bytes_max: u64,
    /// Its share of the node's disk for trunk and experts; `None` if there is no limit or the node has every blob.
    pub disk_bytes: Option<u64>,
    /// Whether `disk_bytes` comes from `--disk`, and not from the free space.
    pub has_quota: bool,
    /// Whether it may page experts from disk.
    pub pages: bool,
    /// A GPU's KV pool is allocated in full when its engine starts.
    pub is_gpu: bool,
    /// Its smallest KV pool, and whether a plan may reserve a larger one.
    pub kv_tokens: usize,
    pub grows_kv: bool,
    pub kv: KvPrecision,
    pub trunk: Bounds,
    /// The expert precisions that both the node and the mesh accept.
    pub accepts: Option<Bounds>,
    /// The precision at which it holds the whole trunk if there are no stages.
    pub whole_trunk: Option<Precision>,
}

/// The stage planner's input.
#[derive(Clone)]
pub(crate) struct StageInput<'a> {
    pub sizes: &'a ModelSizes,
    /// The experts, at the precisions that may be planned.
    pub experts: &'a ExpertSizes,
    pub loss: &'a ExpectedLoss,
    /// The highest precision at which the trunk of each layer can be obtained.
    pub trunk_max: Vec<Precision>,
    /// In the order of their slots.
    pub devices: Vec<Device>,
    /// The speed of each device.
    pub speeds: Vec<DeviceSpeed>,
    /// The depth of the typical request.
    pub depth: Depth,
    /// Round trips and bandwidths.
    pub links: Speeds,
    /// Recent tokens of the requests that have entered at each node.
    pub written: BTreeMap<NodeId, f64>,
    pub concurrency: Concurrency,
    /// The nodes that have every blob, and so download nothing.
    pub sources: BTreeSet<NodeId>,
    /// Before the first plan, the first layer that each node has begun to download. For a node in `sources`, it is the
    /// first layer that no other node has.
    pub prefetched: BTreeMap<NodeId, usize>,
    pub split: Split,
    pub preference: Preference,
    pub replicas: usize,
    /// Whether the user has set `replicas`. Otherwise sites and queues may get more.
    pub is_replication_fixed: bool,
    /// The layouts that are preferred to new ones: the deployed stages, then the pending ones. An empty entry means the
    /// whole mode.
    pub incumbents: Vec<Stages>,
    /// The nodes that are assigned every expert, if the whole mode is deployed.
    pub complete: BTreeSet<NodeId>,
    /// The nodes without a stage that hold experts of the deployed stages.
    pub helpers: BTreeSet<NodeId>,
    /// The context length that takes priority over any precision.
    pub context_floor: usize,
    /// Under outside load, the expected loss without it. Keeping that may cost any speed.
    pub unloaded_loss: Option<f64>,
    /// The speedup that a layout needs to replace an incumbent of the same quality. At 1 there is no hysteresis.
    pub gain_min: f64,
    /// Whether an incumbent that still fits must stay, however much another layout would gain.
    pub is_held: bool,
    /// The devices whose speed is known well enough to move the boundaries between them for a small gain.
    pub timed: BTreeSet<Slot>,
    /// The devices whose benchmark [was disturbed](crate::budget::DeviceOffer::is_disturbed).
    pub disturbed: BTreeSet<Slot>,
    /// The devices whose speeds come from real requests.
    pub measured: BTreeSet<Slot>,
    /// For a layout that must serve without a download, the layers that each node does not store. Otherwise empty.
    pub unstored: BTreeMap<NodeId, LayerSums>,
}

impl<'a> StageInput<'a> {
    /// A mesh with default settings, in which nothing is measured or deployed.
    pub fn new(sizes: &'a ModelSizes, experts: &'a ExpertSizes, loss: &'a ExpectedLoss, devices: Vec<Device>) -> Self {
        Self {
            sizes,
            experts,
            loss,
            trunk_max: vec![Precision::Exact; sizes.spec().layers().len()],
            speeds: vec![DeviceSpeed::assumed(None); devices.len()],
            devices,
            depth: Depth::default(),
            links: Speeds::default(),
            written: BTreeMap::new(),
            concurrency: Concurrency::default(),
            sources: BTreeSet::new(),
            prefetched: BTreeMap::new(),
            split: Split::Auto,
            preference: Preference::Exact,
            replicas: REPLICAS_DEFAULT,
            is_replication_fixed: false,
            incumbents: Vec::new(),
            complete: BTreeSet::new(),
            helpers: BTreeSet::new(),
            context_floor: 0,
            unloaded_loss: None,
            gain_min: GAIN_MIN,
            is_held: false,
            timed: BTreeSet::new(),
            disturbed: BTreeSet::new(),
            measured: BTreeSet::new(),
            unstored: BTreeMap::new(),
        }
    }

    /// Whether enough requests enter at `node` for it to count, however far it is from the others.
    pub fn has_users(&self, node: NodeId) -> bool {
        self.written.get(&node) >= Some(&USERS_TOKENS)
    }

    /// The input restricted to the nodes for which `stays` is true.
    pub fn only(&self, stays: impl Fn(NodeId) -> bool) -> Self {
        let all = self.devices.iter().cloned().zip(self.speeds.iter().copied());
        let (devices, speeds) = all.filter(|(device, _)| stays(device.slot.node)).unzip();
        Self { devices, speeds, ..self.clone() }
    }
}

/// The number of `stages` that run the least replicated layer.
pub(crate) fn replicas_of(stages: &Stages) -> usize {
    let running = |layer: u16| stages.values().filter(|stage| stage.layers.contains(&layer)).count();
    let layers = stages.values().map(|stage| stage.layers.end).max().unwrap_or(0);
    (0..layers).map(running).min().unwrap_or(0)
}

#[cfg(test)]
pub(crate) mod tests;
