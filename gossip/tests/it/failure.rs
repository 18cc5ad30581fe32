//! Crashes, graceful shutdowns and restarts.

use std::time::Duration;

use coel_gossip::membership::liveness::Liveness;
use coel_gossip::{Access, Frame, Identity, OpenError, RequestError};

use crate::bench::{
    ECHO, HANG_TIMEOUT, Process, QUIC, TCP, ask, config, echo, guarded, join, members, mute, node, serve_echo,
    until_liveness,
};

#[tokio::test(flavor = "multi_thread")]
async fn killed_peer_goes_down_and_pending_requests_fail_retryably() {
    for listen in [TCP, QUIC] {
        let mut watching = config(&Identity::generate(), listen);
        if listen == TCP {
            // The limits are so long that only the lost connection and the refusals after it can bring the peer down.
            watching.liveness.suspect_after = HANG_TIMEOUT * 2;
            watching.liveness.down_after = HANG_TIMEOUT * 3;
        } else {
            // Over QUIC only silence reveals a dead peer, so use short timeouts.
            watching.liveness.ask_after = Duration::from_millis(500);
            watching.liveness.suspect_after = Duration::from_secs(1);
            watching.liveness.down_after = Duration::from_secs(2);
        }
        let a = coel_gossip::start(watching).await.expect("starts");
        let victim = Process::start(config(&Identity::generate(), listen)).await;
        join(&[&a, &victim.handle]).await;
        let peer = victim.handle.local_peer_id();
        victim.spawn(mute(victim.handle.serve(ECHO, Access::Members).expect("not served yet")));
        let asking = a.clone();
        let pending = tokio::spawn(async move { asking.request(peer, ECHO, Frame::default(), HANG_TIMEOUT * 2).await });
        // Open a second stream to confirm that the server is registered, so that the request has a stream before the
        // peer is killed.
        guarded("opening", a.open(peer, ECHO)).await.expect("opens");
        victim.kill();
        let error = guarded("the pending request", pending).await.expect("no panic").expect_err("killed");
        assert!(error.is_retryable(), "{error}");
        assert!(!matches!(error, RequestError::TimedOut { .. }), "{error}");
        until_liveness(&a, peer, Liveness::Down).await;
        let error = ask(&a, peer, vec![]).await.expect_err("down");
        assert!(matches!(error, RequestError::Open(OpenError::Unreachable { .. })), "{error}");
        assert!(error.is_retryable());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_port_is_detected_despite_a_silent_address() {
    let mut patient = config(&Identity::generate(), TCP);
    // Long enough that silence cannot mark the peer down.
    patient.liveness.suspect_after = HANG_TIMEOUT * 2;
    patient.liveness.down_after = HANG_TIMEOUT * 3;
    let a = coel_gossip::start(patient).await.expect("starts");
    let victim = Process::start(config(&Identity::generate(), TCP)).await;
    let peer = victim.handle.local_peer_id();
    a.dial(victim.handle.listen_addresses(), Some(peer), HANG_TIMEOUT).await.expect("its port is open");
    join(&[&a, &victim.handle]).await;
    // A second address that accepts connections but never responds.
    let silent = std::net::TcpListener::bind("127.0.0.2:0").expect("a port");
    let silent_at = format!("/ip4/127.0.0.2/tcp/{}", silent.local_addr().expect("bound").port());
    a.set_members([(peer, vec![silent_at.parse().expect("an address")])].into());
    crate::bench::until(&a, |peers| peers[&peer].addresses.len() == 2).await;
    victim.kill();
    until_liveness(&a, peer, Liveness::Down).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn goodbye_is_seen_at_once() {
    for listen in [TCP, QUIC] {
        let mut patient = config(&Identity::generate(), listen);
        // Only the goodbye can mark the peer down.
        patient.liveness.suspect_after = HANG_TIMEOUT * 2;
        patient.liveness.down_after = HANG_TIMEOUT * 3;
        patient.liveness.refusals_down = u32::MAX;
        let a = coel_gossip::start(patient).await.expect("starts");
        let b = node(listen).await;
        join(&[&a, &b]).await;
        // Once b's status has arrived, the gossip stream that carries the goodbye is open.
        b.set_status(coel_gossip::Status { memory: 1, compute: 1 });
        crate::bench::until(&a, |peers| peers[&b.local_peer_id()].status.is_some()).await;
        let peer = b.local_peer_id();
        guarded("shutting down", b.shutdown()).await;
        until_liveness(&a, peer, Liveness::Down).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_peer_is_reached_at_its_registered_address() {
    for listen in [TCP, QUIC] {
        let identity = Identity::generate();
        let a = node(listen).await;
        let before = Process::start(config(&identity, listen)).await;
        join(&[&a, &before.handle]).await;
        before.spawn(echo(before.handle.serve(ECHO, Access::Members).expect("not served yet")));
        let peer = identity.peer_id();
        ask(&a, peer, vec![1]).await.expect("answered");
        before.kill();
        let after = coel_gossip::start(config(&identity, listen)).await.expect("starts");
        serve_echo(&after, Access::Members);
        // The restarted peer knows no addresses, so `a` must find it.
        after.set_members([a.local_peer_id(), peer].map(|peer| (peer, vec![])).into());
        a.set_members(members(&[&a, &after]));
        answered_again(&a, peer).await;
        until_liveness(&a, peer, Liveness::Up).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_peer_is_reached_again_when_it_dials() {
    let identity = Identity::generate();
    let a = node(TCP).await;
    let before = Process::start(config(&identity, TCP)).await;
    join(&[&a, &before.handle]).await;
    let peer = identity.peer_id();
    before.kill();
    until_liveness(&a, peer, Liveness::Down).await;
    let after = coel_gossip::start(config(&identity, TCP)).await.expect("starts");
    serve_echo(&after, Access::Members);
    after.set_members(members(&[&a, &after]));
    until_liveness(&a, peer, Liveness::Up).await;
    ask(&a, peer, vec![2]).await.expect("answered");
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_never_connects_goes_down() {
    let (a, gone) = (node(TCP).await, node(TCP).await);
    let nobody = members(&[&gone]);
    let peer = gone.local_peer_id();
    gone.shutdown().await;
    a.set_members(nobody);
    until_liveness(&a, peer, Liveness::Down).await;
    let error = ask(&a, peer, vec![]).await.expect_err("down");
    assert!(matches!(error, RequestError::Open(OpenError::Unreachable { .. })), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_busy_for_a_while_is_suspect_but_not_dead() {
    for listen in [TCP, QUIC] {
        let mut watching = config(&Identity::generate(), listen);
        watching.liveness.ask_after = Duration::from_millis(300);
        watching.liveness.suspect_after = Duration::from_millis(700);
        watching.liveness.down_after = HANG_TIMEOUT * 2;
        let a = coel_gossip::start(watching).await.expect("starts");
        let busy = Process::start(config(&Identity::generate(), listen)).await;
        join(&[&a, &busy.handle]).await;
        busy.spawn(echo(busy.handle.serve(ECHO, Access::Members).expect("not served yet")));
        let peer = busy.handle.local_peer_id();
        ask(&a, peer, vec![1]).await.expect("answered");
        // The node's only worker is busy until the node is suspected, so the node is silent meanwhile.
        let (release, released) = std::sync::mpsc::channel::<()>();
        busy.spawn(async move {
            let _ = released.recv_timeout(HANG_TIMEOUT); // a timeout also releases it
        });
        until_liveness(&a, peer, Liveness::Suspect).await;
        let asking = a.clone();
        let pending = tokio::spawn(async move { ask(&asking, peer, vec![2]).await });
        release.send(()).expect("still busy");
        let reply = guarded("the pending request", pending).await.expect("no panic").expect("answered late");
        assert_eq!(reply.payload[..], [2]);
        until_liveness(&a, peer, Liveness::Up).await;
        busy.kill();
    }
}

/// Waits until these nodes have accepted `count` TCP connections.
#[cfg(target_os = "linux")]
async fn until_accepted(nodes: [&coel_gossip::Handle; 2], count: usize) {
    const ESTABLISHED: &str = "01";
    let local_ends = nodes.map(|node| match node.listen_addresses()[0].iter().last() {
        Some(libp2p::multiaddr::Protocol::Tcp(port)) => format!("0100007F:{port:04X}"),
        other => panic!("{other:?} is no TCP port"),
    });
    let is_accepted = |line: &&str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        local_ends.iter().any(|end| end == fields[1]) && fields[3] == ESTABLISHED
    };
    guarded("the number of connections", async {
        while std::fs::read_to_string("/proc/net/tcp").expect("readable").lines().filter(is_accepted).count() != count {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn the_connection_that_a_stall_adds_is_closed_afterwards() {
    let mut watching = config(&Identity::generate(), TCP);
    watching.liveness.down_after = HANG_TIMEOUT * 2;
    let a = coel_gossip::start(watching).await.expect("starts");
    let busy = Process::start(config(&Identity::generate(), TCP)).await;
    join(&[&a, &busy.handle]).await;
    let peer = busy.handle.local_peer_id();
    busy.spawn(echo(busy.handle.serve(ECHO, Access::Members).expect("not served yet")));
    until_accepted([&a, &busy.handle], 2).await;
    let mut stream = guarded("opening", a.open(peer, ECHO)).await.expect("opens");

    let (release, released) = std::sync::mpsc::channel::<()>();
    busy.spawn(async move {
        let _ = released.recv_timeout(HANG_TIMEOUT); // a timeout also releases it
    });
    until_accepted([&a, &busy.handle], 3).await;
    release.send(()).expect("still busy");
    until_accepted([&a, &busy.handle], 2).await;

    stream.send(&Frame::default()).await.expect("the older connections are untouched");
    assert_eq!(guarded("the echo", stream.recv()).await.expect("echoed"), Some(Frame::default()));
    busy.kill();
}

/// Retries until the request succeeds, like a caller with no other replica.
async fn answered_again(a: &coel_gossip::Handle, peer: coel_gossip::PeerId) {
    let mut peers = a.peers();
    guarded("an answer after the restart", async {
        loop {
            match ask(a, peer, vec![2]).await {
                Ok(reply) => break assert_eq!(reply.payload[..], [2]),
                Err(error) => tracing::debug!(%error, "not yet"),
            }
            // Retry only after the peer view has changed.
            peers.changed().await.expect("the node runs");
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn last_facts_arrive_with_the_goodbye_even_before_a_gossip_stream_is_open() {
    for listen in [TCP, QUIC] {
        let (a, b) = (node(listen).await, node(listen).await);
        let peer = b.local_peer_id();
        b.set_facts("first".into(), false).unwrap();
        join(&[&a, &b]).await;
        b.set_facts("last".into(), false).unwrap();
        guarded("shutting down", b.shutdown()).await;
        until_liveness(&a, peer, Liveness::Down).await;
        assert_eq!(a.peers().borrow()[&peer].facts, Some("last".into()));
    }
}
