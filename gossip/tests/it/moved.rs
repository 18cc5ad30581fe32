//! A member whose old connection is black-holed, as after an address change.

use std::time::Duration;

use coel_gossip::{Access, Identity, Multiaddr};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{oneshot, watch};

use crate::bench::{TCP, ask, config, guarded, join, node, serve_echo, until};

/// Proxies one connection to `port` until `lost` becomes true. Then discards its data, and signals `closed` when the
/// dialer closes it.
async fn carry(listener: TcpListener, port: u16, mut lost: watch::Receiver<bool>, closed: oneshot::Sender<()>) {
    let (near, _) = listener.accept().await.expect("a connection");
    let far = TcpStream::connect(("127.0.0.1", port)).await.expect("the member listens");
    let ((mut from_near, mut to_near), (mut from_far, mut to_far)) = (near.into_split(), far.into_split());
    tokio::select! {
        _ = tokio::io::copy(&mut from_near, &mut to_far) => panic!("closed too early"),
        _ = tokio::io::copy(&mut from_far, &mut to_near) => panic!("closed too early"),
        _ = lost.wait_for(|lost| *lost) => {}
    }
    let mut swallowed = [0; 1024];
    while from_near.read(&mut swallowed).await.is_ok_and(|bytes| bytes > 0) {}
    let _ = closed.send(());
}

#[tokio::test(flavor = "multi_thread")]
async fn black_holed_connection_is_closed_when_another_answers() {
    let mut patient = config(&Identity::generate(), TCP);
    // Keep pings from detecting the dead connection.
    patient.ping_interval = Duration::from_secs(3600);
    let (a, b) = (coel_gossip::start(patient).await.expect("starts"), node(TCP).await);
    serve_echo(&b, Access::Members);
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let detour: Multiaddr =
        format!("/ip4/127.0.0.1/tcp/{}", listener.local_addr().expect("bound").port()).parse().expect("an address");
    let port = b.listen_addresses()[0].iter().find_map(|part| match part {
        libp2p::multiaddr::Protocol::Tcp(port) => Some(port),
        _ => None,
    });
    let ((lose, lost), (closed, is_closed)) = (watch::channel(false), oneshot::channel());
    tokio::spawn(carry(listener, port.expect("TCP"), lost, closed));
    guarded("the detour", a.dial(vec![detour], Some(b.local_peer_id()), Duration::from_secs(30)))
        .await
        .expect("connects");
    join(&[&a, &b]).await;
    ask(&a, b.local_peer_id(), vec![1]).await.expect("answered");
    lose.send(true).expect("the proxy is running");
    guarded("closing the old connection", is_closed).await.expect("closed");
    until(&a, |peers| peers[&b.local_peer_id()].connected).await;
    ask(&a, b.local_peer_id(), vec![2]).await.expect("answered");
}
