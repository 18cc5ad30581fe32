//! Weights between nodes: verified blobs over a stream protocol of their own, apart from expert calls.
//!
//! [`fetch`] gets whole blobs for the rest of the node. Behind it, [`schedule`] (pure) decides which chunk to ask of which source,
//! [`downloads`] carries that out over one [`link`] to each source, and [`watch`] shows how far it is. [`serve`] sends chunks to
//! members, when [`uploads`] lets them go; [`derive`] makes slices of exact weights for them. [`wire`] is the protocol, and [`sources`] says what a source is.
//! [`exact`] reads exact weights for slicing.
//!
//! The crate knows nothing of the mesh: callers name the sources of each blob and say who may be served.
//!
//! Invariants: a byte that does not match its chunk's hash in the manifest is neither kept nor used, and the error names who
//! sent it; what was received and verified is never asked for again, across restarts too.

// These macros panic if the write fails.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod compat;
pub mod derive;
pub mod downloads;
pub mod exact;
pub mod fetch;
pub mod link;
pub mod schedule;
pub mod serve;
pub mod sources;
pub mod uploads;
pub mod watch;
pub mod wire;

#[cfg(test)]
mod tests;

/// Items that other crates of this workspace need. They are unsupported and may change in any release.
#[doc(hidden)]
pub mod internal {
    /// The blobs that were found damaged and are not repaired yet.
    pub fn damaged_ids(fetcher: &crate::fetch::Fetcher) -> Vec<coel_store::BlobId> {
        fetcher.damaged().keys().copied().collect()
    }
}
