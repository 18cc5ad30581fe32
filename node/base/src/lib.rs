//! Utilities shared by the node's crates: [`metrics`], the records of [`requests`], the operating [`system`] interface,
//! and safe [`text`] output.

// These macros panic if the write fails.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod memory;
pub mod metrics;
pub mod requests;
pub mod shell;
mod signals;
pub mod system;
pub mod text;
