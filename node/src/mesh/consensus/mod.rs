//! Connects the Raft log to gossip and to the view.
//!
//! - [`raft_network`]: Raft RPCs over gossip streams.
//! - [`leader_failure`]: reports a failed leader to the log.
//! - [`quorum`]: whether a majority of voters is available (no I/O).
//! - [`updates`]: proposes updates through the view.
//! - [`divergence`]: error messages for logs that were rolled back or diverged.

pub(crate) mod divergence;
pub(crate) mod leader_failure;
pub(crate) mod quorum;
pub mod raft_network;
pub(crate) mod updates;

/// The start of the explanation of a log that was rolled back or has diverged.
pub const OWN_LOG: &str = "this node's log";
