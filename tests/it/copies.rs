//! Cloning a running node's data folder: the clone exits with the reason, and the mesh is unaffected.

use coel_node::monitor::status::StatusDocument;
use coel_testnet::cluster::node::Start;
use coel_testnet::faults::disk::copy_folder;

use crate::support::{add_members, lone_node, spec, turn, until};

fn warns(status: &StatusDocument) -> bool {
    status.warnings.iter().any(|warning| warning.contains("two processes run as a"))
}

#[tokio::test]
async fn clone_of_the_only_voter_exits_and_the_mesh_continues() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    add_members(&mut mesh, [spec("b")]).await;
    until(&mut mesh, 1, "both know the leader", |status| status.nodes.len() == 2 && status.leader.is_some()).await;

    // Restarting on the same folder, even after a kill, causes no warning.
    mesh.node(0).kill();
    mesh.node(0).start(&Start::Again).await.unwrap();
    until(&mut mesh, 0, "the leader is back", |status| status.leader == Some(status.node_id)).await;
    mesh.invite(1).await.unwrap();
    let before = until(&mut mesh, 1, "the leader is known", |status| status.leader.is_some()).await;
    assert!(!warns(&before), "{:?}", before.warnings);

    let original = mesh.nodes()[0].data();
    let node = mesh.add(spec("copy")).unwrap();
    copy_folder(&original, &node.data()).unwrap();
    // The copy does not know the original's current address, so only the other member can detect the duplicate.
    std::fs::remove_file(node.data().join("listening.json")).unwrap();
    // The start may fail, because the copy can exit before it answers a status request.
    let _ = node.start(&Start::Again).await;
    let ended = node.wait_end().await.expect("it ends by itself");
    assert_eq!(ended.code(), Some(1), "{}", node.tail());
    let said = node.tail();
    for part in ["another process runs with the identity of this node", "coel join INVITE", &before.nodes[0].peer_id] {
        assert!(said.contains(part), "no {part:?} in {said}");
    }

    // The original still writes, and the other member follows it.
    assert!(mesh.node(0).is_running());
    mesh.invite(1).await.unwrap();
    let leader = mesh.nodes()[0].status().await.unwrap();
    let follower = until(&mut mesh, 1, "the write arrives", |status| status.applied >= leader.applied).await;
    assert_eq!(
        (leader.term, &leader.leader, &leader.state_hash),
        (follower.term, &follower.leader, &follower.state_hash)
    );
    assert!(warns(&follower), "{:?}", follower.warnings);

    // The clone exits on a restart too.
    let node = mesh.node(2);
    let _ = node.start(&Start::Again).await;
    assert_eq!(node.wait_end().await.and_then(|ended| ended.code()), Some(1));
    assert!(mesh.node(0).is_running());
    mesh.invite(1).await.unwrap();
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn the_copy_of_the_only_node_does_not_start_while_the_original_runs() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    // `listening.json` is written once the node knows all its interfaces.
    until(&mut mesh, 0, "the node leads", |status| status.leader == Some(status.node_id)).await;
    let original = mesh.nodes()[0].data();
    let copy = mesh.add(spec("copy")).unwrap();
    copy_folder(&original, &copy.data()).unwrap();
    assert!(copy.start(&Start::Again).await.is_err(), "it must not run");
    let said = copy.tail();
    assert!(said.contains("another process runs with the identity of this node"), "{said}");

    // Once the original has stopped, the clone can replace it.
    mesh.node(0).stop().await;
    mesh.node(1).start(&Start::Again).await.unwrap();
    until(&mut mesh, 1, "the copy leads", |status| status.leader == Some(status.node_id)).await;
}
