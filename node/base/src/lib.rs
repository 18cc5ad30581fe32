//! What the crates of a node share: its [`metrics`] and its interface to the operating [`system`].

// These macros panic if the write fails.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod metrics;
pub mod system;
