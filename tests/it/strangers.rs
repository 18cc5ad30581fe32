//! An unauthenticated peer can connect, but can use only the admission protocol.
//!
//! The peer is a libp2p node without membership, so it speaks the mesh's own protocols instead of HTTP.

use std::time::Duration;

use bytes::Bytes;
use coel_calls::wire as experts;
use coel_gossip::{Config, Frame, GOSSIP_PROTOCOL, Handle, Identity, Multiaddr, OpenError, PeerId, Protocol};
use coel_node::mesh::admission::handshake::{MESSAGE_BYTES_MAX, Message, VERSION};
use coel_node::mesh::admission::protocol as admit;
use coel_node::mesh::consensus::raft_network as raft;
use coel_store::{MeshId, cbor};
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::Node;
use coel_transfer::wire as weights;

/// A timeout that guards against hangs.
const LIMIT: Duration = Duration::from_secs(60);
/// More handshakes than a node handles at once.
const SILENT: usize = 20;
pub const GOSSIP: Protocol = Protocol::new(GOSSIP_PROTOCOL, 1 << 18);

pub async fn stranger() -> Handle {
    let mut config = Config::new(Identity::generate());
    config.listen = vec!["/ip4/127.0.0.1/tcp/0".parse().unwrap()];
    config.mdns = false;
    coel_gossip::start(config).await.unwrap()
}

pub async fn connect(stranger: &Handle, node: &Node) -> PeerId {
    let peer: PeerId = node.peer_id().unwrap().parse().unwrap();
    let port = node.port();
    let addresses: Vec<Multiaddr> = vec![
        format!("/ip4/127.0.0.1/udp/{port}/quic-v1").parse().unwrap(),
        format!("/ip4/127.0.0.1/tcp/{port}").parse().unwrap(),
    ];
    stranger.dial(addresses, Some(peer), LIMIT).await.unwrap()
}

/// A node's replies to one admission message, until it sends a challenge or closes the stream.
async fn handshake(stranger: &Handle, peer: PeerId, message: &Message) -> Vec<Message> {
    let frame = Frame::new(Bytes::new(), cbor::to_vec(message).unwrap());
    said(stranger, peer, &frame).await
}

async fn said(stranger: &Handle, peer: PeerId, frame: &Frame) -> Vec<Message> {
    let mut stream = stranger.open(peer, admit::PROTOCOL).await.unwrap();
    stream.send(frame).await.unwrap();
    let mut said = Vec::new();
    let heard = async {
        while let Ok(Some(frame)) = stream.recv().await {
            said.push(cbor::from_slice(&frame.payload, MESSAGE_BYTES_MAX).unwrap());
            if matches!(said.last(), Some(Message::Challenge { .. })) {
                break;
            }
        }
    };
    tokio::time::timeout(LIMIT, heard).await.expect("the stream was neither answered nor closed");
    said
}

/// Checks that every protocol but admission is refused, that admission demands a proof, and that the mesh is unchanged.
pub async fn check_refused(mesh: &mut Mesh) {
    let stranger = stranger().await;
    let before = mesh.nodes()[0].status().await.unwrap();
    for node in mesh.nodes() {
        let peer = connect(&stranger, node).await;
        for protocol in [GOSSIP, raft::PROTOCOL, weights::PROTOCOL, experts::PROTOCOL] {
            match stranger.open(peer, protocol).await {
                Err(OpenError::Refused { .. }) => {}
                Err(other) => panic!("{} on {}: {other}", protocol.name, node.name()),
                Ok(_) => panic!("{} of {} is open to unauthenticated peers", protocol.name, node.name()),
            }
        }
        let wrong = Message::hello(MeshId([0; 16]));
        let said = handshake(&stranger, peer, &wrong).await;
        assert!(matches!(&said[..], [Message::Refused { reason, .. }] if reason.contains("mesh")), "{said:?}");
        let mesh = before.mesh.parse().unwrap();
        for (version, speaks, why) in [(VERSION + 1, "", "version"), (VERSION, "log 1", "uses log 1; the mesh uses")] {
            let other = Message::Hello { version, mesh, speaks: speaks.into() };
            let said = handshake(&stranger, peer, &other).await;
            assert!(matches!(&said[..], [Message::Refused { reason, .. }] if reason.contains(why)), "{said:?}");
        }
        let proof =
            Message::Proof { proof: [7; 32], name: "x".into(), addresses: Vec::new(), former: None, anew: false };
        let said = handshake(&stranger, peer, &proof).await;
        assert!(matches!(&said[..], [Message::Refused { .. }]), "{said:?}");
        let garbage = Frame::new(Bytes::new(), Bytes::from_static(b"\xff\x00 no message"));
        let said = self::said(&stranger, peer, &garbage).await;
        assert!(matches!(&said[..], [Message::Refused { .. }]), "{said:?}");
    }
    idle_handshakes_do_not_block_admission(&mesh.nodes()[0], before.mesh.parse().unwrap()).await;
    let after = mesh.nodes()[0].status().await.unwrap();
    assert_eq!((after.nodes.len(), after.state_hash), (before.nodes.len(), before.state_hash));
    stranger.shutdown().await;
}

/// Checks that a new handshake gets a challenge despite many idle ones.
async fn idle_handshakes_do_not_block_admission(node: &Node, mesh: MeshId) {
    let mut silent = Vec::new();
    for _ in 0..SILENT {
        let stranger = stranger().await;
        let peer = connect(&stranger, node).await;
        silent.push((stranger.open(peer, admit::PROTOCOL).await.unwrap(), stranger));
    }
    let next = stranger().await;
    let peer = connect(&next, node).await;
    let said = handshake(&next, peer, &Message::hello(mesh)).await;
    assert!(matches!(&said[..], [Message::Challenge { .. }]), "{said:?}");
    next.shutdown().await;
    for (_, stranger) in silent {
        stranger.shutdown().await;
    }
}
