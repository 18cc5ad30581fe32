//! A model with enough experts that its bookkeeping is batched and runs on other threads.

use coel_testnet::cluster::mesh::Mesh;
use serde_json::json;

use crate::support::{QUESTION, add_members, coel_at, json_at, launcher, spec, synthesize, turn, until};

#[tokio::test]
async fn two_nodes_load_over_a_thousand_experts_in_a_few_log_entries() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let model = folder.path().join("many");
    synthesize(&model, 1, |config| {
        (config["hidden_size"], config["moe_intermediate_size"], config["num_experts"]) =
            (json!(64), json!(32), json!(176));
        (config["num_attention_heads"], config["num_key_value_heads"]) = (json!(2), json!(2));
    });
    let mut mesh = Mesh::new(launcher()).unwrap();
    let desk = mesh.create(spec("desk")).await.unwrap().data();
    add_members(&mut mesh, [spec("laptop")]).await;
    coel_at(&desk, ["model", "import", model.to_str().unwrap()]).await.printed();
    let status = until(&mut mesh, 1, "both hold every expert", |it| it.readiness.ready && it.replicas_min == 2).await;
    assert_eq!((status.placement.len(), status.coverage), (1056, 1.0));
    assert!(status.applied < 100, "{} entries", status.applied);
    let own = json_at(&desk, "status").await;
    let charged = &own["own"]["memory_by_use"];
    assert!(charged["manifests"].as_u64() > Some(1056 << 12), "the bookkeeping is not charged: {charged}");
    coel_at(&mesh.nodes()[1].data(), ["chat", "--max-tokens", "2", QUESTION]).await.printed();
}
