//! A node's snapshot of the mesh, and the planner inputs derived from it.

pub(crate) mod context;
pub(crate) mod devices;
pub(crate) mod disks;
pub(crate) mod governor;
pub(crate) mod inputs;
pub(crate) mod reservation;
pub(crate) mod since;
pub(crate) mod sources;
pub(crate) mod stored;
pub(crate) mod trunks;
