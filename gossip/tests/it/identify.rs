//! Exchange of software versions through identify.

use std::time::Duration;

use coel_gossip::{GOSSIP_PROTOCOL, Identity};
use futures::StreamExt;
use libp2p::swarm::SwarmEvent;
use libp2p::{SwarmBuilder, identify};

use crate::bench::{HANG_TIMEOUT, QUIC, TCP, config, guarded, join, members, node, until};

#[tokio::test(flavor = "multi_thread")]
async fn a_member_is_identified_until_it_is_removed() {
    let a = node(TCP).await;
    let b = coel_gossip::start_as(config(&Identity::generate(), TCP), "coel/9 log=7".into()).await.expect("starts");
    let peer = a.dial(b.listen_addresses(), None, HANG_TIMEOUT).await.expect("connects");
    assert_eq!(a.identified(peer), None, "not a member yet");

    join(&[&a, &b]).await;
    until(&a, |_| a.identified(peer).is_some()).await;
    let connected = a.identified(peer).expect("identified");
    assert_eq!(connected.agent, "coel/9 log=7");
    assert!(connected.connected && connected.protocols.iter().any(|name| name == GOSSIP_PROTOCOL), "{connected:?}");

    guarded("shutting down", b.shutdown()).await;
    until(&a, |_| a.identified(peer).is_some_and(|known| !known.connected)).await;
    let gone = a.identified(peer).expect("remembered");
    assert_eq!(gone.agent, connected.agent);
    assert_eq!(a.identified(peer), Some(gone), "last_seen no longer advances");

    a.set_members(members(&[&a]));
    assert_eq!(a.identified(peer), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_the_gossip_protocol_is_identified() {
    let builder = SwarmBuilder::with_new_identity().with_tokio().with_quic().with_behaviour(|key| {
        identify::Behaviour::new(identify::Config::new("/coel/1".into(), key.public()).with_agent_version("old".into()))
    });
    let builder = builder.expect("builds");
    let mut old =
        builder.with_swarm_config(|swarm| swarm.with_idle_connection_timeout(Duration::from_secs(60))).build();
    old.listen_on(QUIC.parse().expect("a multiaddress")).expect("listens");
    let address = loop {
        if let SwarmEvent::NewListenAddr { address, .. } = old.select_next_some().await {
            break address;
        }
    };
    let peer = *old.local_peer_id();
    tokio::spawn(old.count());

    let new = node(QUIC).await;
    new.set_members([(peer, vec![address])].into());
    until(&new, |_| new.identified(peer).is_some()).await;
    let known = new.identified(peer).expect("identified");
    assert_eq!((known.agent.as_str(), known.connected), ("old", true));
    assert_eq!(known.protocols, ["/ipfs/id/1.0.0", "/ipfs/id/push/1.0.0"]);
}
