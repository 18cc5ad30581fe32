//! Estimates a model's memory use and fits it to a budget.
//!
//! [`footprint`] works from a configuration, [`inventory`] from the parts of a model folder, and [`fit`] from both and
//! a budget. No estimate is lower than what an engine allocates.

pub mod fit;
pub mod gpu;
pub(crate) mod size;
pub mod slots;
pub(crate) mod streaming;
