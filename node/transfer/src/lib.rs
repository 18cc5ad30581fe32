//! Transfers verified weight blobs between nodes, over a stream protocol separate from expert calls.
//!
//! [`fetch`] is the download API. Behind it, [`schedule`] (pure) assigns chunks to [`sources`], [`downloads`] sends the
//! requests over one [`link`] per source, and [`watch`] reports progress. [`serve`] sends chunks to members, throttled
//! by [`uploads`], and [`derive`] computes slices for them on demand from the weights that [`exact`] reads. [`wire`]
//! defines the protocol, and `pacing` slows background downloads while requests run.
//!
//! The crate is independent of the mesh: callers list each blob's sources and decide which peers may be served.
//!
//! Invariants: a chunk that does not match its hash in the manifest is never stored or used, and the error names its
//! sender. A verified chunk is never requested again, even after a restart.

// These macros panic if the write fails.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod compat;
pub mod derive;
pub mod downloads;
pub mod exact;
pub mod fetch;
pub mod link;
mod pacing;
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
    /// Like [`verified_by`](crate::fetch::Fetcher::verified_by), but asks the peer to promise to keep the blobs only if
    /// `is_promised`.
    pub async fn checked_by(
        fetcher: &crate::fetch::Fetcher,
        peer: coel_gossip::PeerId,
        blobs: &[coel_store::BlobId],
        is_promised: bool,
    ) -> std::collections::BTreeSet<coel_store::BlobId> {
        fetcher.checked_by(peer, blobs, is_promised).await
    }

    /// Verifies a blob, unless it was verified before and none of its files has been modified since.
    ///
    /// # Errors
    /// As [`Blobs::verify`](coel_store::Blobs::verify).
    pub fn verify_if_modified(
        blobs: &coel_store::Blobs,
        entry: &coel_store::BlobEntry,
    ) -> Result<(), coel_store::BlobError> {
        crate::exact::verify_if_modified(blobs, entry)
    }

    use crate::{downloads::Downloads, uploads::Uploads};

    /// Paces downloads of the lowest priority while this node serves calls or stages, or while `has_requests` reports
    /// requests in the mesh.
    pub fn paced(
        mut downloads: Downloads,
        uploads: Uploads,
        has_requests: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Downloads {
        downloads.has_requests = Box::new(move || uploads.is_called() || has_requests());
        downloads
    }

    /// Suspends that pacing until the result is dropped, for a command that waits for such downloads.
    pub fn unpaced(fetcher: &crate::fetch::Fetcher) -> impl Send + Sync + use<> {
        fetcher.pacer.commands.clone()
    }

    /// The blobs that were found damaged and are not repaired yet.
    pub fn damaged_ids(fetcher: &crate::fetch::Fetcher) -> Vec<coel_store::BlobId> {
        fetcher.damaged().keys().copied().collect()
    }
}
