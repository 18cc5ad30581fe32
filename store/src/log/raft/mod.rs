//! Implements openraft's traits: types, storage, runtime and network.
//!
//! | module | job |
//! |---|---|
//! | [`types`] | node, entry and vote types |
//! | [`sled_log`] | log and vote on disk |
//! | [`state_machine`] | the replicated state and its snapshots |
//! | [`published`], [`shown`] | channels for the replicated state, and for a local fork of it |
//! | [`network`], [`rpc`] | outgoing RPCs and the wire format |
//! | [`chunks`] | splits and reassembles snapshots |
//! | [`links`], [`heartbeats`] | call deadlines, and the leader's heartbeats |
//! | [`async_runtime`], [`watch`] | tasks, clock and channels |
//! | [`inline_details`] | model details in entries and snapshots of format 2 |
//!
//! Authorization and election timing are decided elsewhere.

pub mod async_runtime;
pub mod chunks;
pub mod heartbeats;
mod inline_details;
pub mod links;
pub mod network;
pub mod published;
pub mod rpc;
mod shown;
pub mod sled_log;
pub mod state_machine;
pub mod types;
pub mod watch;
