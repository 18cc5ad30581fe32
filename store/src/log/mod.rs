//! The placement log: Raft (openraft) over sled, driven by a handle.
//!
//! | module | idea |
//! |---|---|
//! | [`handle`] | [`Log`]: opening, proposing, following, closing |
//! | [`follow`] | what the log tells of itself: leader, voters, faults |
//! | [`lag`] | how long a member has been behind |
//! | [`local`] | this node as a member, shared by all rooms |
//! | [`raft`] | what the consensus library runs on: types, storage, clock, calls |
//! | [`calls`] | what members ask of this node's log, and a command's way to the leader |
//! | [`voting`] | who votes, and when a node stands for election |
//! | [`rollback`] | whether this node's log is still what it was |
//! | [`folder`] | whose the log's folder is; a new mesh from what one member has; the same on simulated disks |
//! | [`timing`], [`error`], [`fuzzing`] | clocks and counts; faults; calls as a fuzzer makes them |
//!
//! Invariants: nothing is acknowledged before it is on this node's disk, and on a majority's; a node answers only members
//! of its own mesh; an entry's author is the member whose authenticated connection brought it; a mesh begins only by
//! [`Log::create`], or goes on by a person's [`Recovery`]; and a folder belongs to one member of one mesh until a person recovers
//! that mesh or sets its log aside.
//!
//! The log does not know what a connection is, or which members are up: the caller says so where it matters
//! ([`Log::reconcile`]).

mod calls;
mod error;
pub(crate) mod folder;
mod follow;
#[doc(hidden)]
pub mod fuzzing;
mod handle;
mod lag;
mod local;
mod raft;
mod rollback;
mod timing;
mod voting;

pub use crate::compat::recovery::Recovery;
pub(crate) use calls::admission;
pub use calls::propose::ProposeError;
pub use error::{DamagedLog, LogError};
pub use folder::recover::LogEnd;
pub use handle::Log;
pub use raft::network::{Transport, Unreachable};
pub(crate) use raft::published::{Subscription, View};
pub use raft::rpc::{RPC_BYTES_MAX, RPC_VERSION, RpcRefusal};
pub(crate) use raft::shown::Shown;
pub use raft::state_machine::SNAPSHOT_FORMAT;
pub use raft::types::ENTRY_FORMAT;
pub use rollback::standing::{Durable, Progress, Standing};
pub use timing::Timing;
pub use voting::voters::{Presence, VOTERS_MAX, majority, voters, voters_among};

#[cfg(test)]
mod tests;
