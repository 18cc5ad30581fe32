//! A silent network partition between running nodes, each in its own network namespace.

use coel_node::monitor::status::StatusDocument;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::Start;
use coel_testnet::network;

use crate::nat::answer;
use crate::support::{MODEL, coel_at, fixture, guarded, has_namespaces, launcher, spec, turn, until};

const NAMES: [&str; 3] = ["a", "b", "c"];
/// The node that is partitioned off: the founder and leader.
const CUT: usize = 0;
const OTHER: usize = 1;
/// The number of invites that are committed during the partition, and again after it.
const INVITES: usize = 5;

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn partitioned_node_serves_refuses_writes_and_rejoins_without_an_election() {
    let _turn = turn().await;
    let test = "partition::partitioned_node_serves_refuses_writes_and_rejoins_without_an_election";
    if !has_namespaces(test, &["--net"]).await {
        return;
    }
    let mut mesh = Mesh::new(launcher()).unwrap();
    let (links, hosts) = network::hosts(NAMES.len() as u8, 1, mesh.folder()).await.unwrap();
    for (name, host) in NAMES.into_iter().zip(hosts) {
        mesh.add(spec(name)).unwrap().place(host);
    }
    mesh.node(0).start(&Start::New).await.unwrap();
    guarded(mesh.nodes()[0].import(fixture(), Some(MODEL))).await.unwrap();
    let invite = mesh.invite(2).await.unwrap();
    for index in [1, 2] {
        mesh.node(index).start(&Start::Join(invite.clone())).await.unwrap();
    }
    for index in 0..NAMES.len() {
        let whole = |status: &StatusDocument| status.replicas_min == 3 && status.nodes.iter().all(|node| node.voter);
        until(&mut mesh, index, "three voters, and the whole model on each", whole).await;
    }
    let before = answer(&mesh, CUT).await;

    links.lock().cut_off(&[CUT]);
    let elected = |status: &StatusDocument| {
        let leads = status.nodes.iter().find(|node| Some(node.node_id) == status.leader);
        leads.is_some_and(|node| node.name != NAMES[CUT])
    };
    let majority = until(&mut mesh, OTHER, "a leader among the others", elected).await;
    for _ in 0..INVITES {
        coel_at(&mesh.nodes()[OTHER].data(), ["invite"]).await.printed();
    }
    until(&mut mesh, CUT, "no leader", |status| status.leader.is_none()).await;
    coel_at(&mesh.nodes()[CUT].data(), ["invite"])
        .await
        .refused(1, &["cannot be reached, and changes to the mesh need 1 of them"]);
    // Both sides serve with the last placement.
    assert_eq!((answer(&mesh, CUT).await, answer(&mesh, OTHER).await), (before.clone(), before));

    // After the partition heals, the node catches up without an election.
    links.lock().cut_off(&[]);
    let agreed = until(&mut mesh, CUT, "a leader", |status| status.leader.is_some()).await;
    assert_eq!((agreed.leader, agreed.term), (majority.leader, majority.term));
    let ahead = mesh.nodes()[OTHER].status().await.unwrap();
    let whole = |status: &StatusDocument| status.applied >= ahead.applied && status.warnings.is_empty();
    until(&mut mesh, CUT, "it has caught up with the others", whole).await;
    for _ in 0..INVITES {
        coel_at(&mesh.nodes()[CUT].data(), ["invite"]).await.printed();
    }
    assert_eq!(mesh.nodes()[OTHER].status().await.unwrap().term, majority.term);
}
