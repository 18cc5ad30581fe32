//! Shared matmuls between real nodes. The bundled model is too small to gain from them, so shares are drawn at random.

use coel_store::Split;
use coel_testnet::ask::Transcript;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::stages::{Goal, MODEL, spec};
use serde_json::{Value, json};

use crate::stages::{alone, assert_same, client, mesh, shares};
use crate::support::{coel_at, fixture, turn};

fn request(first_token: u32) -> Value {
    json!({
        "model": MODEL, "prompt": [first_token, 20, 30], "max_tokens": 48, "temperature": 0, "ignore_eos": true,
        "logprobs": 2,
    })
}

fn helpers(reply: &Transcript) -> &Value {
    &reply.usage["coel"]["helpers"]
}

async fn parts_served(mesh: &Mesh, node: usize) -> f64 {
    client(mesh, node).metrics().await.unwrap().get("coel_matmul_parts_served_total").unwrap()
}

#[tokio::test]
async fn an_idle_peer_helps_and_its_loss_costs_no_token() {
    let _turn = turn().await;
    let model = fixture();
    let shares = shares(&model);
    let mut nodes = Vec::from(["home", "idle", "private"].map(|name| spec(name, 2 * shares.whole(), &shares)));
    nodes.iter_mut().for_each(|node| node.env.push(("COEL_TEST_RANDOM_SHARES".into(), "1".into())));
    nodes[2].flags.push("--share-matmuls=off".into());
    let ((mut mesh, _), alone) = tokio::join!(mesh(&model, Split::Auto, nodes, Goal::SERVING), alone(&model));
    let [home, reference] = [client(&mesh, 0), client(&alone, 0)];

    // The first reply may end before the peer has agreed.
    let mut first_tokens = 10..60;
    let helped = loop {
        let body = request(first_tokens.next().expect("no reply had a helper"));
        let reply = home.complete(body.clone()).await.unwrap();
        assert_same(&reply, &reference.complete(body).await.unwrap());
        if !helpers(&reply).is_null() {
            break reply;
        }
    };
    assert_eq!(helpers(&helped), &json!(["idle"]));
    let status = coel_at(&mesh.nodes()[0].data(), ["status"]).await;
    assert!(status.printed().lines().any(|line| line.starts_with("helpers   idle ")), "{}", status.printed());

    assert_eq!(helpers(&client(&mesh, 2).complete(request(70)).await.unwrap()), &Value::Null);
    assert!(parts_served(&mesh, 1).await > 0.0);
    assert_eq!(parts_served(&mesh, 2).await, 0.0);

    let mut streaming = home.start(request(80));
    assert!(streaming.receives(4).await);
    mesh.node(1).suspend();
    assert!(streaming.receives(16).await);
    mesh.node(1).kill();
    let survived = streaming.finish().await.unwrap();
    assert_same(&survived, &reference.complete(request(80)).await.unwrap());
    assert_eq!(survived.usage["coel"]["failovers"], 0);
}
