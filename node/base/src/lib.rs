//! Utilities shared by the node's crates: [`metrics`], the operating [`system`] interface, and safe [`text`] output.

// These macros panic if the write fails.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod memory;
pub mod metrics;
pub mod shell;
mod signals;
pub mod system;
pub mod text;
