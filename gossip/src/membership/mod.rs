//! Membership state machines: gossip, failure detection and the address book.
//!
//! | module | contents |
//! |---|---|
//! | [`state`] | the gossip protocol: publishing, forwarding and anti-entropy |
//! | [`overlay`] | neighbour selection |
//! | [`liveness`] | the failure detector |
//! | [`record`] | one member's record and its merge rules |
//! | [`addresses`] | the address book |
//! | [`process`] | incarnations, and proof that two processes share an identity |
//! | [`status`] | the 16-bit load status and when to send it |
//! | [`message`] | messages and their encoding |
//! | [`news`] | the compact 11-byte status update |
//! | [`hash`] | short hashes used in messages |
//! | [`measure`] | round-trip time and throughput |
//! | `identified` | software versions that peers report |
//! | [`view`] | the peer view published to the rest of the node |
//!
//! Nothing here does I/O, reads a clock or owns an RNG. `now` and the RNG are arguments, and effects are returned as
//! values.

pub(crate) mod addresses;
pub(crate) mod counts;
pub(crate) mod hash;
pub(crate) mod identified;
pub mod liveness;
pub(crate) mod measure;
pub mod message;
pub(crate) mod news;
pub mod overlay;
pub mod process;
pub(crate) mod record;
pub mod state;
pub(crate) mod status;
pub(crate) mod view;
