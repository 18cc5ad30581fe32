//! Requests on direct sockets, and their fallback to multiplexed streams.

use std::assert_matches;
use std::collections::BTreeMap;
use std::time::Duration;

use coel_gossip::{Access, DirectPool, Frame, Handle, Identity, Incoming, PeerId, RequestError, StreamError};
use futures::FutureExt;
use tokio::sync::mpsc;

use crate::bench::{ECHO, HANG_TIMEOUT, Process, QUIC, TCP, config, guarded, join, node};

const DIRECT: &str = "direct";
const MULTIPLEXED: &str = "multiplexed";
/// Requests with these headers get no reply: the first only on a direct socket, which is closed.
const BREAK: &str = "break";
const IGNORE: &str = "ignore";

/// Echoes payloads under a header that names the kind of stream, and reports each ignored request.
async fn answer(mut incoming: Incoming, ignored: mpsc::UnboundedSender<()>) {
    while let Some((_, mut stream)) = incoming.next().await {
        let ignored = ignored.clone();
        tokio::spawn(async move {
            while let Ok(Some(Frame { header, payload })) = stream.recv().await {
                let kind = if stream.is_direct() { DIRECT } else { MULTIPLEXED };
                if header == IGNORE {
                    let _ = ignored.send(());
                } else if (header == BREAK && kind == DIRECT) || stream.send(&Frame::new(kind, payload)).await.is_err()
                {
                    return;
                }
            }
        });
    }
}

fn serve(server: &Handle) {
    let (ignored, _) = mpsc::unbounded_channel();
    tokio::spawn(answer(server.serve(ECHO, Access::Members).expect("not served yet"), ignored));
}

async fn ask(pool: &DirectPool, peer: PeerId, header: &'static str) -> Result<Frame, RequestError> {
    guarded("a request", pool.request(peer, Frame::new(header, "rows"), 2 * HANG_TIMEOUT)).await
}

/// A pool of `client` that has an idle socket to `server`.
async fn connected_pool(client: &Handle, server: &Handle) -> DirectPool {
    let pool = DirectPool::new(client.clone(), ECHO);
    let peer = server.local_peer_id();
    assert_eq!(ask(&pool, peer, "").await.unwrap(), Frame::new(MULTIPLEXED, "rows"), "it does not wait for a socket");
    guarded("a direct socket", async { while ask(&pool, peer, "").await.unwrap().header != DIRECT {} }).await;
    pool
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_move_to_a_direct_socket_whichever_node_has_dialled() {
    let a = node(TCP).await;
    let b = node(TCP).await;
    a.dial(b.listen_addresses(), None, HANG_TIMEOUT).await.unwrap();
    join(&[&a, &b]).await;
    for (client, server) in [(&a, &b), (&b, &a)] {
        serve(server);
        let pool = connected_pool(client, server).await;
        let payload = vec![7; 300_000];
        let reply = pool.request(server.local_peer_id(), Frame::new("", payload.clone()), HANG_TIMEOUT).await;
        assert_eq!(reply.unwrap(), Frame::new(DIRECT, payload));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_direct_request_does_not_need_the_swarms_thread() {
    let client = Process::start(config(&Identity::generate(), TCP)).await;
    let server = node(TCP).await;
    join(&[&client.handle, &server]).await;
    serve(&server);
    let pool = connected_pool(&client.handle, &server).await;
    let (release, released) = std::sync::mpsc::channel::<()>();
    let (block, blocked) = tokio::sync::oneshot::channel();
    client.spawn(async move {
        block.send(()).unwrap();
        let _ = released.recv();
    });
    blocked.await.unwrap();
    assert_eq!(ask(&pool, server.local_peer_id(), "").await.unwrap().header, DIRECT);
    drop(release);
    client.kill();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_whose_socket_breaks_is_repeated_on_a_stream() {
    let client = node(TCP).await;
    let server = node(TCP).await;
    join(&[&client, &server]).await;
    serve(&server);
    let pool = connected_pool(&client, &server).await;
    assert_eq!(ask(&pool, server.local_peer_id(), BREAK).await.unwrap(), Frame::new(MULTIPLEXED, "rows"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_socket_is_not_reused_after_a_late_or_cancelled_request() {
    let client = node(TCP).await;
    let server = node(TCP).await;
    join(&[&client, &server]).await;
    serve(&server);
    let peer = server.local_peer_id();
    let pool = connected_pool(&client, &server).await;
    let deadline = Duration::from_millis(1);
    let late = pool.request(peer, Frame::new(IGNORE, ""), deadline).await;
    assert_matches!(late, Err(RequestError::TimedOut { after, .. }) if after == deadline);
    assert_eq!(ask(&pool, peer, "").await.unwrap().header, MULTIPLEXED);

    let pool = connected_pool(&client, &server).await;
    let _ = pool.request(peer, Frame::new("", "abandoned"), HANG_TIMEOUT).now_or_never();
    assert_eq!(ask(&pool, peer, "").await.unwrap().payload, "rows");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_direct_request_fails_when_its_server_dies() {
    let client = node(TCP).await;
    let server = Process::start(config(&Identity::generate(), TCP)).await;
    join(&[&client, &server.handle]).await;
    let (ignored, mut has_arrived) = mpsc::unbounded_channel();
    server.spawn(answer(server.handle.serve(ECHO, Access::Members).unwrap(), ignored));
    let pool = connected_pool(&client, &server.handle).await;
    let peer = server.handle.local_peer_id();
    let (outcome, ()) = tokio::join!(ask(&pool, peer, IGNORE), async {
        has_arrived.recv().await;
        server.kill();
    });
    assert!(outcome.is_err_and(|error| error.is_retryable()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_non_member_gets_no_direct_socket_even_for_an_open_protocol() {
    let client = node(TCP).await;
    let server = node(TCP).await;
    let peer = client.dial(server.listen_addresses(), None, HANG_TIMEOUT).await.unwrap();
    server.set_members(BTreeMap::new());
    let mut refused = server.unauthorized_attempts();
    let (ignored, _) = mpsc::unbounded_channel();
    tokio::spawn(answer(server.serve(ECHO, Access::Anyone).unwrap(), ignored));
    let pool = DirectPool::new(client.clone(), ECHO);
    assert_eq!(ask(&pool, peer, "").await.unwrap().header, MULTIPLEXED);
    assert_eq!(guarded("a refusal", refused.recv()).await.unwrap(), client.local_peer_id());
    assert_eq!(ask(&pool, peer, "").await.unwrap().header, MULTIPLEXED);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_member_loses_its_direct_socket() {
    let client = node(TCP).await;
    let server = node(TCP).await;
    join(&[&client, &server]).await;
    let mut incoming = server.serve(ECHO, Access::Members).unwrap();
    let pool = DirectPool::new(client.clone(), ECHO);
    let peer = server.local_peer_id();
    let accept_direct = async {
        let mut multiplexed = Vec::new();
        loop {
            let (_, stream) = incoming.next().await.unwrap();
            if stream.is_direct() {
                return stream;
            }
            multiplexed.push(stream);
        }
    };
    let _request = tokio::spawn({
        let pool = pool.clone();
        async move { ask(&pool, peer, "").await }
    });
    let mut stream = guarded("a direct socket", accept_direct).await;
    server.set_members(BTreeMap::new());
    // The pool keeps its end open, so only the server can end this wait.
    let ended = guarded("the removal", stream.recv()).await;
    assert_matches!(ended, Err(StreamError::PeerLost { .. }));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_without_tcp_is_served_on_streams() {
    let client = node(QUIC).await;
    let server = node(QUIC).await;
    join(&[&client, &server]).await;
    serve(&server);
    let pool = DirectPool::new(client, ECHO);
    for _ in 0..10 {
        assert_eq!(ask(&pool, server.local_peer_id(), "").await.unwrap(), Frame::new(MULTIPLEXED, "rows"));
    }
}
