//! The role that status, history and the dashboard show for a node is what that node's engines hold.

use std::path::PathBuf;
use std::time::Duration;

use coel_store::Split;
use coel_testnet::ask::local_client;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::NodeSpec;
use serde_json::{Value, json};

use crate::support::{POLL, QUESTION, STATE_LIMIT, coel_at, fixture, guarded, launcher, spec, turn};

async fn json_of(mesh: &Mesh, index: usize, command: &str) -> Value {
    coel_at(&mesh.nodes()[index].data(), [command, "--json"]).await.json()
}

/// The layers and the number of experts that a role claims.
fn claimed(role: &Value, layers: &Value) -> Value {
    let ranges = if role["kind"] == "all_layers" { json!([[0, layers]]) } else { role["layers"].clone() };
    json!([ranges, role["experts"]])
}

/// The same, as a node counts them in its own engines.
fn held(status: &Value) -> Value {
    let ranges = status["own"]["devices"].as_array().unwrap().iter().map(|device| device["layers"].clone());
    json!([Value::from_iter(ranges), status["own"]["experts"]])
}

/// The first overview that the dashboard of the first node gets.
async fn overview(mesh: &Mesh) -> Value {
    let url = format!("{}/v1/coel/mesh", mesh.nodes()[0].api().unwrap());
    let mut response = local_client().build().unwrap().get(url).send().await.unwrap();
    let mut text = String::new();
    loop {
        text += &String::from_utf8_lossy(&guarded(response.chunk()).await.unwrap().unwrap());
        let mut events =
            text.lines().filter_map(|line| serde_json::from_str::<Value>(line.strip_prefix("data: ")?).ok());
        if let Some(overview) = events.find(|event| event.get("health").is_some()) {
            return overview;
        }
    }
}

/// The ways in which the roles that the first node shows differ from `kinds`, from each other, or from the truth.
async fn differences(mesh: &Mesh, kinds: &[&str]) -> Vec<String> {
    let status = json_of(mesh, 0, "status").await;
    let history = json_of(mesh, 0, "history").await;
    let overview = overview(mesh).await;
    let mut found = Vec::new();
    for (index, kind) in kinds.iter().enumerate() {
        let member = &status["nodes"][index];
        let role = &member["role"];
        let mut expect = |what: &str, shown: &Value, truth: &Value| {
            if shown != truth {
                found.push(format!("{} in {what}: {shown} instead of {truth}", member["name"]));
            }
        };
        expect("status", &role["kind"], &json!(kind));
        expect("the dashboard", &overview[format!("node/{}", member["node_id"])]["role"], role);
        let truth = if *kind == "down" { json!([[], 0]) } else { held(&json_of(mesh, index, "status").await) };
        expect("its engines", &claimed(role, &status["deployment"]["layers"]), &truth);
        if kind.contains("layers") {
            let mut entries = history.as_array().unwrap().iter().rev();
            let last = entries.find(|entry| entry["author_id"] == member["node_id"] && entry.get("role").is_some());
            expect("history", last.map_or(&Value::Null, |entry| &entry["role"]), role);
        }
    }
    found
}

/// Waits until the mesh has settled on these kinds of roles, and shows them truly.
async fn until_shown(mesh: &Mesh, kinds: &[&str]) {
    let mut last = Vec::new();
    let settling = async {
        loop {
            last = differences(mesh, kinds).await;
            if last.is_empty() {
                return;
            }
            tokio::time::sleep(5 * POLL).await;
        }
    };
    let settled = tokio::time::timeout(STATE_LIMIT, settling).await;
    assert!(settled.is_ok(), "{last:#?}");
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn roles_match_the_engines_while_nodes_join_and_stop() {
    let _turn = turn().await;
    let mut mesh = Mesh::new(launcher().with_split(Split::Layers)).unwrap();
    let data: PathBuf = mesh.create(spec("desk")).await.unwrap().data();
    coel_at(&data, ["model", "import", fixture().to_str().unwrap()]).await.printed();
    let invite = mesh.invite(2).await.unwrap();
    mesh.join(vec![spec("laptop")], &invite).await.unwrap();
    until_shown(&mesh, &["layers", "layers"]).await;
    mesh.join(vec![NodeSpec { memory_bytes: 0, ..spec("phone") }], &invite).await.unwrap();
    until_shown(&mesh, &["layers", "layers", "client"]).await;
    mesh.node(1).stop().await;
    // A crash would move its layers after 2 s. After a clean shutdown, only a request does.
    let epoch = async || mesh.nodes()[0].status().await.unwrap().epoch;
    let before = epoch().await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(epoch().await, before, "the shutdown was taken for a crash");
    coel_at(&data, ["chat", QUESTION]).await.printed();
    until_shown(&mesh, &["all_layers", "down", "client"]).await;
    let table = coel_at(&data, ["status"]).await;
    let row = |name: &str| table.printed().lines().rfind(|line| line.starts_with(name)).unwrap();
    assert!(row("desk").contains("all layers") && row("phone").contains("client"), "{table:#?}");
    assert!(!row("laptop").contains("layers"), "{table:#?}");
}
