//! Child processes and namespaces.

pub(crate) mod namespaces;
pub mod process;
pub(crate) mod slowdown;
