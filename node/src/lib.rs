//! A coel node, which joins the mesh, hosts experts and serves requests. The `coel` binary is a thin wrapper around
//! this library.
//!
//! This crate connects [`coel_gossip`] (membership and transport), [`coel_model`] (inference) and [`coel_store`] (the
//! log and the weights). Parts that need no mesh are crates of their own: [`coel_api`], [`coel_transfer`],
//! [`coel_calls`], [`coel_placement`], `coel_pipeline` and [`coel_base`].
//!
//! A module imports only modules of lower levels:
//!
//! | level | module | responsibility |
//! |---|---|---|
//! | 1 | [`util`] | id conversions, small helpers and shutdown |
//! | 1 | [`config`] | flags, file and environment, validated once |
//! | 1 | [`catalog`] | known models, their checkpoints in the cloud, and the holders of each part |
//! | 2 | [`mesh`] | admission, the log's network, this node's view of the mesh, the leader's driver |
//! | 3 | [`import`] | turns a checkpoint into a registered model |
//! | 3 | [`deployment`] | the serving path of a model: hosting, stages, calls to experts, generation, readiness |
//! | 4 | [`perception`] | measures the memory and CPU that other programs leave |
//! | 4 | [`monitor`] | read-only views: the status and the dashboard |
//! | 4 | `training` | this node's layers of a fine-tuning run, and the relay for `coel train` |
//! | 4 | [`weights`] | the tools of `coel weights`, on a running node or a stopped one |
//! | 5 | [`control`] | commands on the control socket |
//! | 6 | [`runtime`] | startup, wiring and shutdown |
//! | 7 | [`cli`] | the commands of `coel` |
//!
//! Invariant: consensus is off the decode path. The log assigns experts to nodes, but no token waits for it.

// These macros panic if the write fails; use `cli::console::note` or `writeln!`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod catalog;
pub mod cli;
pub mod config;
pub mod control;
pub mod deployment;
pub mod import;
pub mod mesh;
pub mod monitor;
pub mod perception;
pub mod runtime;
pub mod training;
pub mod util;
pub mod weights;
