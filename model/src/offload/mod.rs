//! Offloading of experts that do not fit in the compute device's memory.
//!
//! There are two tiers. With a GPU, experts can stay in host memory and run on the CPU (`cpu`). They can also stay on
//! disk and be read while others are computed (`disk`). Each tier has a driver, which moves bytes, and a pure policy,
//! which returns decisions. Both policies are built on one generic cache.
//!
//! | Module | Job |
//! |---|---|
//! | `cpu` | CPU offload: its driver, its policy `DeviceCache`, and measured transfer and compute costs |
//! | `disk` | Disk offload: its driver, its policy `DiskCache`, read plans and reader threads |
//! | `resident` | The experts in the memory of the device that computes them |
//! | `cache` | Capacity, pins, predictions and eviction, for any kind of entry |
//! | `score` | An entry's combined recency and frequency of use |
//! | `forecast` | The eviction priority of an expert, from its predicted next use |
//! | [`predict`] | Lookahead, which predicts the next layer's experts without training |
//! | [`trained`] | The trained predictor, for several layers ahead and for the next token |
//! | [`meter`] | Counters |
//!
//! Dependencies: driver → policy → cache → score.
//!
//! Budgets are hard limits, because experts are read into buffers that the budget counts, bypassing the page cache.
//! Results do not depend on the order of reads, because expert outputs are summed in fixed point. The CPU's output for
//! an expert may differ from the GPU's in the last bits, so a reply's usage names the CPU's kernel class if it was
//! used. This module knows nothing of sessions or peers.

use coel_weights::{layout::ExpertId, memory::ReadError};

pub(crate) use self::resident::DeviceExperts;
use crate::budget::size::{rounded_down, rounded_up};

mod cache;
pub(crate) mod cpu;
pub mod disk;
mod forecast;
pub mod meter;
pub mod predict;
mod resident;
mod score;
pub mod trained;

/// A failure to add or read an expert on disk. Only requests that need the expert fail.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OffloadError {
    #[error("{id} cannot be read: {why}")]
    Read { id: ExpertId, why: ReadError },
    #[error("cannot allocate memory to read {id}: {why}")]
    Memory { id: ExpertId, why: String },
    #[error("{id} needs {} of memory, but the cache for experts on disk has only {}", rounded_up(.bytes), rounded_down(.budget))]
    TooSmall { id: ExpertId, bytes: u64, budget: u64 },
    #[error("cannot start the disk reader threads: {why}")]
    Start { why: String },
}
