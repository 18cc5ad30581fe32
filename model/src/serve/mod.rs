//! An engine: one device, the thread that owns it, and the handles on it.
//!
//! | room | what it owns |
//! |---|---|
//! | [`engine`], [`session`] | the handles that callers hold |
//! | [`setup`], [`stage`] | which executor and layers; a session on one stage of a pipeline |
//! | `jobs`, `state` | what goes to the compute thread, and what handles share with it |
//! | `worker` | the compute thread: takes jobs, survives panics |
//! | `batches` | requests of sessions, from their start to their answer |
//! | [`admission`], [`scheduler`] | which sessions have pages; which rows form the next batch |
//! | `saved_rows`, `lineage` | a stage's output rows; what computed them |
//! | `pools`, `state_pool` | the pages of full attention and of each sliding window; the slots of recurrent layers |
//! | `remote_calls` | expert calls of peers |
//! | `executor` | all tensors of the device: runs a batch through a layer |
//! | `batch` | a batch in flight: plain state |
//! | `busy` | whether the compute thread has worked lately |
//! | [`routed`] | how much sessions have used each expert |
//! | `pace`, [`recent`] | how fast experts are computed at work; a mean of the latest calls |
//! | [`device`], [`pages`], [`ledger`], [`expert_source`] | which device; whose pages, and the prefix cache; what is counted; where to turn for other experts |
//!
//! Calls go one way: engine → worker → batches → executor → batch.

pub mod admission;
mod batch;
mod batches;
pub mod block_on;
mod busy;
pub mod device;
pub mod engine;
mod error;
mod executor;
pub mod expert_source;
mod jobs;
mod lineage;
mod options;
mod pace;
pub mod pages;
mod pools;
pub mod recent;
mod remote_calls;
mod saved_rows;
pub mod scheduler;
pub mod scratch;
pub mod session;
pub mod setup;
pub mod stage;
mod state;
mod state_pool;
mod watchdog;
mod worker;
mod yielding;

pub use coel_common::{ledger, routed, slots};

pub use self::jobs::{Advanced, Origin, Routes};

/// `count` consecutive seeds, starting at `COEL_SEED` or 0.
#[cfg(test)]
fn seeds(count: u64) -> std::ops::Range<u64> {
    let first = std::env::var("COEL_SEED").map_or(0, |seed| seed.parse().expect("COEL_SEED is a number"));
    first..first + count
}
