//! The cost model: measured speeds of nodes and links, and the time that a placement predicts.

pub(crate) mod device;
pub(crate) mod evidence;
pub(crate) mod predict;
pub(crate) mod prompt;
pub(crate) mod queueing;
pub(crate) mod report;
pub(crate) mod speed;
pub(crate) mod tradeoffs;
