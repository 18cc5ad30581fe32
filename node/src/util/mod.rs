//! Utilities for all other modules: id conversions, the operating system, metrics and shutdown.

pub(crate) mod beat;
pub mod ids;
pub mod lifecycle;
pub(crate) mod median;
pub(crate) mod memo;
pub(crate) mod removed;
pub(crate) mod rung_names;
pub(crate) mod scale;
pub(crate) mod test_variables;
pub(crate) mod training;
pub(crate) mod workers;

pub use coel_base::{metrics, system};
