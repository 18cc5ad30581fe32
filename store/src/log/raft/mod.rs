//! What the consensus library runs on: its types, its storage, its clock, and its calls to other members.
//!
//! | module | idea |
//! |---|---|
//! | [`types`] | which node, entry and vote it is given |
//! | [`sled_log`] | log and vote on disk |
//! | [`state_machine`] | the replicated state and its snapshots |
//! | [`published`] | the channels that carry it, and the views that are derived from it |
//! | [`network`], [`rpc`] | the messages' way out, and their bytes |
//! | [`links`], [`heartbeats`] | call deadlines, and heartbeats during slow calls |
//! | [`async_runtime`] | its tasks and clock |
//! | [`inline_details`] | model details in entries and snapshots of format 2 |
//!
//! The room knows neither who may call this node, nor when to vote.

pub mod async_runtime;
pub mod heartbeats;
mod inline_details;
pub mod links;
pub mod network;
pub mod published;
pub mod rpc;
pub mod shown;
pub mod sled_log;
pub mod state_machine;
pub mod types;
