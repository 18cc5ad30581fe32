//! Outside load: peers see it, and expert calls go to the idle replica.

use coel_node::monitor::status::StatusDocument;
use coel_store::Split;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::NodeSpec;

use crate::precision::is_settled;
use crate::stages::client;
use crate::support::{MODEL, continue_tokens, exclusive_turn, fixture, guarded, launcher, sized, spec, until};

const HOME: usize = 2;

/// A home that ignores measured speeds and round trips, which this machine's real load distorts.
fn home() -> NodeSpec {
    let mut home = sized("home", 0);
    home.env.push(("COEL_TEST_EQUAL_HOSTS".into(), "1".into()));
    home
}

async fn rows_served(mesh: &Mesh, host: usize) -> f64 {
    client(mesh, host).metrics().await.unwrap().get("coel_rows_served_total").unwrap()
}

/// The prompt is one token, because the many rows of a longer one would be shared with a busy host.
async fn reply(mesh: &Mesh) -> String {
    continue_tokens(&mesh.nodes()[HOME].api().unwrap(), &[5], 4, |_| ()).await.unwrap().text
}

#[tokio::test]
async fn calls_avoid_the_host_that_gossips_load_and_the_reply_stays_the_same() {
    let _turn = exclusive_turn().await;
    // Force the expert split, whose calls choose among replicas.
    let mut mesh = Mesh::new(launcher().with_split(Split::Experts)).unwrap();
    mesh.create(spec("a")).await.unwrap();
    let invite = mesh.invite(2).await.unwrap();
    mesh.join(vec![spec("b")], &invite).await.unwrap();
    guarded(mesh.nodes()[0].import(fixture(), Some(MODEL))).await.unwrap();
    mesh.join(vec![home()], &invite).await.unwrap();
    let is_replicated =
        |status: &StatusDocument| status.readiness.ready && is_settled(status) && status.replicas_min == 2;
    until(&mut mesh, HOME, "two replicas of every expert", is_replicated).await;
    // Until its trunk is loaded, the home hands whole requests to a host and makes no expert calls.
    until(&mut mesh, HOME, "the home has loaded its trunk", |status| {
        status.own.ledger.is_some_and(|it| it.trunk_bytes > 0)
    })
    .await;
    let expected = reply(&mesh).await;

    for (busy, idle) in [(0, 1), (1, 0)] {
        let (name, file) = (mesh.nodes()[busy].name().to_owned(), mesh.nodes()[busy].data().join("load.json"));
        let sees = |headroom: (f64, f64)| {
            let name = name.clone();
            move |status: &StatusDocument| {
                status
                    .nodes
                    .iter()
                    .any(|node| node.name == name && node.memory_headroom.zip(node.compute_headroom) == Some(headroom))
            }
        };
        std::fs::write(&file, r#"{"memory": 0.2, "compute": 0}"#).unwrap();
        until(&mut mesh, HOME, "the load is gossiped", sees((0.2, 0.0))).await;
        let before = [rows_served(&mesh, 0).await, rows_served(&mesh, 1).await];
        assert_eq!(reply(&mesh).await, expected);
        let rows = [rows_served(&mesh, 0).await - before[0], rows_served(&mesh, 1).await - before[1]];
        assert!(rows[idle] > 2.0 * rows[busy], "{name} is busy: {rows:?}");
        std::fs::remove_file(&file).unwrap();
        until(&mut mesh, HOME, "the load has ended", sees((1.0, 1.0))).await;
    }
}
