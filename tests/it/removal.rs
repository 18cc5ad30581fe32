//! Removing a member is deliberate, and the removed node can tell what happened and go on.

use coel_testnet::cluster::node::{NodeSpec, Start};
use coel_testnet::cluster::steps::import;
use coel_testnet::progress::Progress;

use crate::support::{MODEL, add_members, coel_at, fixture, guarded, lone_node, spec, turn, unloaded, until};

const EXPLANATION: [&str; 3] = ["guest removed it with `coel kick`", "coel join INVITE", "coel recover"];

#[cfg(target_os = "linux")]
#[tokio::test]
async fn kick_asks_before_it_loses_a_last_copy_and_the_kicked_node_can_recover() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    import(&mesh, fixture(), MODEL, &mut Progress::new()).await.unwrap();
    add_members(&mut mesh, [NodeSpec { memory_bytes: 0, ..spec("guest") }]).await;
    until(&mut mesh, 1, "the guest serves", |status| status.readiness.ready).await;
    let [owner, guest] = [0, 1].map(|index| mesh.nodes()[index].data());
    for name in ["app", "spare"] {
        coel_at(&owner, ["key", "add", name]).await.printed();
    }

    let declining = [("\n", "a was not removed")];
    let keeping_app = [("y\n", "Keep 'app'"), ("y\n", "Keep 'spare'"), ("\n", "Removed node a")];
    for (exchanges, code) in [(&declining[..], 1), (&keeping_app[..], 0)] {
        let mut kick = unloaded(["kick", "a", "--data"]);
        kick.arg(&guest);
        let mut terminal = crate::commands::Terminal::start(kick);
        let question = terminal.exchange("", "[y/N]").await;
        assert!(question.contains("last copy") && question.contains(MODEL), "{question}");
        for &(answer, outcome) in exchanges {
            terminal.exchange(answer, outcome).await;
        }
        assert_eq!(guarded(terminal.child.wait()).await.unwrap().code(), Some(code));
    }
    let keys = coel_at(&guest, ["key", "ls"]).await;
    assert!(keys.printed().contains("app") && !keys.printed().contains("spare"), "{keys:?}");

    // Exit code 2 keeps a service from retrying. Without its record, the node finds the removal in its log.
    assert_eq!(mesh.node(0).wait_end().await.unwrap().code(), Some(2), "{}", mesh.nodes()[0].tail());
    coel_at(&owner, ["up", "--require-mesh"]).await.refused(2, &EXPLANATION);
    for (command, code) in [("status", 1), ("invite", 1), ("restart", 2), ("ps", 0), ("ls", 0)] {
        let ended = coel_at(&owner, [command]).await;
        ended.refused(code, &EXPLANATION);
        assert!(!ended.stderr.contains("`coel up`") && !ended.stderr.contains("--detach"), "{ended:#?}");
    }
    let doctor = coel_at(&owner, ["doctor"]).await;
    doctor.refused(1, &["found a problem"]);
    let finding = doctor.stdout.lines().find(|line| line.starts_with("✗ node: ")).unwrap_or_default();
    assert!(EXPLANATION.iter().all(|words| finding.contains(words)), "{doctor:#?}");
    std::fs::remove_file(owner.join("removed.json")).unwrap();
    coel_at(&owner, ["up"]).await.refused(2, &EXPLANATION);

    coel_at(&owner, ["recover", "--yes"]).await.printed();
    coel_at(&owner, ["status"]).await.refused(1, &["start one with `coel up"]);
    mesh.node(0).start(&Start::Again).await.unwrap();
    until(&mut mesh, 0, "it serves its model alone", |status| status.readiness.ready && status.nodes.len() == 1).await;
}

#[tokio::test]
async fn a_removed_node_is_free_to_create_or_join_another_mesh() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    let former = mesh.nodes()[0].status().await.unwrap().mesh;
    let invite = mesh.invite(2).await.unwrap();
    mesh.join(vec![spec("b"), spec("c")], &invite).await.unwrap();
    let data = mesh.nodes()[0].data();
    for (index, name, members) in [(1, "b", 3), (2, "c", 2)] {
        until(&mut mesh, index, "it knows the members", |status| status.nodes.len() == members).await;
        coel_at(&data, ["kick", name]).await.printed();
        assert_eq!(mesh.node(index).wait_end().await.unwrap().code(), Some(2));
    }

    mesh.node(1).start(&Start::New).await.unwrap();
    let invite = coel_at(&mesh.nodes()[1].data(), ["invite"]).await.printed().to_owned();
    mesh.node(2).start(&Start::Join(invite)).await.unwrap();
    let joined = until(&mut mesh, 2, "two members", |status| status.nodes.len() == 2).await;
    assert_ne!(joined.mesh, former);
    for node in &mesh.nodes()[1..] {
        assert!(node.data().join(format!("log-of-{former}")).is_dir(), "its former log is kept");
    }
}
