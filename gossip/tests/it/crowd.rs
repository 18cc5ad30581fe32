//! A mesh that is too large to be fully connected.

use std::time::Duration;

use coel_gossip::membership::liveness::Liveness;
use coel_gossip::{Access, Config, Handle, Identity, Status};

use crate::bench::{HANG_TIMEOUT, TCP, ask, config, guarded, join, serve_echo, until, until_liveness};

/// Starts a mesh of twenty members.
async fn crowd(idle_timeout: Duration) -> Vec<Handle> {
    let mut nodes = Vec::new();
    for _ in 0..20 {
        let config = Config { idle_timeout, ..config(&Identity::generate(), TCP) };
        let node = coel_gossip::start(config).await.expect("starts");
        node.set_status(Status { memory: 200, compute: 100 });
        serve_echo(&node, Access::Members);
        nodes.push(node);
    }
    join(&nodes.iter().collect::<Vec<&Handle>>()).await;
    nodes
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicate_idle_connections_are_closed() {
    // Longer than the probe interval for peers with several connections.
    let nodes = crowd(Duration::from_secs(4)).await;
    let (a, peers) = (&nodes[0], nodes[0].peers());
    let is_far = |node: &&Handle| peers.borrow().get(&node.local_peer_id()).is_some_and(|peer| !peer.connected);
    let b = nodes.iter().find(is_far).expect("not all are neighbours");
    let twice = [b.listen_addresses(), b.listen_addresses()].concat();
    let peer = guarded("dialling", a.dial(twice, None, HANG_TIMEOUT)).await.expect("connects");
    until(a, |peers| peers[&peer].connected).await;
    until(a, |peers| !peers[&peer].connected).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_mesh_converges_over_few_connections() {
    let mut nodes = crowd(Duration::from_secs(60)).await;
    let connected = |node: &Handle| node.peers().borrow().values().filter(|peer| peer.connected).count();
    assert!(nodes.iter().all(|node| connected(node) <= 8), "{:?}", nodes.iter().map(connected).collect::<Vec<_>>());
    // A member's load and its shutdown also reach nodes that are not connected to it.
    let gone = nodes.pop().expect("there are twenty");
    let peer = gone.local_peer_id();
    gone.set_status(Status { memory: 10, compute: 100 });
    for node in &nodes {
        until(node, |peers| peers[&peer].status.is_some_and(|status| status.memory == 10)).await;
        assert_eq!(ask(node, peer, vec![7]).await.expect("answered").payload[..], [7]);
    }
    guarded("shutting down", gone.shutdown()).await;
    for node in &nodes {
        until_liveness(node, peer, Liveness::Down).await;
    }
}
