//! Usage statistics: the experts that tokens select, and each node's decode volume.

pub(crate) mod popularity;
pub(crate) mod traffic;
pub(crate) mod written;
