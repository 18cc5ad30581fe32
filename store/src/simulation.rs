//! Runs the unmodified log, including openraft, in virtual time on simulated disks.
//!
//! The caller supplies the simulated network as a [`Transport`](crate::Transport).

pub use crate::disk::simulated::{DiskImage, SimulatedDisk};
pub use crate::log::folder::simulated::{create, join, open, recover};
pub use crate::runtime::simulation::{Process, Simulation};
