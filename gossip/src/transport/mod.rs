//! Connections and streams, built on libp2p.
//!
//! | module | contents |
//! |---|---|
//! | [`coalesce`] | write coalescing for bulk transfers |
//! | [`tls`] | encryption of TCP connections |
//! | [`probe`] | liveness probes of individual connections |
//! | [`port_check`] | the check for a closed TCP port |
//! | [`slots`] | bounded slots with fair eviction by source address |
//! | [`handshakes`] | the limit on inbound handshakes |
//! | [`relay_client`] | reservations at relays, and circuits through them |
//! | [`traversal`] | relays and hole punching, for members only |
//! | [`advertiser`] | identify, with a bounded and ranked set of addresses |
//! | [`socket`] | direct sockets, which bypass the swarm |
//! | [`substreams`] | raw streams, opened concurrently |
//! | [`swarm`] | the libp2p swarm: transports, behaviours, listening |
//! | [`original`] | the start-up check for another process with this identity |
//! | [`frame`] | frames over any byte stream |
//! | [`link`] | state shared by one peer's streams |
//! | [`endpoint`] | state shared by all streams: members, links, access to the swarm |
//! | [`stream`] | opening, accepting and using framed streams |
//! | [`pool`] | reuse of idle streams |
//!
//! Each module imports only those above it.

pub(crate) mod advertiser;
pub(crate) mod coalesce;
pub(crate) mod endpoint;
pub(crate) mod frame;
pub(crate) mod handshakes;
pub(crate) mod link;
pub(crate) mod original;
pub(crate) mod pool;
pub(crate) mod port_check;
pub(crate) mod probe;
pub(crate) mod relay_client;
pub(crate) mod slots;
pub(crate) mod socket;
pub(crate) mod stream;
pub(crate) mod substreams;
pub(crate) mod swarm;
pub(crate) mod tls;
pub(crate) mod traversal;
