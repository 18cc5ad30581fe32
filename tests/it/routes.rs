//! Requests are routed to the best complete copy of the model in the mesh.

use coel_store::{Precision, Split};
use coel_testnet::ask::{Transcript, local_client};
use coel_testnet::cluster::client::Client;
use coel_testnet::cluster::layout::Route;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::{NodeSpec, Start};
use coel_testnet::cluster::stages::{self, Goal, MODEL};
use coel_testnet::{Prompts, Shares};
use serde_json::{Value, json};

use crate::support::{fixture, turn};

async fn mesh(nodes: Vec<NodeSpec>) -> (Mesh, Vec<Client>) {
    let (mesh, _) = crate::stages::mesh(&fixture(), Split::Auto, nodes, Goal::SERVING).await;
    let clients = mesh.nodes().iter().map(|node| Client::of(node).unwrap()).collect();
    (mesh, clients)
}

fn node(name: &str, kv_tokens: usize, flags: &[&str]) -> NodeSpec {
    let shares = Shares::of(&fixture(), Precision::Exact, kv_tokens).unwrap();
    let mut spec = stages::spec(name, 2 * shares.whole(), &shares);
    spec.flags.extend(flags.iter().map(Into::into));
    spec
}

fn request(prompt: &[u32], max_tokens: usize) -> Value {
    json!({"model": MODEL, "prompt": prompt, "max_tokens": max_tokens, "seed": 1, "ignore_eos": true, "logprobs": 2})
}

#[track_caller]
fn assert_ran_on(reply: &Transcript, node: &str) {
    assert!(Route::of_usage(&reply.usage).uses(node), "{}", reply.usage);
}

#[tokio::test]
async fn a_request_that_does_not_fit_its_node_gets_the_same_tokens_from_a_peer() {
    let _turn = turn().await;
    // The laptop's F32 KV cache makes its own copy the most precise, so every request that fits there starts there.
    let client = NodeSpec { memory_bytes: 0, ..node("client", 128, &[]) };
    let (_mesh, clients) = mesh(vec![node("desk", 1024, &[]), node("laptop", 128, &["--kv", "f32"]), client]).await;
    let mut prompts = Prompts::of(&fixture()).unwrap();
    let long = request(&prompts.take(300), 40);
    let expected = clients[0].complete(long.clone()).await.unwrap();
    for client in &clients[1..] {
        let reply = client.complete(long.clone()).await.unwrap();
        assert_ran_on(&reply, "desk");
        assert_eq!((reply.first_difference(&expected), reply.cached_tokens()), (None, 288));
    }
    for (max_tokens, node, failovers) in [(20, "laptop", 0), (40, "desk", 1)] {
        let reply = clients[1].complete(request(&prompts.take(100), max_tokens)).await.unwrap();
        assert_ran_on(&reply, node);
        assert_eq!((reply.failovers(), &reply.usage["completion_tokens"]), (failovers, &json!(max_tokens)));
    }
    let refusal = format!("{:#}", clients[1].complete(request(&prompts.take(1024), 1)).await.unwrap_err());
    assert!(refusal.contains("1024 tokens in this mesh"), "{refusal}");
}

#[tokio::test]
async fn a_slow_node_routes_to_a_fast_peer_whenever_the_peer_is_up() {
    let _turn = turn().await;
    let nodes = [("laptop", "emulated:100:10000"), ("desk", "emulated:1000:100000")];
    let (mut mesh, clients) = mesh(nodes.map(|(name, device)| node(name, 1024, &["--device", device])).into()).await;
    let mut prompts = Prompts::of(&fixture()).unwrap();
    for client in &clients {
        assert_ran_on(&client.complete(request(&prompts.take(8), 4)).await.unwrap(), "desk");
    }
    let mut reply = clients[0].start(request(&prompts.take(8), 1000));
    assert!(reply.receives(4).await);
    mesh.node(1).kill();
    while clients[0].metrics().await.unwrap().get("coel_stage_failovers_total").unwrap() == 0.0 {
        assert!(reply.receives(reply.received() + 1).await, "the reply continues on the laptop");
    }
    mesh.node(1).start(&Start::Again).await.unwrap();
    let desk = Client::of(&mesh.nodes()[1]).unwrap();
    while desk.metrics().await.unwrap().get("coel_stage_positions_computed_total").unwrap() == 0.0 {
        assert!(reply.receives(reply.received() + 1).await, "the reply moves back to the desk");
    }
}

#[tokio::test]
async fn a_joiner_serves_a_request_that_arrives_before_it_has_the_log() {
    let _turn = turn().await;
    let (mut mesh, _) = mesh(vec![crate::support::spec("desk")]).await;
    let invite = mesh.invite(1).await.unwrap();
    // The API's port is bound before the node joins, so a request can wait in its backlog.
    let api = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let laptop = NodeSpec { flags: vec!["--api".into(), api.to_string().into()], ..crate::support::spec("laptop") };
    let client = local_client().build().unwrap();
    let first_reply = async {
        loop {
            let post = client.post(format!("http://{api}/v1/completions")).header("content-type", "application/json");
            match post.body(request(&[5, 6, 7], 2).to_string()).send().await {
                Err(error) if error.is_connect() => tokio::time::sleep(std::time::Duration::from_millis(5)).await,
                reply => return reply.unwrap(),
            }
        }
    };
    let ((), reply) = tokio::join!(async { mesh.join(vec![laptop], &invite).await.unwrap() }, first_reply);
    let status = reply.status();
    assert_eq!(status, 200, "{:?}", reply.text().await);
}
