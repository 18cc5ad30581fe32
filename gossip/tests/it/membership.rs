//! Access control for members and non-members, and the state that members share.

use std::assert_matches;

use bytes::Bytes;
use coel_gossip::membership::liveness::Liveness;
use coel_gossip::membership::message::FACTS_BYTES_MAX;
use coel_gossip::{Access, DialError, Frame, Identity, OpenError, Protocol, RequestError, Status};

use crate::bench::{ECHO, HANG_TIMEOUT, QUIC, TCP, ask, config, echo, guarded, join, members, node, serve_echo, until};

const HANDSHAKE: Protocol = Protocol::new("/coel/test/handshake/1", 1000);

#[tokio::test(flavor = "multi_thread")]
async fn non_member_may_use_only_open_protocols() {
    let (a, b, non_member) = (node(TCP).await, node(TCP).await, node(TCP).await);
    join(&[&a, &b]).await;
    serve_echo(&a, Access::Members);
    tokio::spawn(echo(a.serve(HANDSHAKE, Access::Anyone).expect("not served yet")));
    let dialed = guarded("dialling", non_member.dial(a.listen_addresses(), None, HANG_TIMEOUT)).await;
    assert_eq!(dialed.expect("non-members may connect"), a.local_peer_id());
    let error = ask(&non_member, a.local_peer_id(), vec![1]).await.expect_err("not a member");
    assert!(matches!(error, RequestError::Open(OpenError::Refused { .. })), "{error}");
    assert!(!error.is_retryable());
    let hello = Frame::new("hello", "");
    let answer = non_member.request(a.local_peer_id(), HANDSHAKE, hello.clone(), HANG_TIMEOUT).await;
    assert_eq!(answer.expect("answered"), hello);
    // Admission takes effect without a new connection.
    let everyone = members(&[&a, &b, &non_member]);
    [&a, &b, &non_member].into_iter().for_each(|node| node.set_members(everyone.clone()));
    assert!(ask(&non_member, a.local_peer_id(), vec![1]).await.is_ok());
    until(&a, |peers| peers.len() == 2 && peers.values().all(|peer| peer.liveness == Liveness::Up)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn oldest_non_member_connection_is_evicted_at_the_limit() {
    let mut narrow = config(&Identity::generate(), TCP);
    narrow.strangers_max = 2;
    let a = coel_gossip::start(narrow).await.expect("starts");
    tokio::spawn(echo(a.serve(HANDSHAKE, Access::Anyone).expect("not served yet")));
    let hello = || Frame::new("hello", "");
    let mut non_members = Vec::new();
    for _ in 0..4 {
        let non_member = node(TCP).await;
        guarded("dialling", non_member.dial(a.listen_addresses(), None, HANG_TIMEOUT))
            .await
            .expect("a slot is available");
        non_member.request(a.local_peer_id(), HANDSHAKE, hello(), HANG_TIMEOUT).await.expect("answered");
        non_members.push(non_member);
    }
    let first = guarded("asking", non_members[0].request(a.local_peer_id(), HANDSHAKE, hello(), HANG_TIMEOUT)).await;
    assert!(first.is_err(), "{first:?}");
    non_members[3]
        .request(a.local_peer_id(), HANDSHAKE, hello(), HANG_TIMEOUT)
        .await
        .expect("the newest connection has a slot");
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_handshakes_do_not_block_new_peers() {
    let (a, non_member, member) = (node(TCP).await, node(TCP).await, node(TCP).await);
    let address = a.listen_addresses()[0].to_string();
    let port: u16 = address.rsplit('/').next().and_then(|port| port.parse().ok()).expect("a port");
    let silent: Vec<_> =
        (0..200).map(|_| std::net::TcpStream::connect(("127.0.0.1", port)).expect("accepted")).collect();
    guarded("dialling", non_member.dial(a.listen_addresses(), None, HANG_TIMEOUT)).await.expect("a slot is available");
    join(&[&a, &member]).await;
    drop(silent);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_member_is_refused_and_forgotten() {
    let (a, b) = (node(TCP).await, node(TCP).await);
    join(&[&a, &b]).await;
    serve_echo(&a, Access::Members);
    a.set_members(members(&[&a]));
    let error = ask(&b, a.local_peer_id(), vec![1]).await.expect_err("no longer a member");
    assert!(matches!(error, RequestError::Open(OpenError::Refused { .. })), "{error}");
    until(&a, |peers| peers.is_empty()).await;
    // b marks a as down, although a is alive and answers pings.
    until(&b, |peers| peers[&a.local_peer_id()].liveness == Liveness::Down).await;
    // Once b has learned of the removal too, it stops dialling, and the connection closes after the grace period.
    b.set_members(members(&[&b]));
    let opened = guarded("opening", async {
        loop {
            match a.open(b.local_peer_id(), ECHO).await {
                // The connection lasts through the grace period, and may close while the stream is being opened.
                Err(OpenError::Unsupported { .. } | OpenError::Io { .. }) => {
                    tokio::time::sleep(std::time::Duration::from_millis(50)).await
                }
                other => break other,
            }
        }
    });
    let error = opened.await.expect_err("a has forgotten b");
    assert!(matches!(error, OpenError::UnknownPeer { .. } | OpenError::Unreachable { .. }), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn load_and_facts_reach_every_member() {
    for listen in [TCP, QUIC] {
        let (a, b, c) = (node(listen).await, node(listen).await, node(listen).await);
        // Load and facts are set before there are members, and changed afterwards.
        a.set_status(Status { memory: 200, compute: 100 });
        a.set_facts(Bytes::from_static(b"48 GiB"), false).expect("small");
        join(&[&a, &b, &c]).await;
        let me = a.local_peer_id();
        for node in [&b, &c] {
            until(node, |peers| {
                peers[&me].status == Some(Status { memory: 200, compute: 100 })
                    && peers[&me].facts.as_deref() == Some(b"48 GiB")
                    && peers[&me].started_ms > 0
            })
            .await;
        }
        a.set_status(Status { memory: 20, compute: 100 });
        let large = Bytes::from(vec![7; FACTS_BYTES_MAX]);
        a.set_facts(large.clone(), false).expect("at the limit");
        for node in [&b, &c] {
            until(node, |peers| {
                peers[&me].status == Some(Status { memory: 20, compute: 100 })
                    && peers[&me].facts.as_ref() == Some(&large)
            })
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn facts_arrive_despite_delayed_admission() {
    let (early, late) = (node(TCP).await, node(TCP).await);
    early.set_facts(Bytes::from_static(b"48 GiB"), false).expect("small");
    let mut attempts = late.unauthorized_attempts();
    early.set_members(members(&[&early, &late]));
    // After six refusals in a row, `early` is backing off before it retries its stream. Meanwhile the stream of `late`
    // comes up and asks for the missing facts.
    for _ in 0..12 {
        let attempted = guarded("an attempt", attempts.recv()).await.expect("the node runs");
        assert_eq!(attempted, early.local_peer_id());
    }
    late.set_members(members(&[&early, &late]));
    let me = early.local_peer_id();
    until(&late, |peers| peers.get(&me).is_some_and(|peer| peer.facts.as_deref() == Some(b"48 GiB"))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn facts_over_the_limit_are_refused() {
    let a = node(TCP).await;
    assert_eq!(
        a.set_facts(vec![0; FACTS_BYTES_MAX + 1].into(), false).expect_err("too large").bytes,
        FACTS_BYTES_MAX + 1
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn dialling_names_every_failure() {
    let (a, b) = (node(TCP).await, node(TCP).await);
    let gone = node(TCP).await;
    let nobody = gone.listen_addresses()[0].clone();
    gone.shutdown().await;
    let error = guarded("dialling", a.dial(vec![nobody.clone()], None, HANG_TIMEOUT)).await.expect_err("nobody there");
    assert!(matches!(error, DialError::Failed { .. }), "{error}");
    assert!(error.to_string().contains(&nobody.to_string()), "{error}");
    // One good address among bad ones is enough. An address with the wrong identity is not a good one.
    let mut addresses = b.listen_addresses();
    addresses.push(nobody);
    let wanted = Some(Identity::generate().peer_id());
    let error = guarded("dialling", a.dial(addresses.clone(), wanted, HANG_TIMEOUT))
        .await
        .expect_err("another peer id answers");
    assert!(error.to_string().contains(&b.local_peer_id().to_string()), "{error}");
    let reached = guarded("dialling", a.dial(addresses, None, HANG_TIMEOUT)).await.expect("b is there");
    assert_eq!(reached, b.local_peer_id());
    assert_matches!(a.dial(vec![], None, HANG_TIMEOUT).await, Err(DialError::NoAddress));
}

#[tokio::test(flavor = "multi_thread")]
async fn member_is_found_through_a_bootstrap_address() {
    let b = node(TCP).await;
    let mut config = config(&Identity::generate(), TCP);
    config.peers = b.listen_addresses();
    let a = coel_gossip::start(config).await.expect("starts");
    let nowhere = [a.local_peer_id(), b.local_peer_id()].map(|peer| (peer, vec![]));
    a.set_members(nowhere.clone().into());
    b.set_members(nowhere.into());
    for node in [&a, &b] {
        until(node, |peers| peers.values().all(|peer| peer.liveness == Liveness::Up)).await;
    }
}
