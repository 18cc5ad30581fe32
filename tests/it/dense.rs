//! A dense model has no experts to place, so every node with enough memory serves all of it.

use std::path::Path;

use coel_placement::budget::ModelSizes;
use coel_store::Precision;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::NodeSpec;
use coel_weights::folder::ModelFolder;
use serde_json::json;

use crate::support::{MODEL, add_members, coel, coel_at, continue_tokens, launcher, synthesize, turn, until};

const KV_TOKENS: usize = 1024;

/// Writes a model with the bundled tokenizer and random weights. Its second layer has a sliding window.
fn write_model(dir: &Path) {
    synthesize(dir, 1, |config| {
        *config = json!({
            "model_type": "qwen2", "dtype": "bfloat16", "vocab_size": 4096, "hidden_size": 128, "intermediate_size": 256,
            "num_hidden_layers": 2, "num_attention_heads": 4, "num_key_value_heads": 2, "max_position_embeddings": 1024,
            "use_sliding_window": true, "sliding_window": 8, "max_window_layers": 1, "eos_token_id": 2,
        });
    });
}

#[tokio::test]
async fn two_nodes_each_serve_a_dense_model_whole() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join(MODEL);
    write_model(&dir);
    let model = dir.to_str().unwrap();
    let sizes = ModelSizes::of_folder(&ModelFolder::open(&dir).unwrap());
    let memory_bytes = sizes.fixed_bytes(KV_TOKENS, Precision::Exact);
    let spec = |name: &str| NodeSpec { name: name.into(), memory_bytes, kv_tokens: KV_TOKENS, ..NodeSpec::default() };

    let mut mesh = Mesh::new(launcher()).unwrap();
    let data = mesh.create(spec("a")).await.unwrap().data();
    coel_at(&data, ["model", "import", model]).await.printed();
    add_members(&mut mesh, [spec("b")]).await;

    let mut answers = Vec::new();
    for index in 0..2 {
        // Replicas are counted from the log, and a peer's precision arrives separately, by gossip.
        let status = until(&mut mesh, index, "both have the model", |now| {
            now.readiness.ready && now.replicas_min == 2 && now.nodes.iter().all(|node| node.trunk.is_some())
        })
        .await;
        assert_eq!((status.coverage, status.placement.len()), (1.0, 0));
        assert!(status.nodes.iter().all(|node| node.trunk == Some(Precision::Exact)), "{status:#?}");
        let ledger = status.own.ledger.unwrap();
        assert_eq!(ledger.kv_bytes_reserved, sizes.kv_bytes(KV_TOKENS, Default::default()), "planned as allocated");
        assert!(ledger.total() <= memory_bytes, "{ledger:?}");
        answers.push(continue_tokens(&status.api, &[10, 20, 30], 12, |_| ()).await.unwrap().text);
    }
    assert!(!answers[0].is_empty() && answers[0] == answers[1], "{answers:?}");

    for (command, expected) in [("status --verbose", "at least 2 of each layer"), ("plan", "each node holds all of it")]
    {
        let ended = coel_at(&data, command.split(' ')).await;
        // The row `split` shows the mesh's setting, whatever the model.
        let mut rows = ended.stdout.lines().filter(|row| row.split_whitespace().next() != Some("split"));
        assert!(rows.all(|row| !row.contains("expert")), "{ended:#?}");
        assert!(ended.printed().contains(expected) && !ended.stdout.contains("NaN"), "{ended:#?}");
    }
    coel_at(&data, ["model", "precision", "q4"]).await.refused(1, &["dense", "coel up --precision"]);
    let (text, out) = (format!("{model}/README.md"), format!("{model}/trace"));
    let trace = coel(["model", "trace", "--model", model, "--text", &text, "--out", &out]).await;
    trace.refused(2, &["needs a model with experts", "dense"]);
}
