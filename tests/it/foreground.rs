//! Tests which work is exempt from yielding the CPU to other programs, and how a busy machine is reported.
//!
//! `testnet/benchmarks/guest.py` measures the resulting CPU shares.

use coel_node::monitor::status::StatusDocument;
use coel_store::Split;
use coel_testnet::ask::local_client;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::NodeSpec;
use serde_json::{Value, json};

use crate::precision::is_settled;
use crate::support::{MODEL, QUESTION, add_members, coel_at, fixture, guarded, launcher, sized, turn, until};

/// Two nodes that each hold experts which the other lacks. The second gets `flags`.
async fn pair(flags: &[&str]) -> Mesh {
    let env = vec![("RUST_LOG".into(), "warn,coel_model::serve::yielding=debug".into())];
    let spec = |name: &str, flags: &[&str]| {
        let flags = ["--precision", "exact", "--trunk", "exact"].iter().chain(flags).map(Into::into).collect();
        NodeSpec { env: env.clone(), flags, ..sized(name, 70) }
    };
    let mut mesh = Mesh::new(launcher().with_split(Split::Experts)).unwrap();
    mesh.create(spec("a", &["--trust-proxy"])).await.unwrap();
    add_members(&mut mesh, [spec("b", flags)]).await;
    guarded(mesh.nodes()[0].import(fixture(), Some(MODEL))).await.unwrap();
    for node in 0..2 {
        let serves =
            |status: &StatusDocument| is_settled(status) && status.own.ledger.is_some_and(|it| it.trunk_bytes > 0);
        until(&mut mesh, node, "serving", |status| status.readiness.ready && serves(status)).await;
    }
    mesh
}

/// Asks the first node for 64 tokens, and returns the reply's `usage.coel`.
async fn ask(mesh: &Mesh, headers: &[(&str, &str)]) -> Value {
    let url = format!("{}/v1/completions", mesh.nodes()[0].api().unwrap());
    let request = local_client().build().unwrap().post(url);
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    let body = json!({ "prompt": QUESTION, "max_tokens": 64, "ignore_eos": true, "temperature": 0 });
    let reply: Value = guarded(async { request.json(&body).send().await?.json().await }).await.unwrap();
    assert_eq!(reply["usage"]["completion_tokens"], 64, "{reply}");
    reply["usage"]["coel"].clone()
}

fn has_seen_foreground(mesh: &Mesh) -> [bool; 2] {
    [0, 1].map(|node| std::fs::read_to_string(mesh.nodes()[node].log()).unwrap().contains("foreground work began"))
}

#[tokio::test]
async fn a_local_request_is_foreground_work_on_every_node_of_the_machine_and_a_forwarded_one_is_not() {
    let _turn = turn().await;
    let mesh = pair(&[]).await;
    ask(&mesh, &[("x-forwarded-for", "192.0.2.1")]).await;
    assert_eq!(has_seen_foreground(&mesh), [false; 2]);
    // Repeat the request, because the second node polls the first one's foreground beacon only every 50 ms.
    guarded(async {
        while has_seen_foreground(&mesh) != [true; 2] {
            ask(&mesh, &[]).await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_low_priority_node_always_yields_and_is_reported_when_busy() {
    let _turn = turn().await;
    // With an explicit priority, a node does not publish a foreground beacon, so its peer treats it as another machine.
    let mut mesh = pair(&["--priority", "low"]).await;
    let data = mesh.nodes()[0].data();
    assert_eq!(ask(&mesh, &[]).await["busy_nodes"], Value::Null);
    assert!(!coel_at(&data, ["status"]).await.printed().contains("slows replies"));

    std::fs::write(mesh.nodes()[1].data().join("load.json"), r#"{"compute": 0}"#).unwrap();
    let is_busy = |status: &StatusDocument| status.nodes.iter().any(|node| node.compute_headroom == Some(0.0));
    until(&mut mesh, 0, "the load is gossiped", is_busy).await;
    assert_eq!(ask(&mesh, &[]).await["busy_nodes"], json!(["b"]));
    let slow = "b is busy with other programs, which slows replies";
    assert!(coel_at(&data, ["status"]).await.printed().contains(slow));
    let chat = coel_at(&data, ["chat", QUESTION]).await;
    assert_eq!(chat.stderr.matches(slow).count(), 1, "{}", chat.stderr);
    assert_eq!(has_seen_foreground(&mesh), [true, false]);
}
