//! The placement log: Raft (openraft) over sled, driven by a handle.
//!
//! | module | job |
//! |---|---|
//! | [`handle`] | [`Log`], the public API |
//! | [`follow`] | publishes the leader, the voters and fatal errors |
//! | [`reader`] | replays the retained entries, to list them |
//! | [`lag`] | replication lag |
//! | [`local`] | state shared by the other modules |
//! | [`raft`] | openraft's types, storage, runtime and network |
//! | [`calls`] | incoming RPCs and proposal forwarding |
//! | [`voting`] | voter selection and elections |
//! | [`rollback`] | detects a log that was rolled back or has diverged |
//! | [`folder`] | the log's folder, recovery, and logs on simulated disks |
//! | [`timing`], [`error`], [`fuzzing`] | timeouts and limits, errors, fuzzer entry points |
//!
//! Invariants:
//!
//! - A write is acknowledged only once it is durable on this node and on a majority.
//! - A node serves only members of its own mesh.
//! - An entry's author is the member whose authenticated connection submitted it.
//! - A mesh is created only by [`Log::create`] or by an operator's [`Recovery`].
//! - A folder belongs to one member of one mesh until the operator recovers that mesh or archives the log.
//!
//! The log does not manage connections or detect failures. The caller supplies liveness ([`Log::reconcile`]).

pub(crate) mod calls;
mod error;
pub(crate) mod folder;
mod follow;
pub mod fuzzing;
mod handle;
mod lag;
mod local;
mod raft;
pub(crate) mod reader;
mod rollback;
mod timing;
mod voting;

pub use calls::propose::ProposeError;
pub use error::LogError;
pub use folder::recover::{LogEnd, Recovery};
pub use handle::Log;
pub use raft::network::{Transport, Unreachable};
pub use raft::rpc::RPC_VERSION;
pub use raft::state_machine::SNAPSHOT_FORMAT;
pub use raft::types::ENTRY_FORMAT;
pub use rollback::standing::{Progress, Standing};
pub use timing::Timing;
pub use voting::voters::{Presence, majority, voters_among};

#[cfg(test)]
mod tests;
