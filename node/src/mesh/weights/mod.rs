//! Tracks where the mesh's weights are stored, and divides this node's disk among models.
//!
//! - [`census`]: the contents of every member's disk, including members that are off.
//! - [`single_copies`]: the weights that only one disk has.
//! - [`sources`]: where this node can fetch a blob.
//! - [`quota`]: divides `--disk` among the models, and evicts blobs.
//! - [`encoders`]: reads, advertises and replicates the blobs of towers and embedding models.
//! - [`attachments`]: waits for slices that are made after a model is registered.

mod attachments;
pub(crate) mod census;
pub(crate) mod encoders;
pub(crate) mod quota;
pub(crate) mod single_copies;
mod sources;
