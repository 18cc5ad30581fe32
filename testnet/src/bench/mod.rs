//! The commands under `coel-testnet bench`.

pub mod agreement;
pub mod calls;
pub mod crossover;
mod eplb;
pub mod links;
pub mod memory;
pub mod placement;
pub mod pull;
pub(crate) mod shift;
pub mod weights;
