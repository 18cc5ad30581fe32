//! The serving engine: one device, its compute thread, and the handles to it.
//!
//! A module imports only those before it in this table. `tests/it/tidy.rs` has the exact order.
//!
//! | Layer | Modules | Responsibility |
//! |---|---|---|
//! | types | `ids`, `device_name`, [`setup`], `options`, `lineage`, [`expert_source`], `error`, `prompt_watch`, `results`, [`verify`], `images`, `requests`, `unreadable` | plain values |
//! | pools | `retention`, `disk`, [`pages`], `state_pool`, `pools`, `saved_rows` | the eviction policy, the store on disk, KV pages, the prefix cache, recurrent state, a stage's output rows |
//! | admission | [`admission`] | which sessions have pages |
//! | scheduler | [`scheduler`], `load` | which rows form the next batch; how many sessions compete |
//! | worker | `busy`, `pace`, `watchdog`, `tasks`, `state`, `jobs` | what the compute thread shares with handles |
//! | | `drivers`, `self_check`, `batch`, `executor` | the device, its check against the CPU, and its tensors; one layer of a batch |
//! | | `tier` | writing the prefix cache to disk, and restoring it |
//! | | `remote_calls`, `batches`, `yielding`, `worker` | the compute thread, and the requests that it has open |
//! | engine | `route_log`, [`session`], [`stage`], [`device`], [`scratch`], [`engine`] | the handles that callers hold; selecting a device |

pub(crate) mod admission;
mod batch;
mod batches;
pub mod block_on;
mod busy;
pub mod device;
pub mod device_name;
pub mod disk;
pub mod drivers;
pub mod engine;
pub mod error;
mod executor;
pub mod expert_source;
mod ids;
pub mod images;
mod jobs;
pub mod lineage;
mod load;
pub mod options;
pub mod pace;
pub(crate) mod pages;
mod pools;
pub mod prompt_watch;
pub mod recent;
mod remote_calls;
pub mod requests;
mod results;
pub mod retention;
mod route_log;
mod saved_rows;
pub(crate) mod scheduler;
pub mod scratch;
pub mod self_check;
pub mod session;
pub mod setup;
pub mod stage;
pub mod state;
pub mod state_pool;
pub mod tasks;
mod tier;
pub(crate) mod unreadable;
pub mod verify;
mod watchdog;
mod worker;
mod yielding;

pub(crate) use self::results::Routes;
pub use self::results::{Advanced, Ran};

/// `count` consecutive seeds, starting at `COEL_SEED` or 0.
#[cfg(test)]
fn seeds(count: u64) -> std::ops::Range<u64> {
    let first = std::env::var("COEL_SEED").map_or(0, |seed| seed.parse().expect("COEL_SEED is a number"));
    first..first + count
}
