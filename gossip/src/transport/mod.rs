//! Connections and streams: the half of the crate that knows libp2p.
//!
//! | module | idea |
//! |---|---|
//! | [`coalesce`] | joining the writes of a bulk transfer |
//! | [`tls`] | how TCP connections are encrypted |
//! | [`probe`] | whether one connection of several still leads anywhere |
//! | [`knock`] | whether anything still listens at an address |
//! | [`places`] | which strangers have a place, and who loses its own |
//! | [`newcomers`] | connections that others begin, until it is known who they are |
//! | [`traversal`] | relays and hole punching, for members only |
//! | [`advertiser`] | identify, with a bounded and ranked set of addresses |
//! | [`substreams`] | raw streams, opened concurrently |
//! | [`swarm`] | the libp2p swarm: transports, behaviours, listening |
//! | [`original`] | whether another process with this node's identity listens |
//! | [`frame`] | frames over any byte stream |
//! | [`link`] | what the streams of one peer share |
//! | [`endpoint`] | what this node's streams share: members, links, the way into the swarm |
//! | [`stream`] | streams of frames: opened, accepted, used |
//! | [`pool`] | idle streams, kept for the next request |
//!
//! Each module imports only those above it.

pub(crate) mod advertiser;
pub(crate) mod coalesce;
pub(crate) mod endpoint;
pub(crate) mod frame;
pub(crate) mod knock;
pub(crate) mod link;
pub(crate) mod newcomers;
pub(crate) mod original;
pub(crate) mod places;
pub(crate) mod pool;
pub(crate) mod probe;
pub(crate) mod stream;
pub(crate) mod substreams;
pub(crate) mod swarm;
pub(crate) mod tls;
pub(crate) mod traversal;
