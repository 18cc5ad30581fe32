//! coel-testnet: a mesh of real node processes on one machine.
//!
//! Each module imports only modules from earlier rows:
//!
//! | Modules | Job |
//! |---|---|
//! | `system`, [`progress`], [`ask`] | Child processes, terminal output, an API client |
//! | `checkpoint`, [`network`], `faults` | Models and their budgets; emulated links; storage faults |
//! | `cluster` | Node processes, and the mesh that they form |
//! | `main_job`, [`laboratory`], `tour` | The main job; scenarios; the tour |
//! | `bench` | Benchmarks, the kill test and the soak test |
//! | `cli` | The command line |
//!
//! The program re-executes itself to start a node: with a hidden first argument, it behaves as `coel`. So one build is
//! enough, and a test can supply any program that calls [`main`].
//!
//! No process or folder outlives a testnet. Nodes are black boxes, observed only through what a user sees (command
//! line, control socket, HTTP, process statistics) and the manifest that an import leaves ([`assigned`]).

#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod ask;
mod bench;
mod checkpoint;
mod cli;
pub mod cluster;
pub mod faults;
mod laboratory;
pub mod main_job;
pub mod network;
pub mod progress;
pub mod system;
mod tour;

use std::path::PathBuf;
use std::process::ExitCode;

pub use checkpoint::budget::Budget;
pub use checkpoint::prompts::Prompts;
pub use checkpoint::reference::load_on_cpu;
pub use checkpoint::shares::Shares;

/// Runs the testnet or, with a hidden first argument, a node or a load generator.
pub fn main() -> ExitCode {
    laboratory::load::programs::run_if_requested();
    laboratory::load::machine::install();
    #[cfg(target_os = "linux")]
    system::slowdown::install();
    coel_os::terminal::run_main(cli::main)
}

/// The folder of the bundled model. It is embedded in the binary, and unpacked into the user's cache folder on first
/// use.
///
/// # Panics
/// If it cannot be unpacked. [`main`] reports that as an error beforehand.
pub fn bundled_model() -> PathBuf {
    checkpoint::bundled::model().unwrap_or_else(|error| panic!("{error:#}"))
}
