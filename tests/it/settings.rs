//! Mesh settings: the replica count and the precision freeze are agreed through the log and survive a restart.

use coel_node::monitor::status::StatusDocument;
use coel_testnet::cluster::node::Start;
use serde_json::{Value, json};

use crate::precision::is_settled;
use crate::support::{MODEL, add_members, coel_at, fixture, guarded, lone_node, spec, turn, until};

/// Whether the three nodes serve exactly `count` replicas of every expert.
fn has_replicas(count: usize) -> impl Fn(&StatusDocument) -> bool {
    move |status| {
        status.nodes.len() == 3
            && is_settled(status)
            && !status.placement.is_empty()
            && status.placement.values().all(|hosts| hosts.len() == count)
    }
}

#[tokio::test]
async fn replicas_and_the_freeze_apply_to_the_mesh_and_survive_a_restart() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    let a = mesh.nodes()[0].data();
    assert_eq!(coel_at(&a, ["model", "replicas"]).await.printed(), "2");
    for count in ["0", "17", "1000", "-1", "two"] {
        coel_at(&a, ["model", "replicas", count]).await.refused(2, &[count, "between 1 and 16"]);
    }
    coel_at(&a, ["model", "precision", "--freeze"]).await.refused(1, &["no experts are placed", "import a model"]);
    let early = coel_at(&a, ["model", "replicas", "3"]).await;
    assert!(early.printed() == "3" && early.stderr.contains("Only 1 node can compute"), "{early:#?}");

    guarded(mesh.nodes()[0].import(fixture(), Some(MODEL))).await.unwrap();
    add_members(&mut mesh, [spec("b"), spec("c")]).await;
    let (b, c) = (mesh.nodes()[1].data(), mesh.nodes()[2].data());
    until(&mut mesh, 1, "three replicas of each expert", has_replicas(3)).await;

    assert_eq!(coel_at(&b, ["model", "precision", "--freeze"]).await.printed(), "auto (frozen)");
    coel_at(&b, ["model", "precision", "q4"]).await.refused(1, &["frozen", "--unfreeze"]);
    coel_at(&b, ["model", "precision", "q4", "--freeze"]).await.refused(2, &["--freeze"]);
    let lowered = coel_at(&b, ["model", "replicas", "1"]).await;
    assert_eq!((lowered.printed(), lowered.stderr.as_str()), ("1", ""));
    until(&mut mesh, 2, "one replica of each expert", has_replicas(1)).await;

    (0..3).for_each(|index| mesh.node(index).kill());
    for index in 0..3 {
        mesh.node(index).wait_end().await;
        mesh.node(index).start(&Start::Again).await.unwrap();
    }
    until(&mut mesh, 2, "one replica after the restart", |status| status.leader.is_some() && has_replicas(1)(status))
        .await;
    let shown = async |setting| -> Value { coel_at(&c, ["model", setting, "--json"]).await.json() };
    assert_eq!(shown("replicas").await, json!({"replicas": 1, "nodes": 3, "auto": false}));
    assert_eq!(shown("precision").await, json!({"bounds": "auto", "preference": "exact", "frozen": true}));

    assert_eq!(coel_at(&c, ["model", "precision", "--unfreeze"]).await.printed(), "auto");
    coel_at(&c, ["model", "precision", "q8.."]).await.printed();
    coel_at(&c, ["model", "replicas", "3"]).await.printed();
    until(&mut mesh, 0, "three replicas again", has_replicas(3)).await;

    assert_eq!(coel_at(&c, ["model", "replicas", "auto"]).await.printed(), "2");
    assert_eq!(shown("replicas").await, json!({"replicas": 2, "nodes": 3, "auto": true}));
}

#[tokio::test]
async fn a_command_right_after_a_join_waits_for_the_log() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    coel_at(&mesh.nodes()[0].data(), ["model", "replicas", "3"]).await.printed();
    let invite = mesh.invite(3).await.unwrap();
    for (index, name) in [(1, "b"), (2, "c"), (3, "d")] {
        mesh.join(vec![spec(name)], &invite).await.unwrap();
        assert_eq!(coel_at(&mesh.nodes()[index].data(), ["model", "replicas"]).await.printed(), "3");
    }
}
