//! Discovery with and without multicast, in a network namespace of its own.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, UdpSocket};
use std::process::Command;

use coel_gossip::membership::liveness::Liveness;
use coel_gossip::{Config, Handle, Identity, Multiaddr};

use crate::support::{guarded, has_namespaces, run};

const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 1);
const MDNS_GROUP: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 251);

fn can_join_group() -> bool {
    UdpSocket::bind("0.0.0.0:0").unwrap().join_multicast_v4(&MDNS_GROUP, &ADDRESS).is_ok()
}

/// Starts two members with mDNS enabled, gives each the other's `addresses`, and waits until they are connected.
async fn connect(addresses: fn(&Handle) -> Vec<Multiaddr>) {
    let start = async || {
        let listen = vec![format!("/ip4/{ADDRESS}/tcp/0").parse().unwrap()];
        coel_gossip::start(Config { listen, mdns: true, ..Config::new(Identity::generate()) }).await.unwrap()
    };
    let nodes = [start().await, start().await];
    let members: BTreeMap<_, _> = nodes.iter().map(|node| (node.local_peer_id(), addresses(node))).collect();
    nodes.iter().for_each(|node| node.set_members(members.clone()));
    for node in &nodes {
        let mut peers = node.peers();
        guarded(peers.wait_for(|peers| peers.values().any(|peer| peer.liveness == Liveness::Up))).await.unwrap();
    }
    for node in nodes {
        node.shutdown().await;
    }
}

#[tokio::test]
async fn members_meet_by_mdns_and_by_address_without_multicast() {
    if !has_namespaces("multicast::members_meet_by_mdns_and_by_address_without_multicast", &["--net"]).await {
        return;
    }
    let mut network = Command::new("sh");
    network.arg("-ec").arg(format!(
        "echo 1 > /proc/sys/net/ipv6/conf/default/disable_ipv6 || true
         ip link set lo up
         ip link add lan type veth peer name switch
         ip address add {ADDRESS}/24 dev lan
         ip link set lan up
         ip link set switch up
         ip route add 224.0.0.0/4 dev lan"
    ));
    run(network).await.printed();
    assert!(can_join_group());
    connect(|_| Vec::new()).await;

    std::fs::write("/proc/sys/net/ipv4/igmp_max_memberships", "0").unwrap();
    assert!(!can_join_group());
    connect(Handle::listen_addresses).await;
}
