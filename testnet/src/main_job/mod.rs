//! The main job, which `coel-testnet` runs without a subcommand: start a mesh, send one request and check the result.

pub mod assigned;
pub mod checks;
pub(crate) mod executor;
pub mod job;
pub(crate) mod next_steps;
pub(crate) mod peaks;
pub mod proof;
pub(crate) mod rejected;
pub mod report;
pub(crate) mod staging;
pub(crate) mod usage;
