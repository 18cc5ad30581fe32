//! After a clean shutdown, a request makes a node that has the weights take over.

use std::time::{Duration, Instant};

use coel_testnet::ask;

use crate::precision::{all_serve, is_settled};
use crate::support::{MODEL, QUESTION, mesh, turn, until};

/// The leader's wait for an absent member. It starts after the stop does, so an earlier answer has not waited for it.
const AWAITED_FOR: Duration = Duration::from_secs(30);

#[tokio::test]
async fn the_importer_takes_over_from_a_stopped_node_without_waiting_for_it() {
    let _turn = turn().await;
    let (mut mesh, _, _) = mesh(2, 60).await;
    let api = until(&mut mesh, 0, "both serve", |status| all_serve(status, 2)).await.api;
    let stopping = Instant::now();
    assert!(mesh.node(1).stop().await);
    let answer = ask::chat(&api, MODEL, QUESTION, |_| ()).await.unwrap();
    let waited = stopping.elapsed();
    assert!(waited < AWAITED_FOR, "the answer took {waited:?}");
    until(&mut mesh, 0, "it serves alone", |status| {
        status.readiness.ready && is_settled(status) && status.own.experts == status.placement.len()
    })
    .await;
    assert_eq!(answer.text, "The capital of France is Paris.");
}
