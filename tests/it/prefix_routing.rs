//! Requests are routed to the node that has cached their prefix, and cache files move with their layers.

use coel_store::Split;
use coel_testnet::Prompts;
use coel_testnet::ask::Transcript;
use coel_testnet::cluster::layout::Route;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::{NodeSpec, Start};
use coel_testnet::cluster::stages::{self, Goal, MODEL, spec};
use serde_json::json;

use crate::cache_commands::stored_tokens;
use crate::stages::{assert_same, client, mesh, shares};
use crate::support::{add_members, eventually, fixture, turn};

async fn ask(mesh: &Mesh, node: usize, prompt: &[u32]) -> Transcript {
    let body = json!({
        "model": MODEL, "prompt": prompt, "max_tokens": 4, "temperature": 0, "ignore_eos": true, "logprobs": 2,
    });
    client(mesh, node).complete(body).await.unwrap()
}

/// Repeats a prompt, checks that all of its full pages were cached, and returns its route.
async fn resume(mesh: &mut Mesh, node: usize, prompt: &[u32], expected: &Transcript, step: &str) -> Route {
    let reply = ask(mesh, node, prompt).await;
    assert_same(&reply, expected);
    assert_eq!(reply.cached_tokens(), 288, "{step}: {}\n{}", reply.usage, mesh.last_words().await);
    Route::of_usage(&reply.usage)
}

/// Stops all nodes at once, and starts them again.
async fn restart(mesh: &mut Mesh) {
    let nodes = 0..mesh.nodes().len();
    nodes.clone().for_each(|node| mesh.node(node).terminate());
    for node in nodes.clone() {
        assert!(mesh.node(node).wait_end().await.is_some());
    }
    for node in nodes {
        mesh.node(node).set_flags(by_layers("", 0).flags);
        mesh.node(node).start(&Start::Again).await.unwrap();
    }
    stages::wait_for(mesh, Goal::STAGED.at_once()).await.unwrap();
}

fn by_layers(name: &str, memory_bytes: u64) -> NodeSpec {
    let mut node = spec(name, memory_bytes, &shares(&fixture()));
    node.flags.push("--split=layers".into());
    node
}

#[tokio::test]
async fn a_prefix_is_found_from_another_node_after_restarts_and_under_a_new_layout() {
    let _turn = turn().await;
    let (model, shares) = (fixture(), shares(&fixture()));
    let nodes = ["a", "b"].map(|name| spec(name, 2 * shares.whole(), &shares)).into();
    let (mut mesh, _) = mesh(&model, Split::Auto, nodes, Goal::SERVING).await;
    let prompt = Prompts::of(&model).unwrap().take(300);
    let cold = ask(&mesh, 1, &prompt).await;
    // If the link looks slow, node a computes the reply itself, and can copy only what b has written by then.
    eventually(async || stored_tokens(&mesh).await.iter().sum::<u64>() >= 288).await;
    resume(&mut mesh, 0, &prompt, &cold, "from another node").await;

    let prompt = Vec::from_iter(prompt.into_iter().rev());
    let cold = ask(&mesh, 1, &prompt).await;
    add_members(&mut mesh, [by_layers("entry", shares.entry())]).await;
    stages::wait_for(&mut mesh, Goal::STAGED.at_once()).await.unwrap();
    let route = resume(&mut mesh, 2, &prompt, &cold, "after layers have moved").await;
    assert!(route.uses("a") && route.uses("b"), "{route:?}");

    restart(&mut mesh).await;
    assert_eq!(resume(&mut mesh, 1, &prompt, &cold, "after a restart").await, route);
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn in_the_expert_split_a_request_goes_to_the_peer_that_has_the_prefix() {
    let _turn = turn().await;
    let (model, shares) = (fixture(), shares(&fixture()));
    let nodes = [("a", "0"), ("b", "64MiB")].map(|(name, size)| {
        let mut node = spec(name, shares.percent(70), &shares);
        node.flags.extend(["--cache-disk", size].map(Into::into));
        node
    });
    let (mut mesh, _) = mesh(&model, Split::Experts, nodes.into(), Goal::SERVING).await;
    let mut prompts = Prompts::of(&model).unwrap();
    let (on_a, on_b) = (prompts.take(300), prompts.take(300));
    let (cold_a, cold_b) = (ask(&mesh, 0, &on_a).await, ask(&mesh, 1, &on_b).await);
    assert!(resume(&mut mesh, 1, &on_a, &cold_a, "in memory").await.uses("a"));

    // A request that opts out sends no hashes to b, so a does not learn that b has its prefix.
    let opted_out = json!({"model": MODEL, "prompt": prompts.take(300), "max_tokens": 1, "cache_disk": false});
    for node in [1, 0] {
        assert_eq!(client(&mesh, node).complete(opted_out.clone()).await.unwrap().cached_tokens(), 0);
    }

    assert!(mesh.node(1).stop().await);
    mesh.node(1).start(&Start::Again).await.unwrap();
    stages::wait_for(&mut mesh, Goal::SERVING).await.unwrap();
    assert!(resume(&mut mesh, 0, &on_b, &cold_b, "on disk").await.uses("b"));
}
