//! Two machines on default settings that join, leave and are switched off.

use std::path::{Path, PathBuf};

use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::NodeSpec;
use serde_json::{Value, json};

use crate::support::{
    MODEL, add_members, coel_at, get, is_down, launcher, post, spec, synthesize, turn, until, with_flags,
};

/// Writes a dense model of 2.6 MB with a context of 32,768 tokens.
fn dense(folder: &Path) -> PathBuf {
    let dir = folder.join(MODEL);
    synthesize(&dir, 1, |config| {
        *config = json!({
            "model_type": "llama", "dtype": "bfloat16", "vocab_size": 4096, "hidden_size": 128, "intermediate_size": 256,
            "num_hidden_layers": 2, "num_attention_heads": 4, "num_key_value_heads": 1, "max_position_embeddings": 32768,
            "eos_token_id": 2,
        });
    });
    dir
}

/// A mesh whose founder serves the model, and which `joiner` has joined.
async fn household(founder: NodeSpec, joiner: NodeSpec) -> Mesh {
    let mut mesh = Mesh::new(launcher()).unwrap();
    let (model, data) = (dense(mesh.folder()), mesh.create(founder).await.unwrap().data());
    coel_at(&data, ["model", "import", model.to_str().unwrap()]).await.printed();
    assert_eq!(complete(&mesh, 0).await.0, 200, "a request waits for the first load");
    add_members(&mut mesh, [joiner]).await;
    until(&mut mesh, 1, "the joiner serves", |status| status.readiness.ready).await;
    mesh
}

async fn complete(mesh: &Mesh, node: usize) -> (u16, Value) {
    let body = json!({ "prompt": [5, 6, 7], "max_tokens": 4, "temperature": 0, "logprobs": 1 });
    post(&format!("{}/v1/completions", mesh.nodes()[node].api().unwrap()), body.to_string()).await
}

async fn context(mesh: &Mesh, node: usize) -> Value {
    let (_, list) = get(&format!("{}/v1/models", mesh.nodes()[node].api().unwrap())).await;
    serde_json::from_str::<Value>(&list).unwrap()["data"][0]["max_model_len"].take()
}

#[tokio::test]
async fn a_joiner_serves_through_its_peer_and_keeps_the_model_after_the_peer_leaves() {
    let _turn = turn().await;
    let mut mesh = household(with_flags("old", &["--upload-limit", "400kB/s"]), spec("new")).await;
    let (status, before) = complete(&mesh, 1).await;
    assert_eq!(status, 200, "{before}");
    coel_at(&mesh.nodes()[0].data(), ["leave"]).await.printed();
    assert!(mesh.node(0).wait_end().await.is_some_and(|ended| ended.success()));
    assert_eq!(complete(&mesh, 1).await.1["choices"], before["choices"]);

    assert_eq!(context(&mesh, 1).await, 32768);
    coel_at(&mesh.nodes()[1].data(), ["model", "unload", MODEL]).await.printed();
    assert_eq!(context(&mesh, 1).await, 32768, "clients cache the context length");
}

#[tokio::test]
async fn leaving_is_refused_if_exact_weights_would_be_lost() {
    let _turn = turn().await;
    let mesh = household(spec("old"), with_flags("new", &["--disk", "2MiB"])).await;
    coel_at(&mesh.nodes()[0].data(), ["leave"]).await.refused(1, &["only this node has", MODEL, "exact", "coel kick"]);
    assert_eq!([complete(&mesh, 0).await.0, complete(&mesh, 1).await.0], [200, 200]);
}

#[tokio::test]
async fn an_unavailable_model_error_names_its_stopped_host() {
    let _turn = turn().await;
    let mut mesh = household(spec("laptop"), NodeSpec { memory_bytes: 0, ..spec("client") }).await;
    assert!(mesh.node(0).stop().await);
    until(&mut mesh, 1, "the laptop is off", |status| is_down(status, "laptop")).await;
    let (status, refusal) = complete(&mesh, 1).await;
    assert!(status == 503 && refusal.to_string().contains("start laptop"), "{status} {refusal}");
    for command in [&["model", "ls"][..], &["doctor"]] {
        let ended = coel_at(&mesh.nodes()[1].data(), command).await;
        let said = format!("{}{}", ended.stdout, ended.stderr);
        assert!(said.contains("unavailable") && said.contains("laptop"), "{said}");
    }
}
