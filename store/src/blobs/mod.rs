//! Content-addressed storage for weights, as files or as references into checkpoints on the same machine.
//!
//! | path in the data folder | content |
//! |---|---|
//! | `blobs/ab/abcd...` | a blob, named by its hash |
//! | `partial/abcd...` | a partial download |
//! | `partial/draft-1` | a blob being written locally |
//! | `partial/1234...` | a resumable draft, named by its key, with its chunk hashes in `partial/1234....chunks` |
//! | `sums/abcd...` | checksums of the pages of a blob that is read in small pieces |
//! | `index/` | a sled database of the stored blobs, their locations and the imported parts |
//! | `damaged-index/` | the last corrupt index, which was rebuilt from the files |
//!
//! Invariants:
//!
//! - A file is renamed to a blob's id only after its whole content is hashed, and indexed only after it is durable.
//! - Verified reads hash every chunk, because disks flip bits and referenced files can change.
//! - Sizes are checked against the files before memory is allocated.
//! - A write that would exceed the budget is refused before it starts. The caller chooses what to evict
//!   ([`Blobs::discard`]).
//!
//! All calls block on the disk. Blob contents are opaque here.
//!
//! [`store`] holds the index and reads blobs, [`partial`] receives them, and [`draft`] writes new ones. [`segment`]
//! locates a blob's bytes, [`quota`] enforces the budget, [`verified`] records verification times, and [`error`]
//! defines the errors. `references` handles blobs that several checkpoints contain, `stamps` detects changed
//! checkpoints, `promises` protects the copies that peers rely on, and `purge` deletes the blobs of a removed model.
//! `preload` keeps the blobs of an import in memory until they are used, and `sums` keeps the checksums of pages.

pub(crate) mod background;
pub(crate) mod draft;
mod error;
mod outline;
mod partial;
mod pin;
pub(crate) mod preload;
pub(crate) mod promises;
mod purge;
mod quota;
mod references;
mod segment;
pub mod stamps;
mod store;
mod sums;
mod verified;

pub use draft::{Draft, NewPart, NewSlices, PartKey};
pub use error::BlobError;
pub use partial::Partial;
pub use pin::Pinned;
pub use purge::Tracker;
pub use quota::Usage;
pub use segment::Segment;
pub use store::{BlobReader, Blobs};
pub use sums::PageSums;

/// The format of the index and of the folders that hold blobs.
pub const INDEX_FORMAT: u32 = 1;

#[cfg(test)]
mod tests;
