//! Utilities for all other modules: id conversions, small helpers and shutdown.

pub(crate) mod beat;
pub mod ids;
pub(crate) mod lifecycle;
pub(crate) mod log_names;
pub mod median;
pub(crate) mod memo;
pub(crate) mod removed;
pub(crate) mod rung_names;
pub(crate) mod scale;
pub(crate) mod test_variables;
pub(crate) mod training;
pub(crate) mod workers;
