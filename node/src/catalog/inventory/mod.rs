//! Pure decision logic of `coel weights`.
//!
//! [`parts`] lists and selects a model's parts, [`copies`] finds sources for a slice, `share` describes the parts of
//! one node, and [`spare`] finds files that can be deleted. Their inputs are manifests, the log's state and offers.
//! They do no I/O.

pub mod copies;
pub(crate) mod eviction;
pub mod parts;
pub(crate) mod ranges;
pub(crate) mod replicas;
pub(crate) mod share;
pub mod spare;
