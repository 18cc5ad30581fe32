//! The commands under `coel-testnet bench`.

pub(crate) mod agent;
pub mod agreement;
pub mod calls;
pub mod crossover;
mod eplb;
pub(crate) mod full_size;
pub(crate) mod household;
mod kept;
pub(crate) mod kills;
pub(crate) mod ladder;
pub mod links;
mod llama;
pub mod memory;
pub(crate) mod models;
mod oracle;
pub(crate) mod paging;
pub(crate) mod paper;
pub(crate) mod pipeline;
pub mod placement;
pub mod pull;
pub(crate) mod reply;
mod rig;
mod samples;
pub(crate) mod shift;
pub(crate) mod soak;
pub(crate) mod speculation;
pub mod weights;
