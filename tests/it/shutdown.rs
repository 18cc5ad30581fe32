//! A clean shutdown is announced, so a node that has the weights takes over without a grace period.

use coel_testnet::ask;

use crate::precision::{all_serve, is_settled};
use crate::support::{MODEL, QUESTION, mesh, turn, until};

#[tokio::test]
async fn the_importer_takes_over_from_a_stopped_node_without_waiting_for_it() {
    let _turn = turn().await;
    let (mut mesh, _, _) = mesh(2, 60).await;
    let api = until(&mut mesh, 0, "both serve", |status| all_serve(status, 2)).await.api;
    assert!(mesh.node(1).stop().await);
    ask::chat(&api, MODEL, QUESTION, |_| ()).await.unwrap();
    until(&mut mesh, 0, "it serves alone", |status| {
        status.readiness.ready && is_settled(status) && status.own.experts == status.placement.len()
    })
    .await;
    let log = std::fs::read_to_string(mesh.nodes()[0].log()).unwrap();
    assert!(!log.contains("waiting for members"), "{log}");
}
