//! The identify behaviour, limited to a bounded and ranked set of this node's addresses.
//!
//! libp2p puts every listen address into an identify message, and receivers drop messages over 4,096 bytes. A node that
//! cannot be identified cannot serve as a relay. [`Advertiser`] withholds the swarm's address events from identify and
//! sends it events for the selected addresses instead.

use std::collections::HashSet;
use std::net::IpAddr;
use std::task::{Context, Poll};

use libp2p::core::Endpoint;
use libp2p::core::transport::{ListenerId, PortUse};
use libp2p::swarm::behaviour::{ExpiredListenAddr, ExternalAddrConfirmed, ExternalAddrExpired, NewListenAddr};
use libp2p::swarm::{
    ConnectionDenied, ConnectionId, FromSwarm, NetworkBehaviour, THandler, THandlerInEvent, THandlerOutEvent, ToSwarm,
};
use libp2p::{Multiaddr, PeerId, identify};

use super::traversal::relays;
use crate::membership::addresses::{LEARNED_MAX, ip, rank_addresses, rank_circuits};

/// Maximum number of relayed addresses. With [`LEARNED_MAX`] direct ones, this is as many as a peer keeps.
const RELAYED_MAX: usize = 8;
/// Maximum encoded size of all addresses. The rest of the message holds the key, the agent version and the protocols.
const BYTES_MAX: usize = 2048;
/// Upper bound of the protobuf tag and length of one address.
const FIELD_BYTES: usize = 3;

/// This node's addresses, oldest first, so that a new container does not displace an advertised address of the same
/// rank.
#[derive(Debug, Default)]
struct Candidates {
    listening: Vec<Multiaddr>,
    /// Announced addresses, and those at which a peer has reached this node.
    external: Vec<Multiaddr>,
    /// IP addresses of `listening` at which a member sees this node.
    observed: HashSet<IpAddr>,
}

impl Candidates {
    fn select(&self) -> Vec<Multiaddr> {
        let mut distinct = HashSet::new();
        let all: Vec<_> = self.external.iter().chain(&self.listening).filter(|at| distinct.insert(*at)).collect();
        // The addresses that pass through exactly `count` relays.
        let with_relays = |count| all.iter().copied().filter(move |address| relays(address) == count).cloned();

        let mut direct = rank_addresses(with_relays(0));
        direct.sort_by_key(|address| {
            let is_external = self.external.contains(address);
            let is_announced = is_external && !self.listening.contains(address);
            let is_observed = ip(address).is_some_and(|ip| self.observed.contains(&ip));
            // `false` sorts first: announced addresses, then observed ones, then those that a peer has reached.
            (!is_announced, !is_observed, !is_external)
        });
        direct.truncate(LEARNED_MAX);

        let mut selected = direct;
        selected.extend(rank_circuits(with_relays(1)).into_iter().take(RELAYED_MAX));
        let mut budget = BYTES_MAX;
        selected.retain(|address| {
            let bytes = address.len() + FIELD_BYTES;
            let fits = bytes <= budget;
            if fits {
                budget -= bytes;
            }
            fits
        });
        selected
    }
}

pub(crate) struct Advertiser {
    identify: identify::Behaviour,
    candidates: Candidates,
    /// The listen addresses and the external addresses that identify has been given.
    listening: Vec<Multiaddr>,
    external: Vec<Multiaddr>,
    /// Address events need a listener id, which identify ignores.
    listener_id: ListenerId,
}

impl Advertiser {
    pub fn new(config: identify::Config) -> Advertiser {
        Advertiser {
            identify: identify::Behaviour::new(config),
            candidates: Candidates::default(),
            listening: Vec::new(),
            external: Vec::new(),
            listener_id: ListenerId::next(),
        }
    }

    /// A member sees this node at `address`. If this node listens on that IP address, it is advertised in preference to
    /// others.
    pub fn observed_at(&mut self, address: &Multiaddr) {
        if relays(address) > 0 {
            return;
        }
        let Some(seen) = ip(address) else { return };
        let is_listen_ip = self.candidates.listening.iter().any(|own| ip(own) == Some(seen));
        if is_listen_ip && self.candidates.observed.insert(seen) {
            self.update();
        }
    }

    /// Tells identify how the selection has changed.
    fn update(&mut self) {
        let selected = self.candidates.select();
        let among = |all: &[Multiaddr]| selected.iter().filter(|at| all.contains(at)).cloned().collect::<Vec<_>>();
        let listening = among(&self.candidates.listening);
        let external = among(&self.candidates.external);
        let identify = &mut self.identify;
        let listener_id = self.listener_id;
        for addr in difference(&self.external, &external) {
            identify.on_swarm_event(FromSwarm::ExternalAddrExpired(ExternalAddrExpired { addr }));
        }
        for addr in difference(&self.listening, &listening) {
            identify.on_swarm_event(FromSwarm::ExpiredListenAddr(ExpiredListenAddr { listener_id, addr }));
        }
        for addr in difference(&external, &self.external) {
            identify.on_swarm_event(FromSwarm::ExternalAddrConfirmed(ExternalAddrConfirmed { addr }));
        }
        for addr in difference(&listening, &self.listening) {
            identify.on_swarm_event(FromSwarm::NewListenAddr(NewListenAddr { listener_id, addr }));
        }
        self.listening = listening;
        self.external = external;
    }
}

fn difference<'a>(these: &'a [Multiaddr], others: &'a [Multiaddr]) -> impl Iterator<Item = &'a Multiaddr> {
    these.iter().filter(|address| !others.contains(address))
}

fn insert(addresses: &mut Vec<Multiaddr>, address: &Multiaddr) {
    if !addresses.contains(address) {
        addresses.push(address.clone());
    }
}

impl NetworkBehaviour for Advertiser {
    type ConnectionHandler = THandler<identify::Behaviour>;
    type ToSwarm = identify::Event;

    fn handle_established_inbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        local: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        self.identify.handle_established_inbound_connection(id, peer, local, remote)
    }

    fn handle_established_outbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        remote: &Multiaddr,
        role: Endpoint,
        port_use: PortUse,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        self.identify.handle_established_outbound_connection(id, peer, remote, role, port_use)
    }

    fn on_swarm_event(&mut self, event: FromSwarm) {
        let Candidates { listening, external, observed } = &mut self.candidates;
        match event {
            FromSwarm::NewListenAddr(new) => insert(listening, new.addr),
            FromSwarm::ExternalAddrConfirmed(new) => insert(external, new.addr),
            FromSwarm::ExternalAddrExpired(expired) => external.retain(|address| address != expired.addr),
            FromSwarm::ExpiredListenAddr(expired) => {
                listening.retain(|address| address != expired.addr);
                observed.retain(|seen| listening.iter().any(|own| ip(own) == Some(*seen)));
            }
            other => return self.identify.on_swarm_event(other),
        }
        self.update();
    }

    fn on_connection_handler_event(&mut self, peer: PeerId, id: ConnectionId, event: THandlerOutEvent<Self>) {
        self.identify.on_connection_handler_event(peer, id, event);
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<ToSwarm<identify::Event, THandlerInEvent<Self>>> {
        self.identify.poll(cx)
    }
}

#[cfg(test)]
mod tests {
    use libp2p::identity::Keypair;

    use super::*;

    fn at(text: &str) -> Multiaddr {
        text.parse().expect("a multiaddress")
    }

    fn listen(advertiser: &mut Advertiser, addr: &Multiaddr) {
        advertiser.on_swarm_event(FromSwarm::NewListenAddr(NewListenAddr { listener_id: ListenerId::next(), addr }));
    }

    fn confirm(advertiser: &mut Advertiser, addr: &Multiaddr) {
        advertiser.on_swarm_event(FromSwarm::ExternalAddrConfirmed(ExternalAddrConfirmed { addr }));
    }

    /// A host with 100 bridges and 100 virtual interfaces.
    fn container_host() -> Advertiser {
        let key = Keypair::generate_ed25519().public();
        let mut advertiser = Advertiser::new(identify::Config::new("/test".into(), key));
        for nth in 1..=100 {
            listen(&mut advertiser, &at(&format!("/ip4/10.{nth}.0.1/tcp/1")));
            listen(&mut advertiser, &at(&format!("/ip6/fe80::{nth}/tcp/1")));
        }
        advertiser
    }

    #[test]
    fn the_useful_addresses_of_a_container_host_are_advertised() {
        let mut host = container_host();
        let [lan, observed, announced] =
            ["/ip4/192.168.1.20/tcp/1", "/ip4/10.99.0.1/tcp/1", "/dns4/attic.example/tcp/1"].map(at);
        let relayed = at(&format!("/ip4/203.0.113.1/tcp/1/p2p/{}/p2p-circuit", PeerId::random()));
        listen(&mut host, &lan);
        listen(&mut host, &relayed);
        confirm(&mut host, &announced);
        host.observed_at(&at("/ip4/10.99.0.1/tcp/50000"));
        host.observed_at(&at("/ip4/198.51.100.1/tcp/50000"));

        assert_eq!(host.external, [announced]);
        assert_eq!(host.listening[..3], [observed, lan, at("/ip4/10.1.0.1/tcp/1")]);
        assert_eq!(host.listening[LEARNED_MAX - 1..], [relayed]);
    }

    #[test]
    fn a_new_bridge_changes_nothing_and_a_lost_one_is_replaced() {
        let mut host = container_host();
        let before = host.listening.clone();
        listen(&mut host, &at("/ip4/10.0.0.1/tcp/1"));
        assert_eq!(host.listening, before);
        let lost = ExpiredListenAddr { listener_id: ListenerId::next(), addr: &before[0] };
        host.on_swarm_event(FromSwarm::ExpiredListenAddr(lost));
        assert_eq!(host.listening, [&before[1..], &[at("/ip4/10.17.0.1/tcp/1")]].concat());
    }

    #[test]
    fn long_host_names_stay_within_the_byte_limit() {
        let mut host = container_host();
        for port in 1..=12 {
            confirm(&mut host, &at(&format!("/dns4/{}.example/tcp/{port}", "a".repeat(240))));
        }
        assert_eq!((host.external.len(), host.listening.len()), (7, 4));
        assert!(host.external.iter().chain(&host.listening).map(Multiaddr::len).sum::<usize>() <= BYTES_MAX);
    }
}
