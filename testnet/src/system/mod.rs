//! Child processes and namespaces.

pub(crate) mod namespaces;
pub(crate) mod priority;
pub mod process;
pub(crate) mod slowdown;
