//! Child processes and namespaces.

#[cfg_attr(not(target_os = "linux"), path = "not_linux.rs")]
pub(crate) mod linux;
pub(crate) mod namespaces;
pub(crate) mod priority;
pub mod process;
#[cfg(target_os = "linux")]
pub(crate) mod slowdown;

/// The variable with the factor by which a single-core node's computation is slowed.
pub(crate) const SLOWDOWN_VARIABLE: &str = "TESTNET_SLOWDOWN";
