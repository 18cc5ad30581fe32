//! Links with a long round trip, made by a proxy that delays everything in both directions.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use coel_gossip::{Access, Frame, Multiaddr, Protocol};
use futures::future::join_all;
use libp2p::multiaddr::Protocol as Part;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use crate::bench::{HANG_TIMEOUT, QUIC, TCP, ask, echo, node, serve_echo};

/// Starts a proxy in front of a TCP or QUIC address on loopback, and returns the address to dial instead.
async fn delayed(target: &Multiaddr, round_trip: Duration) -> Multiaddr {
    let local = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let port = match target.iter().nth(1) {
        Some(Part::Tcp(port)) => {
            let listener = TcpListener::bind(local(0)).await.expect("binds");
            let own = listener.local_addr().expect("bound").port();
            tokio::spawn(proxy_tcp(listener, local(port), round_trip / 2));
            Part::Tcp(own)
        }
        Some(Part::Udp(port)) => {
            let socket = UdpSocket::bind(local(0)).await.expect("binds");
            let own = socket.local_addr().expect("bound").port();
            tokio::spawn(proxy_udp(Arc::new(socket), local(port), round_trip / 2));
            Part::Udp(own)
        }
        other => panic!("not a port: {other:?}"),
    };
    target.replace(1, |_| Some(port)).expect("has a port")
}

async fn proxy_tcp(listener: TcpListener, target: SocketAddr, delay: Duration) {
    let (client, _) = listener.accept().await.expect("accepts");
    let server = TcpStream::connect(target).await.expect("connects");
    let ((from_client, to_client), (from_server, to_server)) = (client.into_split(), server.into_split());
    tokio::join!(forward(from_client, to_server, delay), forward(from_server, to_client, delay));
}

async fn forward(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, delay: Duration) {
    to.as_ref().set_nodelay(true).expect("sets the option");
    let (queue, mut queued) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(bytes @ 1..) = from.read(&mut buffer).await
            && queue.send((Instant::now() + delay, buffer[..bytes].to_vec())).is_ok()
        {}
    });
    while let Some((due, bytes)) = queued.recv().await {
        sleep_until(due).await;
        if to.write_all(&bytes).await.is_err() {
            return;
        }
    }
}

async fn proxy_udp(socket: Arc<UdpSocket>, target: SocketAddr, delay: Duration) {
    let (queue, mut queued) = mpsc::unbounded_channel::<(Instant, Vec<u8>, SocketAddr)>();
    let sender = socket.clone();
    tokio::spawn(async move {
        while let Some((due, datagram, to)) = queued.recv().await {
            sleep_until(due).await;
            sender.send_to(&datagram, to).await.expect("sends");
        }
    });
    let (mut client, mut buffer) = (None, vec![0; 1 << 16]);
    while let Ok((bytes, from)) = socket.recv_from(&mut buffer).await {
        let to = if from == target { client.expect("the client sends first") } else { target };
        client.get_or_insert(from);
        if queue.send((Instant::now() + delay, buffer[..bytes].to_vec(), to)).is_err() {
            return;
        }
    }
}

/// Sends 32 requests at once, then one on another protocol, each on a new stream. If streams were opened one after
/// another, most would exceed the open timeout.
async fn burst(listen: &str, round_trip_ms: u64) {
    const LOG: Protocol = Protocol::new("/coel/test/log/1", 1000);
    // They are not members, so neither dials the other around the proxy.
    let (client, server) = (node(listen).await, node(listen).await);
    serve_echo(&server, Access::Anyone);
    tokio::spawn(echo(server.serve(LOG, Access::Anyone).expect("not served yet")));
    let proxy = delayed(&server.listen_addresses()[0], Duration::from_millis(round_trip_ms)).await;
    let peer = client.dial(vec![proxy], Some(server.local_peer_id()), HANG_TIMEOUT).await.expect("connects");

    let requests = join_all((0..32).map(|nth| ask(&client, peer, vec![nth])));
    let heartbeat = client.request(peer, LOG, Frame::new("", "heartbeat"), HANG_TIMEOUT);
    let (replies, heartbeat) = futures::join!(requests, heartbeat);

    let errors: Vec<_> = replies.iter().chain([&heartbeat]).filter_map(|reply| reply.as_ref().err()).collect();
    assert!(errors.is_empty(), "{listen} at {round_trip_ms} ms: {} of 33 failed: {:?}", errors.len(), errors.last());
    let echoed: Vec<u8> = replies.into_iter().flatten().map(|reply| reply.payload[0]).collect();
    assert_eq!(echoed, Vec::from_iter(0..32));
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_open_concurrently_over_tcp_at_250_ms() {
    burst(TCP, 250).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_open_concurrently_over_tcp_at_600_ms() {
    burst(TCP, 600).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_open_concurrently_over_quic_at_600_ms() {
    burst(QUIC, 600).await;
}
