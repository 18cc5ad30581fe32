//! Real nodes keep serving after the mesh's only voter is lost.

use std::cell::Cell;
use std::path::Path;

use coel_node::monitor::status::StatusDocument;
use coel_testnet::cluster::node::{NodeSpec, Start};
use serde_json::{Value, json};

use crate::support::{Copy, QUESTION, add_members, coel_at, fixture, founded_by, import_as, post, spec, turn, until};

async fn listed(data: &Path, name: &str) -> Value {
    let models: Vec<Value> = coel_at(data, ["model", "ls", "--json"]).await.json();
    models.into_iter().find(|model| model["name"] == name).unwrap()
}

async fn serves(data: &Path, model: &str) {
    assert!(coel_at(data, ["run", model, QUESTION, "--temperature", "0"]).await.printed().contains("Paris"));
}

#[tokio::test]
async fn a_node_without_a_quorum_serves_its_own_disk_and_registers_its_imports_later() {
    let _turn = turn().await;
    let roomy = |name| NodeSpec { memory_bytes: 256 << 20, ..spec(name) };
    let mut mesh = founded_by(roomy("laptop")).await;
    add_members(&mut mesh, [roomy("desk")]).await;
    let (laptop, desk) = (mesh.nodes()[0].data(), mesh.nodes()[1].data());
    import_as(&desk, &fixture(), "tiny").await;
    coel_at(&desk, ["model", "unload", "tiny"]).await.printed();

    mesh.node(0).kill();
    let is_local = |status: &StatusDocument| status.warnings.iter().any(|warning| warning.starts_with("local mode"));
    let before = until(&mut mesh, 1, "local mode", is_local).await;
    serves(&desk, "tiny").await;
    let other = Copy::new();
    other.edit("config.json", |config| config["max_position_embeddings"] = 4096.into());
    import_as(&desk, &other.dir(), "new").await;
    coel_at(&desk, ["model", "rm", "tiny"]).await.refused(1, &["laptop cannot be reached"]);

    let after = mesh.nodes()[1].status().await.unwrap();
    assert_eq!((after.applied, after.state_hash, after.leader), (before.applied, before.state_hash, None));

    mesh.node(1).stop().await;
    coel_at(&desk, ["weights", "gc"]).await.printed();
    mesh.node(1).start(&Start::Again).await.unwrap();
    serves(&desk, "new").await;
    coel_at(&desk, ["model", "load", "new", "--pin"]).await.printed();
    let marks = |model: Value| json!([model["local"], model["unregistered"], model["loads"]]);
    assert_eq!(marks(listed(&desk, "new").await), json!([true, true, 1]));

    let (url, is_back) = (format!("{}/v1/completions", mesh.nodes()[1].api().unwrap()), Cell::new(false));
    let requests = async {
        while !is_back.get() {
            let body = json!({"model": "new", "prompt": QUESTION, "max_tokens": 64, "ignore_eos": true});
            let (status, reply) = post(&url, body.to_string()).await;
            assert_eq!(status, 200, "{reply}");
        }
    };
    let returning = async {
        mesh.node(0).start(&Start::Again).await.unwrap();
        until(&mut mesh, 1, "the quorum", |status| !is_local(status)).await;
        serves(&laptop, "new").await;
        is_back.set(true);
    };
    tokio::join!(requests, returning);
    assert_eq!(listed(&laptop, "new").await["pinned"], false, "a local pin never reaches the log");
    assert_eq!(marks(listed(&desk, "new").await), json!([false, false, 1]), "it is not loaded a second time");
}

#[tokio::test]
async fn a_client_without_a_quorum_is_served_by_a_live_peer() {
    let _turn = turn().await;
    let client = |name| NodeSpec { memory_bytes: 0, ..spec(name) };
    let mut mesh = founded_by(client("laptop")).await;
    add_members(&mut mesh, [spec("desk"), client("tablet")]).await;
    let (desk, tablet) = (mesh.nodes()[1].data(), mesh.nodes()[2].data());
    import_as(&desk, &fixture(), "tiny").await;
    coel_at(&tablet, ["model", "unload", "tiny"]).await.printed();
    // The laptop stops last, so it remains the only voter and the other two restart without a quorum.
    for index in [2, 1, 0] {
        mesh.node(index).stop().await;
    }
    for index in [1, 2] {
        mesh.node(index).start(&Start::Again).await.unwrap();
    }
    until(&mut mesh, 2, "a peer that would load it", |status| status.leader.is_none() && status.readiness.ready).await;
    serves(&tablet, "tiny").await;
    assert_eq!(listed(&desk, "tiny").await["local"], true);
}
