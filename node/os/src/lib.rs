//! The platform layer for Linux, macOS and Windows. It is unsupported outside coel, and may change in any release.
//!
//! Unsupported hints are no-ops, and unavailable readings are `None`. This crate knows nothing of models or meshes.
//! `docs/design/os.md` lists what each system provides.

pub mod access;
mod arc;
pub mod beacon;
pub mod carve_out;
pub mod cgroup;
pub mod channel;
pub mod child;
pub mod claim;
pub mod clock;
pub mod cores;
pub mod durable;
pub mod file;
pub mod folders;
pub mod local_network;
pub mod machine;
#[cfg(target_os = "macos")]
mod macos;
pub mod mapping;
pub mod net;
pub mod page_cache;
pub mod path;
mod portable;
pub mod power;
pub mod priority;
pub mod process;
mod procfs;
pub mod program;
pub mod removal;
pub mod sensor;
pub mod service;
pub mod signals;
pub mod stdin;
pub mod sync;
pub mod terminal;
pub mod text;
#[cfg(windows)]
mod windows;
