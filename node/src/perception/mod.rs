//! Measures how much memory and CPU other programs leave this node, and publishes the result.
//!
//! | module | role |
//! |---|---|
//! | `readings` | one sample of the machine, as plain values |
//! | `estimate` | smooths readings into the memory and compute status bytes; pure |
//! | `sensor` | takes readings of the real machine |
//! | `imposed` | replaces measurement in process tests |
//! | `shares` | divides the allowance among the loaded models; pure |
//! | `driver` | samples periodically, and publishes the status and the allowance |
//!
//! A simulator builds [`Readings`] itself and passes them to an [`Estimator`].
//!
//! Invariant: the node's own CPU use and the memory in its ledger never count as load from other programs.

mod driver;
mod estimate;
mod imposed;
mod readings;
mod sensor;
pub mod shares;

pub(crate) use driver::{PerceptionHandles, run};
pub use estimate::{Estimator, SAMPLE_PERIOD};
pub use readings::{Cpu, Memory, Readings, Usage};
pub use sensor::limit_memory;
