//! Relaying for nodes that cannot accept connections.
//!
//! A node that listens on one loopback address and dials from another appears to be behind a NAT.

use coel_gossip::{Config, Handle, Identity, Multiaddr, relay_of};

use crate::bench::{HANG_TIMEOUT, Members, QUIC, TCP, config, guarded, join, members, node, serve_echo, until};

const BEHIND_NAT: &str = "/ip4/127.0.0.2/tcp/0";

/// Returns a relay, a member behind it, and that member's circuit address.
async fn relayed(relay: Config) -> (Handle, Handle, Multiaddr) {
    let (relay, hidden) = (coel_gossip::start(relay).await.expect("starts"), node(BEHIND_NAT).await);
    join(&[&relay, &hidden]).await;
    let mut listening = hidden.listen_address_changes();
    let through = |addresses: &Vec<Multiaddr>| addresses.iter().find(|address| relay_of(address).is_some()).cloned();
    let found = guarded("a relay reservation", listening.wait_for(|addresses| through(addresses).is_some())).await;
    let address = through(&found.expect("the node runs")).expect("there is one");
    assert_eq!(relay_of(&address), Some(relay.local_peer_id()));
    (relay, hidden, address)
}

#[tokio::test(flavor = "multi_thread")]
async fn relay_serves_only_members() {
    let (relay, hidden, address) = relayed(config(&Identity::generate(), TCP)).await;
    let (member, non_member) = (node(TCP).await, node(TCP).await);
    let error = guarded("dialling", non_member.dial(vec![address.clone()], None, HANG_TIMEOUT)).await;
    assert!(error.is_err(), "{error:?}");

    // The two know nothing of each other but the relayed address.
    let known = |of: &Handle, to: &Handle, at: Vec<Multiaddr>| -> Members {
        members(&[&relay, of]).into_iter().chain([(to.local_peer_id(), at)]).collect()
    };
    relay.set_members(members(&[&relay, &member, &hidden]));
    hidden.set_members(known(&hidden, &member, vec![]));
    member.set_members(known(&member, &hidden, vec![address]));
    serve_echo(&hidden, coel_gossip::Access::Members);
    let frame = crate::bench::ask(&member, hidden.local_peer_id(), vec![7; 100_000]).await.expect("answered");
    assert_eq!(frame.payload.len(), 100_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_told_not_to_relay_does_not() {
    let quiet = coel_gossip::start(Config { relay: false, ..config(&Identity::generate(), TCP) }).await;
    let (quiet, hidden) = (quiet.expect("starts"), node(BEHIND_NAT).await);
    join(&[&quiet, &hidden]).await;
    // By the time this member relays, the first one has been asked too.
    let willing = node(QUIC).await;
    let everyone = members(&[&quiet, &hidden, &willing]);
    [&quiet, &hidden, &willing].into_iter().for_each(|node| node.set_members(everyone.clone()));
    let mut listening = hidden.listen_address_changes();
    let relays = |addresses: &Vec<Multiaddr>| addresses.iter().filter_map(relay_of).collect::<Vec<_>>();
    let found = guarded("a relay", listening.wait_for(|addresses| !relays(addresses).is_empty())).await;
    assert_eq!(relays(&found.expect("the node runs")), [willing.local_peer_id()]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_hundreds_of_addresses_is_identified_and_relays() {
    // Together with the longest agent version, these addresses exceed the 4,096 bytes of an identify message.
    let interface = |nth: u16| format!("/ip4/127.1.{}.{}/tcp/0", nth / 200, nth % 200 + 2).parse().expect("an address");
    let host = Config { listen: (0..320).map(interface).collect(), ..config(&Identity::generate(), TCP) };
    let relay = coel_gossip::start_as(host, "🦀".repeat(200)).await.expect("starts");
    let hidden = node(BEHIND_NAT).await;
    let (peer, last) = (relay.local_peer_id(), relay.listen_addresses().pop().expect("listens"));
    let everyone: Members = members(&[&hidden]).into_iter().chain([(peer, vec![last.clone()])]).collect();
    [&relay, &hidden].into_iter().for_each(|node| node.set_members(everyone.clone()));

    let mut listening = hidden.listen_address_changes();
    let is_relayed = |addresses: &Vec<Multiaddr>| addresses.iter().any(|address| relay_of(address) == Some(peer));
    guarded("a reservation", listening.wait_for(is_relayed)).await.map(drop).expect("the node runs");
    assert_eq!(hidden.identified(peer).expect("identified").agent.chars().count(), 200);
    until(&hidden, |peers| peers[&peer].addresses.len() >= 16).await;
    assert!(hidden.peers().borrow()[&peer].addresses.contains(&last));
}
