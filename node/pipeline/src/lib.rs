//! The stage protocol: how a request runs on a chain of stages, each with a range of a model's layers.
//!
//! The [`Entry`] node owns a request and its tokens. A [`Host`] keeps leased, soft state for it. Messages travel one
//! way, from the entry through each stage and back to the entry. After any fault the entry opens a new *attempt*,
//! learns how many positions each stage still holds, and streams the rest. `docs/design/pipeline.md` explains the
//! design.
//!
//! Both state machines take the time as an argument and return effects. The crate knows nothing of engines or
//! transports: queries and answers are opaque bytes. A transport may lose, repeat or delay messages. It should deliver
//! those of one request in order, because every gap costs a new attempt.

mod entry;
pub mod fuzzing;
mod host;
mod images;
mod load;
mod message;
mod rounding;
mod route;
mod settings;
mod stamps;
#[cfg(test)]
mod tests;
mod tokens;
mod wire;

pub use entry::{Advance, Entry, EntryEffect, Failure, Reply};
pub use host::{Host, HostEffect, Job, Outcome, Resume, Run, Serving, SessionKey};
pub use images::{Images, Span};
pub use load::occupancy;
pub use message::{AdapterVersion, Body, CacheOwner, Fault, Message, RequestId, Reuse};
use message::{Done, Forward, Open, Profile, Tally};
pub use rounding::{LinkCost, coarser};
pub use route::{Candidate, Hop, NoRoute, Route, Topology};
pub use settings::{CHUNK_ROWS_MAX, Settings, TOKENS_MAX};
pub use stamps::{RouteClock, STAMPS_MAX, Stamp, Trip};
pub use wire::annex::{ANNEXES_MAX, read_frame, write_frame};
pub use wire::{MESSAGE_BYTES_MAX, WireError};
