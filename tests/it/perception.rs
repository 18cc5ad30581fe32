//! Outside load: peers see it, and expert calls go to the idle replica.

use coel_node::control::Request;
use coel_node::service::ModelInfo;
use coel_node::status::Status;
use coel_store::Split;
use coel_testnet::ask;
use coel_testnet::mesh::Mesh;

use crate::precision::is_settled;
use crate::support::{MODEL, QUESTION, exclusive_turn, fixture, get, guarded, launcher, sized, spec, until};

const HOME: usize = 2;

async fn rows_served(mesh: &Mesh, host: usize) -> u64 {
    let (_, metrics) = get(&format!("{}/metrics", mesh.nodes()[host].api().unwrap())).await;
    metrics.lines().find_map(|line| line.strip_prefix("coel_rows_served_total ")?.parse().ok()).unwrap()
}

/// The home's reply, and the rows that each of the two hosts computed for it.
async fn chat(mesh: &Mesh) -> (String, [u64; 2]) {
    let before = [rows_served(mesh, 0).await, rows_served(mesh, 1).await];
    let reply = ask::chat(&mesh.nodes()[HOME].api().unwrap(), MODEL, QUESTION, |_| ()).await.unwrap();
    (reply.text, [rows_served(mesh, 0).await - before[0], rows_served(mesh, 1).await - before[1]])
}

#[tokio::test]
async fn calls_avoid_the_host_that_gossips_load_and_the_reply_stays_the_same() {
    let _turn = exclusive_turn().await;
    // Force the expert split, whose calls choose among replicas.
    let mut mesh = Mesh::new(launcher().with_split(Split::Experts)).unwrap();
    mesh.create(spec("a")).await.unwrap();
    let invite = mesh.invite(2).await.unwrap();
    mesh.join(vec![spec("b")], &invite).await.unwrap();
    let import = Request::Import { dir: fixture(), name: Some(MODEL.into()) };
    let _: ModelInfo = guarded(mesh.nodes()[0].ask(&import, |_, _, _| ())).await.unwrap();
    mesh.join(vec![sized("home", 0)], &invite).await.unwrap();
    let is_replicated = |status: &Status| status.readiness.ready && is_settled(status) && status.replicas_min == 2;
    until(&mut mesh, HOME, "two replicas of every expert", is_replicated).await;
    // Until its trunk is loaded, the home hands whole requests to a host and makes no expert calls.
    until(&mut mesh, HOME, "the home has loaded its trunk", |status| {
        status.own.ledger.is_some_and(|it| it.trunk_bytes > 0)
    })
    .await;
    let (expected, _) = chat(&mesh).await;

    for (busy, idle) in [(0, 1), (1, 0)] {
        let (name, file) = (mesh.nodes()[busy].name().to_owned(), mesh.nodes()[busy].data().join("load.json"));
        let sees = |headroom: (f64, f64)| {
            let name = name.clone();
            move |status: &Status| {
                status
                    .nodes
                    .iter()
                    .any(|node| node.name == name && node.memory_headroom.zip(node.compute_headroom) == Some(headroom))
            }
        };
        std::fs::write(&file, r#"{"memory": 0.2, "compute": 0}"#).unwrap();
        until(&mut mesh, HOME, "the load is gossiped", sees((0.2, 0.0))).await;
        let (reply, rows) = chat(&mesh).await;
        assert_eq!(reply, expected);
        // Some rows of a long prompt may still go to the busy host.
        assert!(rows[idle] > 2 * rows[busy], "{name} is busy: {rows:?}");
        std::fs::remove_file(&file).unwrap();
        until(&mut mesh, HOME, "the load has ended", sees((1.0, 1.0))).await;
    }
}
