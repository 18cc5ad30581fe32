//! What the weight tools decide. Pure.
//!
//! [`parts`] names what a model consists of and says which of it is meant, [`copies`] who has a slice and what it takes to get it,
//! `share` which parts one node holds, and [`spare`] what a disk can do without. They see manifests, the log's state and
//! offers, and touch no disk and no network.

pub mod copies;
pub(crate) mod eviction;
pub mod parts;
pub(crate) mod ranges;
pub(crate) mod replicas;
pub(crate) mod share;
pub mod spare;
