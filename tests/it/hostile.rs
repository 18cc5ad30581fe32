//! Chats continue under load from unauthenticated peers, a misbehaving member and idle clients.
//!
//! The misbehaving member runs in this process. It joins with a valid invite, and then sends invalid messages.

use std::collections::VecDeque;
use std::net::TcpStream;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use coel_calls::wire as experts;
use coel_gossip::{Frame, Handle, PeerId, Protocol};
use coel_node::control::NodeFile;
use coel_node::import::pull::wire as pull;
use coel_node::mesh::admission::handshake::Newcomer;
use coel_node::mesh::admission::protocol as admission;
use coel_node::mesh::consensus::raft_network as raft;
use coel_node::mesh::membership::bootstrap;
use coel_node::mesh::planning::reports;
use coel_node::monitor::dashboard::stats;
use coel_node::monitor::status::StatusDocument;
use coel_node::weights::pushing;
use coel_store::{MeshId, NodeId, RPC_VERSION, cbor};
use coel_testnet::ask;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::system::process::{Process, through};
use coel_transfer::wire as weights;
use futures::FutureExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;

use crate::strangers::{GOSSIP, connect, stranger};
use crate::support::{MODEL, QUESTION, coel_at, eventually_every, eventually_some, get, seed, unloaded, until};

/// Idle connections, more than a node accepts at once.
const SILENT: usize = 200;
/// Interval at which a new connection replaces the oldest.
const PERIOD: Duration = Duration::from_millis(20);
/// Streams that each flood keeps open in the middle of a frame.
const UNFINISHED: usize = 48;
/// A low file descriptor limit, which `IDLE_CLIENTS` connections would exhaust.
const FEW_FILES: usize = 64;
const IDLE_CLIENTS: usize = 100;

/// Keeps idle connections open to a node and replaces them continuously, until dropped.
pub struct Crowd {
    is_over: Arc<AtomicBool>,
    coming: Option<JoinHandle<()>>,
}

impl Crowd {
    pub fn at(port: u16) -> Self {
        let open_connection = move || TcpStream::connect(("127.0.0.1", port)).ok();
        let mut silent: VecDeque<_> = (0..SILENT).map(|_| open_connection()).collect();
        let is_over = Arc::new(AtomicBool::new(false));
        let ends = is_over.clone();
        let coming = std::thread::spawn(move || {
            while !ends.load(Ordering::Relaxed) {
                silent.pop_front();
                silent.push_back(open_connection());
                std::thread::sleep(PERIOD);
            }
        });
        Self { is_over, coming: Some(coming) }
    }
}

impl Drop for Crowd {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        let _ = self.coming.take().map(JoinHandle::join);
    }
}

/// Sends garbage frames and unfinished frames as fast as the peer accepts them.
async fn flood(from: Handle, to: PeerId, protocol: Protocol, attempts: Arc<AtomicUsize>) {
    let mut unfinished = VecDeque::new();
    let mut rng = StdRng::seed_from_u64(seed());
    let mut garbage = |bytes: usize| Bytes::from_iter((0..bytes).map(|_| rng.random::<u8>()));
    loop {
        let Ok(mut stream) = from.open(to, protocol).await else {
            tokio::time::sleep(PERIOD).await;
            continue;
        };
        attempts.fetch_add(1, Ordering::Relaxed);
        for bytes in [0, 1, 20, 400] {
            let _ = stream.send(&Frame::new(garbage(bytes / 4), garbage(bytes))).await;
        }
        let endless = Frame::new("", vec![0; protocol.frame_bytes_max as usize / 2]);
        let _ = stream.send(&endless).now_or_never();
        unfinished.push_back(stream);
        if unfinished.len() > UNFINISHED {
            unfinished.pop_front();
        }
    }
}

/// Proposes a command on behalf of another member, and returns the leader's reply.
async fn propose_for_another_node(member: &Handle, leader: &StatusDocument, other: NodeId) -> Bytes {
    let command = coel_store::Command::Leaving { node: other, leaving: true };
    let mesh: MeshId = leader.mesh.parse().unwrap();
    let mut proposal = vec![RPC_VERSION];
    proposal.push(0x83);
    proposal.extend(cbor::to_vec(&mesh).unwrap());
    proposal.extend(cbor::to_vec(&leader.node_id).unwrap());
    proposal.extend(b"\xa1\x67Propose\xa2\x67command");
    proposal.extend(cbor::to_vec(&command).unwrap());
    proposal.extend(b"\x67wait_ms\x19\x27\x10");
    let to = leader.peer_id.parse().unwrap();
    let reply = member.request(to, raft::PROTOCOL, Frame::new("", proposal), Duration::from_secs(60)).await;
    reply.unwrap().payload
}

/// Floods every protocol of every node from an unauthenticated peer and a member, and checks that replies are
/// unchanged.
pub async fn requests_survive_floods(mesh: &mut Mesh, answer: &str) {
    let invite = mesh.invite(1).await.unwrap().parse().unwrap();
    let [uninvited, member] = [stranger().await, stranger().await];
    let me = Newcomer { name: "mallory".into(), addresses: vec![], former: None, anew: true };
    let admitted = admission::join(&member, &invite, me).await.unwrap();
    bootstrap::admit(&member, &admitted.members);
    let leads = |status: &StatusDocument| status.leader.is_some() && status.nodes.len() == 4;
    let leader = until(mesh, 0, "four members", leads).await.leader.unwrap();
    let statuses: Vec<StatusDocument> = mesh.statuses().await.into_iter().collect::<Result<_, _>>().unwrap();
    let leader = statuses.iter().find(|status| status.node_id == leader).unwrap();
    let refused = propose_for_another_node(&member, leader, statuses[1].node_id).await;
    let says = |word: &str| refused.windows(word.len()).any(|part| part == word.as_bytes());
    assert!(says("SpeaksForAnother"), "{}", String::from_utf8_lossy(&refused));

    let protocols = [
        GOSSIP,
        raft::PROTOCOL,
        weights::PROTOCOL,
        experts::PROTOCOL,
        reports::PROTOCOL,
        stats::PROTOCOL,
        pull::PROTOCOL,
        pushing::PROTOCOL,
        admission::PROTOCOL,
    ];
    let (mut floods, attempts) = (JoinSet::new(), Arc::new(AtomicUsize::new(0)));
    let mut crowds = Vec::new();
    for node in mesh.nodes() {
        let peer = connect(&uninvited, node).await;
        crowds.push(Crowd::at(node.port()));
        for (from, protocol) in [&uninvited, &member].into_iter().flat_map(|from| protocols.map(|one| (from, one))) {
            floods.spawn(flood(from.clone(), peer, protocol, attempts.clone()));
        }
    }
    for node in mesh.nodes() {
        let before = attempts.load(Ordering::Relaxed);
        eventually_every(PERIOD, async || attempts.load(Ordering::Relaxed) >= before + 500).await;
        let said = ask::chat(&node.api().unwrap(), MODEL, QUESTION, |_| ()).await.unwrap();
        assert_eq!(said.text, answer, "{}", node.name());
    }
    floods.shutdown().await;
    drop(crowds);
    coel_at(&mesh.nodes()[0].data(), ["kick", "mallory"]).await.printed();
    for handle in [uninvited, member] {
        handle.shutdown().await;
    }
    for node in 0..3 {
        until(mesh, node, "three members", |status| status.nodes.len() == 3).await;
    }
}

/// Restarts a node with a low descriptor limit, and checks that it serves while idle clients hold every connection they
/// can.
pub async fn idle_clients_cannot_exhaust_descriptors(mesh: &mut Mesh) {
    let node = mesh.node(0);
    node.stop().await;
    let (data, memory) = (node.data(), node.spec().memory_bytes.to_string());
    let place = ["--data", data.to_str().unwrap(), "--memory", &memory];
    let listen = format!("/ip4/127.0.0.1/tcp/{}", node.port());
    let flags = ["up", "--listen", &listen, "--api", "127.0.0.1:0", "--mdns", "false", "--device", "cpu"];
    let limited = format!("ulimit -n {FEW_FILES}; exec \"$@\"");
    let command = unloaded(flags.into_iter().chain(place));
    let process =
        Process::start(through(Command::new("sh").args(["-c", &limited, "sh"]), &command), &node.log()).unwrap();
    let api = eventually_some(async || {
        let file = NodeFile::read(&data).filter(|file| file.pid == process.pid())?;
        let (code, _) = get(&format!("{}/readyz", file.api)).await;
        (code == 200).then_some(file.api)
    })
    .await;
    let address = api.strip_prefix("http://").unwrap();
    let silent: Vec<_> = (0..IDLE_CLIENTS).map(|_| TcpStream::connect(address).unwrap()).collect();
    coel_at(&data, ["status"]).await.printed();
    let said = ask::chat(&api, MODEL, QUESTION, |_| ()).await.unwrap();
    assert_eq!(said.text, "The capital of France is Paris.");
    // A peer gets a connection, too.
    let status = node.status().await.unwrap();
    let (peer, addresses) = (stranger().await, vec![listen.parse().unwrap()]);
    peer.dial(addresses, Some(status.peer_id.parse().unwrap()), Duration::from_secs(60)).await.unwrap();
    peer.shutdown().await;
    drop(silent);
}
