//! After a clean shutdown, a request makes a node that has the weights take over.
//!
//! The planner's tests, which control the clock, check that the request ends the wait for the stopped node.

use coel_testnet::ask;

use crate::precision::{all_serve, is_settled};
use crate::support::{MODEL, QUESTION, mesh, turn, until};

#[tokio::test]
async fn the_importer_takes_over_from_a_stopped_node_for_a_request() {
    let _turn = turn().await;
    let (mut mesh, _, _) = mesh(2, 60).await;
    let api = until(&mut mesh, 0, "both serve", |status| all_serve(status, 2)).await.api;
    assert!(mesh.node(1).stop().await);
    let answer = ask::chat(&api, MODEL, QUESTION, |_| ()).await.unwrap();
    until(&mut mesh, 0, "it serves alone", |status| {
        status.readiness.ready && is_settled(status) && status.own.experts == status.placement.len()
    })
    .await;
    assert_eq!(answer.text, "The capital of France is Paris.");
}
