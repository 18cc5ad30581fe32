//! The pure half: what is known of the members, and what follows from it.
//!
//! | module | idea |
//! |---|---|
//! | [`state`] | what this node says, hears, passes on and repairs |
//! | [`overlay`] | which members are neighbours |
//! | [`liveness`] | the failure detector, for the neighbours |
//! | [`record`] | what is known of one member, and how it is merged |
//! | [`addresses`] | where members may be found |
//! | [`process`] | the processes of one node, and the proof that two of them live |
//! | [`status`] | 16 bits of load, and when they are worth a message |
//! | [`message`] | what nodes say to one another, and its bytes |
//! | [`news`] | the load of one member in eleven bytes |
//! | [`hash`] | short marks for what both sides know |
//! | [`measure`] | round-trip time and throughput |
//! | `identified` | what peers report about their software |
//! | [`view`] | a member as the rest of the node sees it |
//!
//! Invariant: nothing here does I/O, reads a clock or draws a random number. `now` and the generator are arguments, effects
//! are returned as values.

pub mod addresses;
pub mod hash;
pub(crate) mod identified;
pub mod liveness;
pub mod measure;
pub mod message;
pub mod news;
pub mod overlay;
pub mod process;
pub mod record;
pub mod state;
pub mod status;
pub mod view;
