//! Outside load in a scenario: real processes that compete with a node for its cores or its memory.
//!
//! - [`plan`]: the episodes that a scenario's events describe; pure.
//! - [`programs`]: the competing processes.
//! - [`machine`]: the emulated memory size that a node shares with those processes.
//! - [`driver`]: starts and stops the processes on schedule.
//! - [`trace`]: the statuses that the nodes report meanwhile.
//! - [`report`], [`chart`]: the figures and the plot; pure.

mod chart;
mod driver;
pub mod machine;
mod plan;
pub mod programs;
mod report;
mod trace;

pub use chart::chart;
pub use driver::LoadDriver;
pub use plan::{Amount, LoadPlan};
pub use report::LoadReport;
