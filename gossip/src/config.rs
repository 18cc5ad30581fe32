//! Start-up configuration of the gossip layer.

use std::time::Duration;

use libp2p::{Multiaddr, multiaddr::Protocol};

use crate::identity::Identity;
use crate::membership::liveness::Thresholds;
use crate::membership::status::Policy;

/// Settings for [`start`](crate::start). Members are set later, with
/// [`Handle::set_members`](crate::Handle::set_members).
#[derive(Clone, Debug)]
pub struct Config {
    pub identity: Identity,
    /// Addresses to listen on. Port 0 picks a free port. Default: TCP and QUIC on every IPv4 interface, port 0.
    pub listen: Vec<Multiaddr>,
    /// Bootstrap addresses of members outside the local network, with or without `/p2p/ID`. They are redialled
    /// periodically while a member is missing. Default: none.
    pub peers: Vec<Multiaddr>,
    /// External addresses given by the operator, advertised in addition to the listen addresses. Default: none.
    pub announced: Vec<Multiaddr>,
    /// Relay for members that cannot connect to each other, if this node is reachable. Default: on.
    pub relay: bool,
    /// Announce this node and discover members on the local network. Default: on.
    pub mdns: bool,
    /// Listen only on loopback, and put off `listen` and `mdns` until
    /// [`Handle::open_to_network`](crate::Handle::open_to_network). Default: off.
    pub starts_closed: bool,
    /// Thresholds and rate limit for publishing this node's status.
    pub status: Policy,
    /// Failure detector thresholds.
    pub liveness: Thresholds,
    /// Ping interval per connection. Pings measure the RTT of quiet connections; failure detection relies on heartbeats
    /// (`status.pulse`). Default 15 s.
    pub ping_interval: Duration,
    /// Timeout for connections without streams. Neighbours always have a stream open, so it affects only other peers.
    /// Default 60 s.
    pub idle_timeout: Duration,
    /// Maximum number of inbound connections from non-members, and of handshakes in progress. At the limit, a new one
    /// evicts an old one. Default 64.
    pub strangers_max: u32,
}

impl Config {
    pub fn new(identity: Identity) -> Config {
        let any = |rest: &str| format!("/ip4/0.0.0.0/{rest}").parse().expect("a well-formed multiaddress");
        Config {
            identity,
            listen: vec![any("tcp/0"), any("udp/0/quic-v1")],
            peers: Vec::new(),
            announced: Vec::new(),
            relay: true,
            mdns: true,
            starts_closed: false,
            status: Policy::default(),
            liveness: Thresholds::default(),
            ping_interval: Duration::from_secs(15),
            idle_timeout: Duration::from_secs(60),
            strangers_max: 64,
        }
    }

    /// The settings that apply at the start.
    pub(crate) fn at_start(&self) -> Config {
        if !self.starts_closed {
            return self.clone();
        }
        let loopback = "/ip4/127.0.0.1/tcp/0".parse().expect("a well-formed multiaddress");
        Config { listen: vec![loopback], mdns: false, ..self.clone() }
    }

    /// The same settings, with listening ports that the system chooses.
    pub(crate) fn on_free_ports(&self) -> Config {
        let any_port = |part| match part {
            Protocol::Tcp(_) => Protocol::Tcp(0),
            Protocol::Udp(_) => Protocol::Udp(0),
            other => other,
        };
        Config {
            listen: self.listen.iter().map(|address| address.iter().map(any_port).collect()).collect(),
            ..self.clone()
        }
    }
}
