//! What `coel plan` is told about machines, and the measured speeds beside its predictions.

use std::path::Path;

use coel_testnet::ask;
use coel_testnet::cluster::node::NodeSpec;
use serde_json::{Value, json};

use crate::support::{
    MODEL, QUESTION, add_members, coel, coel_at, eventually, fixture, import_as, lone_node, spec, turn, until,
};

async fn measured_speeds(data: &Path, command: &str) -> Value {
    let document: Value = coel_at(data, [command, "--json"]).await.json();
    document["measured_speeds"].clone()
}

#[tokio::test]
async fn plan_and_status_show_the_speed_at_which_the_present_layout_has_served() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    let data = mesh.nodes()[0].data();
    add_members(&mut mesh, [NodeSpec { memory_bytes: 0, ..spec("client") }]).await;
    import_as(&data, &fixture(), MODEL).await;
    until(&mut mesh, 0, "it serves", |status| status.readiness.ready).await;
    assert_eq!(measured_speeds(&data, "plan").await, Value::Null);

    ask::chat(&mesh.nodes()[0].api().unwrap(), MODEL, QUESTION, |_| ()).await.unwrap();
    let speeds = measured_speeds(&data, "status").await;
    let name = mesh.nodes()[0].name();
    assert!(speeds[0]["name"] == name && speeds[0]["tokens_s"].as_f64() > Some(0.0), "{speeds}");
    assert_eq!(measured_speeds(&data, "plan").await, speeds);
    for command in ["plan", "status"] {
        let shown = coel_at(&data, [command]).await;
        assert!(shown.printed().contains("measured  decode of recent requests: "), "{shown:#?}");
    }
    eventually(async || measured_speeds(&mesh.nodes()[1].data(), "status").await == speeds).await;

    coel_at(&data, ["model", "precision", "q4"]).await.printed();
    until(&mut mesh, 0, "another layout serves", |status| status.nodes.iter().any(|it| it.precisions.q4 > 0)).await;
    assert_eq!(measured_speeds(&data, "status").await, Value::Null);
}

#[tokio::test]
async fn a_nodes_file_describes_a_machine_with_two_gpus() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("nodes.toml");
    let text = "[[node]]\nname = 'rack'\nvram = ['8GiB', '8GiB']\nvram_reads = ['100GB/s', '900GB/s']";
    std::fs::write(&file, text).unwrap();
    let model = fixture();
    let [file, model] = [&file, &model].map(|path| path.to_str().unwrap());
    let planned = coel(["plan", "--nodes", file, "--model", model, "--split", "layers", "--json"]).await;
    let plan: Value = planned.json();
    let stages = plan["pipeline"]["stages"].as_array().unwrap();
    let [slow, fast] = [0, 1].map(|device| {
        let stage = stages.iter().find(|stage| stage["device"] == device).expect("each GPU has a stage");
        assert_eq!(stage["name"], json!("rack"));
        stage["layers"][1].as_u64().unwrap() - stage["layers"][0].as_u64().unwrap()
    });
    assert!(slow < fast, "{stages:?}");
}
