//! A coel node: joins the mesh, hosts experts, serves chats. A library, and the thin binary `coel`.
//!
//! The three leaves do the work and never meet: [`coel_gossip`] knows who is here and carries bytes, [`coel_model`] turns
//! tokens into tokens, [`coel_store`] knows what was agreed and keeps the weights. This crate wires them, and [`coel_placement`] decides
//! who holds which expert.
//!
//! Rooms from the bottom to the top; a room imports only rooms above it in this table:
//!
//! | room | what it decides or does |
//! |---|---|
//! | [`ids`], [`system`], [`metrics`], [`lifecycle`] | conversions between the leaves' ids; the operating system; counters; how a node ends |
//! | [`service`], [`http`] | what a node offers its users, and OpenAI's words for it |
//! | [`config`] | flags, file and environment, checked once |
//! | [`weights`], [`registry`] | verified blobs from peers; the models this node knows |
//! | [`cloud`] | checkpoints in the cloud, which have what no peer has |
//! | [`mesh`] | the log's network, admission, the mesh as this node sees it, the leader's driver |
//! | [`import`] | a checkpoint becomes a registered model |
//! | [`hosting`] | gets, verifies, loads and reports the experts that the placement assigned |
//! | [`perception`] | how much memory and CPU other programs leave this node |
//! | [`experts`] | one layer's rows to their hosts and back; failover |
//! | [`status`] | the status document, and whether a request would be served |
//! | [`dashboard`] | the mesh at a glance, and what happened in it |
//! | [`generation`] | a prompt to an answer |
//! | [`control`] | commands on this machine |
//! | [`runtime`] | one node: its tasks and the handles each of them gets |
//! | [`cli`] | the commands of `coel` |
//!
//! Invariant: consensus is off the token's path. The log decides who holds experts; no token waits for it.

// These macros panic if the write fails; use `cli::console::note` or `writeln!`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod base;
mod catalog;
pub mod cli;
mod compat;
pub mod config;
pub mod control;
mod deployment;
pub mod http;
pub mod import;
pub mod mesh;
mod monitor;
pub mod perception;
pub mod runtime;
pub mod service;
pub mod weights;

pub use base::{ids, lifecycle, metrics, system};
pub use catalog::{cloud, registry};
pub use deployment::{experts, generation, hosting};
pub use monitor::{dashboard, status};

/// The crate `coel-placement`.
pub mod placement {
    #[doc(inline)]
    pub use coel_placement::*;

    pub use crate::compat::in_placement::*;
}

pub use coel_placement::budget;
pub use compat::*;
