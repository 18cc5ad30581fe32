//! Named API keys on real nodes: every member accepts them, and a removal takes effect without a restart.

use coel_testnet::ask::local_client;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::Start;
use serde_json::{Value, json};

use crate::private_log::holds;
use crate::support::{add_members, coel_at, eventually, founded_by, guarded, json_at, spec, turn, with_flags};

/// The status with which each node answers a request with `key`.
async fn statuses(mesh: &Mesh, key: &str, path: &str) -> Vec<u16> {
    let client = local_client().build().unwrap();
    let mut statuses = Vec::new();
    for node in mesh.nodes() {
        let request = client.get(format!("{}{path}", node.api().unwrap())).bearer_auth(key);
        statuses.push(guarded(request.send()).await.unwrap().status().as_u16());
    }
    statuses
}

/// Waits for `expected`, since a command waits only briefly for a slow member.
async fn until_statuses(mesh: &Mesh, key: &str, expected: [u16; 3]) {
    eventually(async || statuses(mesh, key, "/v1/models").await == expected).await;
}

#[tokio::test]
async fn every_node_accepts_a_named_key_until_it_is_removed() {
    let _turn = turn().await;
    let mut mesh = founded_by(with_flags("own", &["--api-key", "secret"])).await;
    add_members(&mut mesh, [with_flags("named", &["--require-key"]), spec("open")]).await;
    let [own, named, open] = [0, 1, 2].map(|index| mesh.nodes()[index].data());

    let editor = coel_at(&own, ["key", "add", "editor"]).await.printed().to_owned();
    let bot = json_at(&own, "key add bot --inference-only").await["key"].as_str().unwrap().to_owned();
    coel_at(&open, ["key", "add", "editor"]).await.refused(1, &["already has a key named", "coel key rm"]);
    assert_eq!(json_at(&own, "key ls").await["keys"][0]["last_used_at"], Value::Null);
    until_statuses(&mesh, &bot, [200; 3]).await;
    assert_eq!(statuses(&mesh, &editor, "/metrics").await, [200; 3]);
    assert_eq!(statuses(&mesh, &bot, "/metrics").await, [403; 3]);
    assert_eq!(statuses(&mesh, "secret", "/v1/models").await, [200, 401, 200]);
    assert_eq!(statuses(&mesh, "placeholder", "/v1/models").await, [401, 401, 200]);

    coel_at(&named, ["key", "rm", "nobody"]).await.refused(1, &["no key named 'nobody'", "coel key ls"]);
    let mistaken = coel_at(&named, ["key", "rm", &editor]).await;
    assert!(mistaken.code == Some(1) && !mistaken.stderr.contains(&editor), "{mistaken:?}");
    let removed = coel_at(&own, ["key", "rm", "editor"]).await;
    assert!(removed.stderr.contains("On open, ") && removed.stderr.contains("placeholder"), "{removed:?}");
    until_statuses(&mesh, &editor, [401; 3]).await;

    // Only the node that saw a use knows of it, and it still does after a restart.
    eventually(async || named.join("key-uses.json").exists()).await;
    for index in 0..3 {
        assert!(mesh.node(index).stop().await);
    }
    mesh.node(1).start(&Start::Again).await.unwrap();
    let listed = json_at(&named, "key ls").await;
    assert_eq!(
        json!([listed["keys"][0]["name"], listed["keys"][1], listed["absent"]]),
        json!(["bot", null, ["own", "open"]])
    );
    assert!(listed["keys"][0]["last_used_at"].as_u64() >= listed["keys"][0]["created_at"].as_u64(), "{listed}");

    let history = json_at(&named, "history").await;
    let about_keys = history.as_array().unwrap().iter().filter(|entry| entry["kind"].as_str().unwrap().contains("key"));
    let applied = about_keys.filter(|entry| entry["outcome"] == "applied");
    let effects: Vec<_> = applied.map(|entry| entry["effect"].as_str().unwrap()).collect();
    assert_eq!(
        effects,
        ["adds the API key editor", "adds the API key bot for inference only", "removes the API key editor"]
    );
    assert!(holds(&own.join("log"), b"editor") && !holds(&own.join("log"), editor.as_bytes()));
}
