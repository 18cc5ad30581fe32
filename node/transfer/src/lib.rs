//! Transfers verified weight blobs between nodes, over a stream protocol separate from expert calls.
//!
//! [`fetch`] is the download API. Behind it, [`schedule`] (pure) assigns chunks to [`sources`], [`downloads`] sends the
//! requests over one [`link`] per source, and [`watch`] reports progress. [`serve`] sends chunks to members, throttled
//! by [`uploads`], and [`derive`] computes slices for them on demand from the weights that [`exact`] reads. [`wire`]
//! defines the protocol, and `pacer` makes background transfers yield to requests, by the rule in `pacing` (pure).
//!
//! The crate is independent of the mesh: callers list each blob's sources and decide which peers may be served.
//!
//! Invariants: a chunk that does not match its hash in the manifest is never stored or used, and the error names its
//! sender. A verified chunk is never requested again, even after a restart.

// These macros panic if the write fails.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod derive;
pub mod downloads;
pub mod exact;
pub mod fetch;
pub mod link;
mod pacer;
mod pacing;
mod schedule;
mod seal;
pub mod serve;
pub mod sources;
mod tally;
pub mod uploads;
pub mod watch;
pub mod wire;

#[cfg(test)]
mod tests;
