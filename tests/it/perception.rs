//! Outside load: peers see it, and expert calls go to the idle replica.

use std::time::Duration;

use coel_node::control::Request;
use coel_node::service::ModelInfo;
use coel_node::status::Status;
use coel_store::Split;
use coel_testnet::mesh::Mesh;

use crate::precision::is_settled;
use crate::stages::client;
use crate::support::{MODEL, continue_tokens, exclusive_turn, fixture, guarded, launcher, sized, spec, until};

const HOME: usize = 2;
/// The age at which a home forgets a host's measured speed.
const SPEEDS_EXPIRE: Duration = Duration::from_secs(2);
/// The time for which a home avoids a host after a timeout.
const COOL_DOWN: Duration = Duration::from_secs(10);
/// A host without free CPU costs 27 ms more per call, so it is rightly preferred to one that is that much further away.
const EXTRA_ROUND_TRIP_MS_MAX: f64 = 10.0;

async fn metric(mesh: &Mesh, node: usize, name: &str) -> f64 {
    client(mesh, node).metrics().await.unwrap().get(name).unwrap()
}

async fn rows_served(mesh: &Mesh) -> [f64; 2] {
    [metric(mesh, 0, "coel_rows_served_total").await, metric(mesh, 1, "coel_rows_served_total").await]
}

/// The prompt is one token, because the many rows of a longer one would be shared with a busy host.
async fn reply(mesh: &Mesh) -> String {
    continue_tokens(&mesh.nodes()[HOME].api().unwrap(), &[5], 4, |_| ()).await.unwrap().text
}

/// A reply whose hosts were chosen by their gossiped load alone, and the rows that each host computed for it.
///
/// A home also weighs speeds, round trips and timeouts, which it measures, and which this machine's real load distorts.
async fn reply_by_gossip(mesh: &Mesh, idle: usize) -> (String, [f64; 2]) {
    let failed_calls = async || metric(mesh, HOME, "coel_expert_calls_failed_total").await;
    let is_near = async || {
        let status = mesh.nodes()[HOME].status().await.unwrap();
        let [idle_ms, busy_ms] = [idle, 1 - idle].map(|host| {
            let name = mesh.nodes()[host].name();
            status.nodes.iter().find(|node| node.name == name).unwrap().rtt_ms.unwrap_or_default()
        });
        idle_ms < busy_ms + EXTRA_ROUND_TRIP_MS_MAX
    };
    let mut failed_before = 0.0;
    loop {
        tokio::time::sleep(SPEEDS_EXPIRE).await;
        let before = rows_served(mesh).await;
        let was_near = is_near().await;
        let text = reply(mesh).await;
        let failed = failed_calls().await;
        if failed > failed_before {
            failed_before = failed;
            tokio::time::sleep(COOL_DOWN).await;
        } else if was_near && is_near().await {
            let after = rows_served(mesh).await;
            return (text, [0, 1].map(|host| after[host] - before[host]));
        }
    }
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
    let expected = reply(&mesh).await;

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
        let (reply, rows) = guarded(reply_by_gossip(&mesh, idle)).await;
        assert_eq!(reply, expected);
        assert!(rows[idle] > 2.0 * rows[busy], "{name} is busy: {rows:?}");
        std::fs::remove_file(&file).unwrap();
        until(&mut mesh, HOME, "the load has ended", sees((1.0, 1.0))).await;
    }
}
