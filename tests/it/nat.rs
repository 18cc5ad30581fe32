//! Tests two nodes on separate home networks, each behind a NAT, with a third node that has a public address.

use std::time::Duration;

use coel_node::control::ControlRequest;
use coel_node::monitor::status::StatusDocument;
use coel_store::Split;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::Start;
use coel_testnet::network::link::Shape;
use coel_testnet::network::nat::{self, Ports};
use coel_testnet::network::{self, Host, Links};

use crate::support::{MODEL, QUESTION, fixture, guarded, has_namespaces, launcher, run, sized, skip, turn, until};

const NAMES: [&str; 3] = ["public", "home", "away"];
/// Typical one-way delay between two homes in one country.
const DELAY: Duration = Duration::from_millis(10);
/// Hole punching alone sends fewer packets than this, so any more on the direct path are real traffic. It also limits
/// the rounds of requests that generate that traffic.
const ATTEMPTS: u64 = 100;
/// Packets that the lossy relay link must drop during the chats.
const LOST: u64 = 50;

/// The reply of `coel chat`, run on the node's own machine.
pub async fn answer(mesh: &Mesh, index: usize) -> String {
    let node = &mesh.nodes()[index];
    let chat = ["chat", QUESTION, "--temperature", "0", "--data"].map(Into::into);
    let command = launcher().coel(chat.into_iter().chain([node.data().into_os_string()]));
    run(node.host().unwrap().run(&command)).await.printed().to_owned()
}

/// `None` if the peer is not up, `Some(None)` for a direct path, and otherwise the relay's name.
fn path(status: &StatusDocument, to: usize) -> Option<Option<&str>> {
    let node = status.nodes.iter().find(|node| node.name == NAMES[to]);
    node.filter(|node| node.liveness == "up").map(|node| node.relay.as_deref())
}

/// The configuration of the home networks and their nodes.
#[derive(Clone, Copy)]
struct Homes {
    ports: Ports,
    /// Their routers drop UDP, and TCP to any port but 443.
    only_https: bool,
    /// Percentage of the experts that each node's budget holds.
    percent: u64,
    split: Split,
}

const USUAL: Homes = Homes { ports: Ports::Kept, only_https: false, percent: 50, split: Split::Auto };

/// Joins two nodes behind NATs, the second with an invite from the first. Checks that they connect through `relay` or
/// directly, and serve requests that need all nodes.
async fn joins(Homes { ports, only_https, percent, split }: Homes, relay: Option<&str>) -> (Mesh, Links) {
    let mut mesh = Mesh::new(launcher().with_split(split)).unwrap();
    let folder = mesh.folder().to_owned();
    let (links, hosts) = network::hosts(NAMES.len() as u8, 1, &folder).await.unwrap();
    for way in (0..NAMES.len()).flat_map(|from| (0..NAMES.len()).map(move |to| (from, to))) {
        links.lock().link(way.0, way.1).reshape(Shape { delay: DELAY, ..Shape::default() });
    }
    for (index, (name, host)) in NAMES.into_iter().zip(hosts).enumerate() {
        if only_https && index > 0 {
            nat::allow_only_https(&host).unwrap();
        }
        let host: Host = if index == 0 { host } else { nat::behind(host, ports, &folder).await.unwrap() };
        mesh.add(sized(name, percent)).unwrap().place(host);
    }
    if only_https {
        let listen = "/ip4/0.0.0.0/tcp/4600,/ip4/0.0.0.0/udp/4600/quic-v1,/ip4/0.0.0.0/tcp/443";
        mesh.node(0).set_flags(vec!["--listen".into(), listen.into()]);
    }
    mesh.node(0).start(&Start::New).await.unwrap();
    guarded(mesh.nodes()[0].import(fixture(), Some(MODEL))).await.unwrap();
    let invite = mesh.invite(1).await.unwrap();
    mesh.node(1).start(&Start::Join(invite)).await.unwrap();
    until(&mut mesh, 1, "the public node", |status| path(status, 0) == Some(None)).await;
    let invite: String = mesh.nodes()[1].ask(ControlRequest::Invite { uses: 1, ttl_s: 3600 }).await.unwrap();

    mesh.node(2).start(&Start::Join(invite)).await.unwrap();
    for (node, other) in [(2, 1), (1, 2)] {
        until(&mut mesh, node, "the path", |status| path(status, other) == Some(relay)).await;
    }
    let mut answers = Vec::new();
    for index in 0..NAMES.len() {
        until(&mut mesh, index, "readiness", |status| status.readiness.waiting_for.is_none()).await;
        answers.push(answer(&mesh, index).await);
    }
    assert!(answers.iter().all(|answer| *answer == answers[0] && !answer.is_empty()), "{answers:?}");
    // Check that traffic between the NATed nodes uses the direct path. The packets per reply depend on the placement,
    // so repeat the requests.
    let packets = || links.lock().traffic()[NAMES.len() + 2].packets;
    for _ in 0..ATTEMPTS {
        if relay.is_some() || packets() > ATTEMPTS {
            break;
        }
        assert_eq!([answer(&mesh, 1).await, answer(&mesh, 2).await], [answers[0].as_str(); 2]);
    }
    assert!(relay.is_some() || packets() > ATTEMPTS, "only {} packets took the direct path", packets());
    let doctor = ["doctor", "--data"].map(Into::into).into_iter().chain([mesh.nodes()[2].data().into_os_string()]);
    let said = run(mesh.nodes()[2].host().unwrap().run(&launcher().coel(doctor))).await.stdout;
    assert!(said.contains("behind a NAT or a firewall, and others reach it through public"), "{said}");
    assert_eq!(said.contains("through public, since no direct path"), relay.is_some(), "{said}");
    for (node, other) in [(2, 1), (1, 2)] {
        assert_eq!(path(&mesh.nodes()[node].status().await.unwrap(), other), Some(relay));
    }
    (mesh, links)
}

#[tokio::test]
async fn nodes_behind_two_nats_find_a_direct_path() {
    let _turn = turn().await;
    if has_nats("nat::nodes_behind_two_nats_find_a_direct_path").await {
        joins(USUAL, None).await;
    }
}

#[tokio::test]
async fn nodes_behind_symmetric_nats_are_relayed() {
    let _turn = turn().await;
    if has_nats("nat::nodes_behind_symmetric_nats_are_relayed").await {
        joins(Homes { ports: Ports::Random, ..USUAL }, Some(NAMES[0])).await;
    }
}

#[tokio::test]
async fn tcp_to_port_443_is_enough() {
    let _turn = turn().await;
    if has_nats("nat::tcp_to_port_443_is_enough").await {
        joins(Homes { only_https: true, ..USUAL }, Some(NAMES[0])).await;
    }
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn chats_continue_with_half_of_the_relayed_packets_lost() {
    let _turn = turn().await;
    if !has_nats("nat::chats_continue_with_half_of_the_relayed_packets_lost").await {
        return;
    }
    // With `--split experts`, calls can avoid the replica behind the lossy link.
    let (mut mesh, links) =
        joins(Homes { ports: Ports::Random, percent: 70, split: Split::Experts, ..USUAL }, Some(NAMES[0])).await;
    for index in [0, 1] {
        until(&mut mesh, index, "two replicas of every expert", |status| status.replicas_min == 2).await;
    }
    let before = answer(&mesh, 1).await;
    // Make the relay's link to the third node lossy. There is no other path to that node.
    links.lock().link(0, 2).reshape(Shape { delay: DELAY, loss: 0.5, ..Shape::default() });
    let lost = || links.lock().traffic()[2].lost;
    guarded(async {
        while lost() < LOST {
            assert_eq!([answer(&mesh, 0).await, answer(&mesh, 1).await], [before.as_str(); 2]);
        }
    })
    .await;
    links.lock().link(0, 2).reshape(Shape { delay: DELAY, ..Shape::default() });
    until(&mut mesh, 2, "its peers", |status| status.readiness.ready && path(status, 1).is_some()).await;
    assert_eq!(answer(&mesh, 2).await, before);
}

async fn has_nats(test: &str) -> bool {
    if !nat::is_there() {
        skip("COEL_REQUIRE_NAMESPACES", "iptables is not installed");
        return false;
    }
    has_namespaces(test, &["--net"]).await
}
