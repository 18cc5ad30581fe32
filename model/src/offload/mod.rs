//! Experts that do not fit into the memory of the device that computes them.
//!
//! They are offloaded to two places: to host memory beside a GPU, where the CPU computes them (`cpu`), and to disk,
//! from where they are read while others are computed (`disk`). Each offload is a driver, which moves bytes, and a
//! policy, which decides as values. Both policies stand on one cache.
//!
//! | room | what it owns |
//! |---|---|
//! | `cpu` | the driver of CPU offload, its policy `DeviceCache`, and the measured costs of moving and computing |
//! | `disk` | the driver of disk offload, its policy `DiskCache`, read plans and reading threads |
//! | `cache` | capacity, pins, predictions and eviction, for any kind of entry |
//! | `score` | how much an entry is used |
//! | `forecast` | what an expert in memory is worth, from when it will probably be needed |
//! | [`predict`] | lookahead: which experts the next layer will need, without training |
//! | [`trained`] | the trained predictor, for several layers ahead and for the next token |
//! | [`meter`] | counters of all this |
//!
//! Arrows: driver → policy → cache → score.
//!
//! The invariants: budgets are hard, because experts are read into memory that was counted beforehand, past the page
//! cache; and no result depends on what was read when, because sums of expert outputs have no order.
//! An expert that the CPU computes beside a GPU may differ in its last bits; the usage of an answer then names the
//! CPU's kernel class. Nothing here knows sessions or peers.

use std::collections::HashMap;

use coel_kernels::DeviceExpert;
use coel_weights::{layout::ExpertId, memory::ReadError, slices::Precision};

use crate::budget::size::{rounded_down, rounded_up};

mod cache;
pub(crate) mod cpu;
pub(crate) mod disk;
mod forecast;
pub mod meter;
pub mod predict;
mod score;
pub mod trained;

/// Experts in the memory of the device that computes them, with their precisions.
pub(crate) type DeviceExperts = HashMap<ExpertId, (DeviceExpert, Precision)>;

/// Why an expert cannot be kept on disk, or cannot be read. Requests that need the expert fail; others do not.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OffloadError {
    #[error("{id} cannot be read: {why}")]
    Read { id: ExpertId, why: ReadError },
    #[error("cannot allocate memory to read {id}: {why}")]
    Memory { id: ExpertId, why: String },
    #[error("{id} takes {} in memory, and experts on disk may take {}", rounded_up(.bytes), rounded_down(.budget))]
    TooSmall { id: ExpertId, bytes: u64, budget: u64 },
    #[error("reading threads cannot be started: {why}")]
    Start { why: String },
}
