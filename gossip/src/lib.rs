//! Peer-to-peer networking for a mesh: load gossip, failure detection and framed streams.
//!
//! The caller supplies the members, which come from the replicated log. This crate connects to them (QUIC, or TCP with
//! TLS and Yamux), rediscovers them when they move (identify, mDNS, bootstrap addresses), exchanges load with them,
//! detects failures, and carries opaque frames for other crates.
//!
//! | module | contents | imports |
//! |---|---|---|
//! | `handle` | [`Handle`], the cloneable public interface | driver, transport, membership |
//! | `driver` | the task that owns the libp2p swarm, and the gossip stream tasks | transport, membership |
//! | `transport` | swarm, frames, links, streams and their pool | membership (types only) |
//! | `membership` | state machines for gossip, liveness, addresses and status | identity |
//! | `config`, `identity`, `error`, `beat` | settings, keys, errors and the shared timer | membership |
//!
//! `membership` makes the decisions and does no I/O. It takes the time and an RNG as arguments and returns effects as
//! values, so it is tested without a network or a clock. `driver` feeds it events and executes the effects.
//!
//! Invariants:
//! - A non-member may connect, identify, ping, and use protocols that are open to anyone. Its streams on members-only
//!   protocols are closed without a reply. Its connections are limited and close when idle.
//! - Peer input never causes a panic, sizes are checked before allocation, and per-peer resources (connections,
//!   streams, queued messages, facts, addresses) are bounded.
//! - If several processes share an identity and have a common neighbour, all but the earliest stop.
//! - Nothing waits on a peer that is down: its connections are closed, and pending operations fail with a retryable
//!   error.
//!
//! The crate knows nothing about models, weights, the log or the meaning of payloads.

pub mod beat;
mod config;
mod direct;
pub mod driver;
mod error;
pub mod fuzzing;
mod handle;
mod identity;
pub mod membership;
mod polled;
mod transport;

/// Name of the gossip stream protocol.
pub const GOSSIP_PROTOCOL: &str = driver::neighbours::GOSSIP.name;

pub use config::Config;
pub use direct::{DIRECT_IDLE_TIMEOUT, DirectPool};
pub use error::{DialError, Duplicate, OpenError, RequestError, StartError, StreamError};
pub use handle::{Handle, start, start_as};
pub use identity::Identity;
pub use libp2p::{Multiaddr, PeerId};
pub use membership::addresses::{is_global, is_of_one_link, rank_addresses};
pub use membership::status::{Policy, Status};
pub use membership::view::{Path, PeerView, Peers};
pub use polled::{PolledStream, open_polled};
pub use transport::frame::{Frame, Protocol};
pub use transport::original::original_at;
pub use transport::pool::IDLE_STREAM_TTL;
pub use transport::stream::{Access, FrameStream, Incoming};
pub use transport::traversal::relay_of;
