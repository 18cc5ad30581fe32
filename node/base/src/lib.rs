//! What the crates of a node share: its [`metrics`], its interface to the operating [`system`], and safe [`text`] output.

// These macros panic if the write fails.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod metrics;
pub mod signals;
pub mod system;
pub mod text;
