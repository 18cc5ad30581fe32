//! The cost model: measured speeds of nodes and links, and the predicted latency of a placement.

pub(crate) mod device;
pub(crate) mod evidence;
pub(crate) mod home;
pub(crate) mod misses;
pub(crate) mod predict;
pub(crate) mod prompt;
pub(crate) mod queueing;
pub(crate) mod report;
pub(crate) mod speed;
pub(crate) mod timed;
pub(crate) mod tradeoffs;
