//! Finds the other members' API addresses, for client failover.
//!
//! Clients send their API key to these addresses, so an address is listed only if it certainly belongs to the member.
//! Either the member runs on this machine, or its API listens on the IP address of this node's connection to it.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::LazyLock;

use coel_api::service::NodeApi;
use coel_gossip::membership::liveness::Liveness;
use coel_gossip::{Multiaddr, Path, PeerView};
use serde::{Deserialize, Serialize};

use crate::mesh::{MeshView, advert};
use crate::util::ids;

/// A machine id, which is equal for all processes that share a loopback interface.
static MACHINE: LazyLock<Option<u64>> = LazyLock::new(|| {
    let hash = blake3::hash(coel_os::machine::loopback_id()?.as_bytes());
    hash.as_bytes().first_chunk().copied().map(u64::from_le_bytes)
});

/// A node's API address, as gossiped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ApiAddress {
    listens: SocketAddr,
    /// Identifies the loopback interface. `None` if the OS provides no id.
    machine: Option<u64>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_https: bool,
}

impl ApiAddress {
    /// The address of this process's API.
    pub fn own(listens: SocketAddr, is_https: bool) -> Self {
        Self { listens, machine: *MACHINE, is_https }
    }

    /// The address as seen from `machine`, which has a direct connection to the node at `connected`.
    fn seen_from(self, machine: Option<u64>, connected: Option<IpAddr>) -> Option<SocketAddr> {
        let ip = self.listens.ip().to_canonical();
        let is_here = machine.is_some() && machine == self.machine;
        // A loopback connection to another machine is a tunnel, which does not forward the API's port.
        let reached = connected.map(|ip| ip.to_canonical()).filter(|ip| !ip.is_loopback());
        let ip = match (is_here, ip.is_unspecified()) {
            (true, true) => Ipv4Addr::LOCALHOST.into(),
            (true, false) => ip,
            (false, true) => reached.filter(|reached| reached.is_ipv4() || ip.is_ipv6())?,
            (false, false) => reached.filter(|reached| *reached == ip)?,
        };
        Some(SocketAddr::new(ip, self.listens.port()))
    }
}

/// The labels and API addresses of the other members that are up and take requests, nearest first.
pub(crate) fn of_members(view: &MeshView) -> Vec<NodeApi> {
    let state = view.mesh();
    let peers = view.peers();
    let others = state.members.iter().filter(|(node, _)| **node != view.node());
    let labels = state.labels();
    let listed = others.filter_map(|(&node, member)| {
        let peer = peers.get(&ids::peer_id(&member.peer)?).filter(|peer| peer.liveness == Liveness::Up)?;
        let advertised = advert::api_of(peer)?;
        let address = advertised.seen_from(*MACHINE, connected_at(peer))?;
        let api = NodeApi { name: labels.of(node), address, is_https: advertised.is_https };
        Some((peer.rtt.map(|rtt| rtt.smoothed), api))
    });
    let mut listed: Vec<_> = listed.collect();
    listed.sort_by_key(|(round_trip, ..)| (round_trip.is_none(), *round_trip));
    listed.into_iter().map(|(_, api)| api).collect()
}

/// The most recently confirmed address of a peer that is connected without a relay.
fn connected_at(peer: &PeerView) -> Option<IpAddr> {
    direct_ip(peer.addresses.first().filter(|_| peer.connected && peer.path == Path::Direct)?)
}

fn direct_ip(address: &Multiaddr) -> Option<IpAddr> {
    let text = address.to_string();
    let rest =
        text.strip_prefix("/ip4/").or(text.strip_prefix("/ip6/")).filter(|rest| !rest.contains("/p2p-circuit"))?;
    rest.split('/').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_listed_only_if_it_reaches_the_node() {
        let seen = |listens: &str, machines: [Option<u64>; 2], connected: &str| {
            let api = ApiAddress { listens: listens.parse().unwrap(), machine: machines[0], is_https: false };
            api.seen_from(machines[1], direct_ip(&connected.parse().unwrap())).map(|address| address.to_string())
        };
        let (same, other, unknown) = ([Some(1), Some(1)], [Some(1), Some(2)], [None, None]);
        let (lan, loopback) = ("/ip4/10.0.0.2/tcp/1", "/ip4/127.0.0.1/tcp/1");
        for (listens, machines, connected, expected) in [
            ("127.0.0.1:80", same, lan, Some("127.0.0.1:80")),
            ("0.0.0.0:80", same, lan, Some("127.0.0.1:80")),
            ("127.0.0.1:80", other, lan, None),
            ("127.0.0.1:80", unknown, loopback, None),
            ("0.0.0.0:80", other, lan, Some("10.0.0.2:80")),
            ("0.0.0.0:80", other, loopback, None),
            ("0.0.0.0:80", other, "/ip6/fd00::2/tcp/1", None),
            ("0.0.0.0:80", other, "/ip4/10.0.0.9/tcp/1/p2p-circuit", None),
            ("[::]:80", other, "/ip6/fd00::2/tcp/1", Some("[fd00::2]:80")),
            ("10.0.0.2:80", other, lan, Some("10.0.0.2:80")),
            ("192.168.1.2:80", other, lan, None),
        ] {
            assert_eq!(seen(listens, machines, connected).as_deref(), expected, "{listens} {machines:?} {connected}");
        }
    }
}
