//! Remote expert calls: sends a layer's rows to the hosts of their experts, and collects the outputs.
//!
//! A *home* makes the calls, and a *host* serves them. A token makes a call in almost every layer, so this crate is
//! optimized in every profile, and `coel-node` only supplies it with the node's state.
//!
//! | module | role |
//! |---|---|
//! | [`call`] | the state machine for one layer's call: all decisions, no I/O |
//! | [`dispatch`] | assigns (row, expert) pairs to hosts; pure |
//! | [`hosts`] | a home's statistics on its hosts: speed, rows in flight, recent failures; pure |
//! | `disks`, `paging` | which members page, and the preference for replicas in memory; pure |
//! | [`way`] | call overhead and bandwidth of the link to a host; pure |
//! | [`auto`] | chooses a call's wire precision by its predicted latency; pure |
//! | `buffers` | the buffer pool for outgoing frames |
//! | [`wire`] | the encoding of calls and replies; pure |
//! | `requests` | the request and adapter of each row of a call; pure |
//! | [`class`] | the text form of kernel classes, and its validation; pure |
//! | [`wait`] | how long a request waits while the hosts of its experts are unavailable; pure |
//! | [`loopback`] | in-process calls, to measure their effect on a model's predictions |
//! | `shares` | calls for part of any matmul, to idle peers with the same weights |
//! | `driver` | the I/O of homes and hosts |
//!
//! The decoder sees none of this: it only requests experts and receives their outputs.
//!
//! Invariants:
//! - one attempt at a host is one frame in each direction, and carries each row once;
//! - a host computes only experts that it holds, and only on validated input;
//! - a row with an adapter is computed with that version or not at all;
//! - a call ends exactly once: with every output, or with an error that names the missing experts and their nodes.

// These macros panic if the write fails.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod auto;
mod buffers;
pub mod call;
pub mod class;
pub mod disks;
pub mod dispatch;
pub mod driver;
pub mod hosts;
pub mod loopback;
mod paging;
pub mod requests;
pub mod shares;
pub mod wait;
mod way;
pub mod wire;
