//! Usage statistics: the experts that tokens select, each node's decode volume, and the concurrent requests.

pub(crate) mod concurrency;
pub(crate) mod popularity;
pub(crate) mod traffic;
pub(crate) mod users;
pub(crate) mod written;
