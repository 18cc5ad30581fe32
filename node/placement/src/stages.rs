//! The stage planner: whether to split a model by layers, and which device runs which range.
//!
//! [`StageInput::decide`] compares every node running all layers ([`whole`]) with chains of stages ([`chain`]) and their
//! [`replicas`]. Quality comes first ([`capacity`]), then the predicted time of a typical request ([`timing`]), with
//! hysteresis in favor of what is deployed ([`choice`]). The search works on totals per layer. Only the winner's experts are
//! planned one by one ([`layout`]).
//!
//! Invariants, checked over random meshes: no device exceeds its memory or disk; the stages tile all layers; a replica holds
//! what its stage holds; the same input gives the same layout; planning again from a layout returns it.

mod capacity;
mod chain;
mod choice;
mod layout;
mod load;
mod replicas;
mod timing;
mod whole;

use std::collections::{BTreeMap, BTreeSet};

use coel_kernels::kv::KvPrecision;
use coel_store::{Bounds, NodeId, Precision, Preference, Slot, Split, Stages};

pub(crate) use self::capacity::nearest;
pub(crate) use self::choice::{Decision, GAIN_MIN, Mode};
pub(crate) use self::layout::{Forecast, StagedPlan};
pub(crate) use self::load::Pressure;
use crate::budget::{ExpertSizes, ModelSizes};
use crate::cost::device::DeviceSpeed;
use crate::cost::speed::Speeds;
use crate::experts::loss::ExpectedLoss;

/// A device that may run a stage, with its budgets.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Device {
    pub slot: Slot,
    pub memory_bytes: u64,
    /// Of those, the bytes in which trunk, KV cache and buffers must fit.
    pub fixed_bytes_max: u64,
    /// Its share of the node's disk for trunk and experts; `None` if there is no limit or the node has every blob.
    pub disk_bytes: Option<u64>,
    /// Whether it may page experts from disk.
    pub pages: bool,
    pub kv_tokens: usize,
    pub kv: KvPrecision,
    pub trunk: Bounds,
    /// The expert precisions that both the node and the mesh accept.
    pub accepts: Option<Bounds>,
    /// The precision at which it holds the whole trunk if there are no stages.
    pub whole_trunk: Option<Precision>,
}

/// What a layout is made from.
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
    /// Of each device.
    pub speeds: Vec<DeviceSpeed>,
    /// Round trips and bandwidths.
    pub links: Speeds,
    /// Tokens that each node has generated lately for its own requests.
    pub written: BTreeMap<NodeId, f64>,
    /// The nodes that have every blob, and so download nothing.
    pub sources: BTreeSet<NodeId>,
    pub split: Split,
    pub preference: Preference,
    pub replicas: usize,
    /// The deployed stages and then the pending ones, if they are worth keeping. No stages stand for the whole mode.
    pub incumbents: Vec<Stages>,
    /// How many times as fast a layout must be to replace an incumbent of the same quality.
    pub gain_min: f64,
    /// An incumbent that still fits stays, whatever another layout would gain.
    pub is_held: bool,
}

impl StageInput<'_> {
    /// The same for decisions that must last: measurements that differ by no more than noise count as equal.
    pub fn levelled(mut self) -> Self {
        DeviceSpeed::level(&mut self.speeds);
        Self { links: self.links.levelled(), ..self }
    }
}

#[cfg(test)]
pub(crate) mod tests;
