//! Short work that needs a model's KV memory does not wait for a reply without `max_tokens`, and that reply goes on.

use std::fs;
use std::path::Path;

use coel_image::test_png;
use coel_model::serve::scratch::executor_bytes;
use coel_model::serve::setup::ExecutorKind;
use coel_placement::budget::ModelSizes;
use coel_store::Precision;
use coel_testnet::cluster::client::Client;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::{Node, NodeSpec};
use coel_weights::folder::ModelFolder;
use data_encoding::BASE64;
use serde_json::{Value, json};

use crate::models::write_model;
use crate::support::{eventually, guarded, import_as, json_at, launcher, turn};

/// Far more tokens than a reply generates during a test, and than a node reserves.
const CONTEXT: usize = 131_072;

/// Sets the context length in the object at `pointer` of a checkpoint's configuration.
fn lengthen(model: &Path, pointer: &str) {
    let path = model.join("config.json");
    let mut config: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    config.pointer_mut(pointer).unwrap()["max_position_embeddings"] = CONTEXT.into();
    fs::write(path, config.to_string()).unwrap();
}

/// A node whose memory `model` fills with its KV pool.
fn filled_by(model: &Path, executor: ExecutorKind) -> NodeSpec {
    let sizes = ModelSizes::of_folder(&ModelFolder::open(model).unwrap());
    let scratch_bytes = executor_bytes(executor, sizes.spec(), CONTEXT);
    let memory_bytes = sizes.fixed_bytes(CONTEXT, Precision::Exact) + scratch_bytes + 50_000;
    let flags = ["--executor", executor.name()].map(Into::into).into();
    NodeSpec { name: "desk".into(), memory_bytes, flags, ..NodeSpec::default() }
}

/// The pool size of the default model.
async fn kv_tokens(node: &Node) -> usize {
    let status = json_at(&node.data(), "status").await;
    status["own"]["kv_tokens"].as_u64().unwrap_or(0) as usize
}

/// Runs `work`, which must shrink the pool, during an endless reply of the model `first`.
async fn check_beside_reply(node: &Node, work: impl Future<Output = ()>) {
    eventually(async || kv_tokens(node).await >= CONTEXT).await;
    let messages = json!([{"role": "user", "content": "Tell a story."}]);
    let endless = json!({"model": "first", "messages": messages, "ignore_eos": true, "logprobs": true, "seed": 1});
    let mut reply = Client::of(node).unwrap().start(endless);
    assert!(guarded(reply.receives(2)).await);
    guarded(work).await;
    let later = reply.received() + 8;
    assert!(guarded(reply.receives(later)).await, "{:?}", reply.finish().await.unwrap().error);
    assert!(kv_tokens(node).await < CONTEXT);
}

#[tokio::test]
async fn a_photo_is_answered_during_an_open_reply() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    for file in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../model/tests/vision/qwen3-vl")).unwrap() {
        let file = file.unwrap();
        fs::copy(file.path(), folder.path().join(file.file_name())).unwrap();
    }
    lengthen(folder.path(), "/text_config");
    let mut mesh = Mesh::new(launcher()).unwrap();
    let node = &*mesh.create(filled_by(folder.path(), ExecutorKind::Tuned)).await.unwrap();
    import_as(&node.data(), folder.path(), "first").await;
    let url = format!("data:image/png;base64,{}", BASE64.encode(&test_png(400, 300, 1)));
    let messages = json!([{"role": "user", "content": [{"type": "image_url", "image_url": {"url": url}}]}]);
    let photo = json!({"model": "first", "messages": messages, "max_tokens": 1});
    check_beside_reply(node, async {
        Client::of(node).unwrap().complete(photo).await.unwrap();
    })
    .await;
}

async fn check_second_model(executor: ExecutorKind) {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let [first, second] = [("first", 1), ("second", 2)].map(|(name, seed)| write_model(folder.path(), name, seed));
    lengthen(&first, "");
    let mut mesh = Mesh::new(launcher()).unwrap();
    let node = &*mesh.create(filled_by(&first, executor)).await.unwrap();
    import_as(&node.data(), &first, "first").await;
    check_beside_reply(node, async {
        import_as(&node.data(), &second, "second").await;
        let short = json!({"model": "second", "prompt": "The", "max_tokens": 1});
        Client::of(node).unwrap().complete(short).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn a_second_model_loads_during_an_open_reply() {
    check_second_model(ExecutorKind::Tuned).await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn an_open_reply_outlasts_the_restart_of_an_engine_that_cannot_shrink() {
    check_second_model(ExecutorKind::Burn).await;
}
