//! Cached pages outlive moves of experts and changes of the precision plan.

use coel_node::monitor::status::StatusDocument;
use coel_store::{Precision, Split};
use coel_testnet::Prompts;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::Start;
use coel_testnet::cluster::stages::{self, Goal, MODEL};
use serde_json::json;

use crate::stages::{client, mesh, shares};
use crate::support::{add_members, coel_at, fixture, turn, until, with_flags};

/// Sends `prompt` to the first node, and checks its cached tokens and those of them that are from an earlier plan.
async fn check(mesh: &mut Mesh, prompt: &[u32], expected: [u64; 2], step: &str) {
    let reply = client(mesh, 0).complete(json!({ "model": MODEL, "prompt": prompt, "max_tokens": 2 })).await.unwrap();
    let earlier = reply.usage["coel"]["cached_tokens_earlier_plan"].as_u64().unwrap_or(0);
    assert_eq!([reply.cached_tokens(), earlier], expected, "{step}: {}\n{}", reply.usage, mesh.last_words().await);
}

/// Runs `coel model precision`, and waits until both stages serve all experts at `precision`.
async fn set_precision(mesh: &mut Mesh, argument: &str, precision: Precision) {
    // The command returns once its own node has applied the change.
    for node in mesh.nodes() {
        coel_at(&node.data(), ["model", "precision", argument]).await.printed();
    }
    let is_served =
        |status: &StatusDocument| status.placement.values().flatten().all(|it| it.serves == Some(precision));
    until(mesh, 0, argument, is_served).await;
    stages::wait_for(mesh, Goal::STAGED).await.unwrap();
}

#[tokio::test]
async fn two_stages_continue_a_chat_on_an_earlier_plans_pages_unless_frozen() {
    let _turn = turn().await;
    // Beside a Q4 trunk, Q8 experts add far less than a quarter to the predicted KL.
    let nodes = ["a", "b"].map(|name| with_flags(name, &["--trunk=q4"]));
    let (mut mesh, _) = mesh(&fixture(), Split::Layers, nodes.into(), Goal::STAGED).await;
    let chat = Prompts::of(&fixture()).unwrap().take(300);
    set_precision(&mut mesh, "q8", Precision::Q8).await;
    check(&mut mesh, &chat[..100], [0, 0], "cold").await;
    set_precision(&mut mesh, "auto", Precision::Exact).await;
    check(&mut mesh, &chat[..200], [96, 96], "under a new plan").await;
    check(&mut mesh, &chat, [192, 192], "on top of the old plan's pages").await;

    (0..2).for_each(|node| mesh.node(node).terminate());
    for node in 0..2 {
        assert!(mesh.node(node).wait_end().await.is_some());
    }
    for node in 0..2 {
        mesh.node(node).start(&Start::Again).await.unwrap();
    }
    stages::wait_for(&mut mesh, Goal::STAGED).await.unwrap();
    check(&mut mesh, &chat, [288, 288], "after a restart").await;

    set_precision(&mut mesh, "--freeze", Precision::Exact).await;
    check(&mut mesh, &chat[..100], [0, 0], "frozen").await;
    set_precision(&mut mesh, "--unfreeze", Precision::Exact).await;
    check(&mut mesh, &chat[..100], [96, 0], "the present plan's pages come first").await;
    set_precision(&mut mesh, "exact", Precision::Exact).await;
    check(&mut mesh, &chat, [96, 0], "outside the bounds").await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn pages_stay_exact_when_their_experts_move_to_another_host() {
    let _turn = turn().await;
    let shares = shares(&fixture());
    let [a, b, c] = ["a", "b", "c"].map(|name| stages::spec(name, shares.percent(70), &shares));
    let (mut mesh, _) = mesh(&fixture(), Split::Experts, vec![a, b], Goal::SERVING).await;
    let prompt = Prompts::of(&fixture()).unwrap().take(100);
    check(&mut mesh, &prompt, [0, 0], "cold").await;
    add_members(&mut mesh, [c]).await;
    stages::wait_for(&mut mesh, Goal::SERVING).await.unwrap();
    coel_at(&mesh.nodes()[1].data(), ["leave"]).await.printed();
    until(&mut mesh, 0, "b has left", |status| status.nodes.len() == 2 && status.readiness.ready).await;
    check(&mut mesh, &prompt, [96, 0], "on another host").await;
}
