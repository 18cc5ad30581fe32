//! Automatic choices of the trunk's precision, the KV cache size, and the wire precision of `--quality auto`.

use std::path::Path;

use coel_model::nn::wire_costs::WireCosts;
use coel_node::monitor::status::StatusDocument;
use coel_placement::budget::ModelSizes;
use coel_store::Precision;
use coel_weights::folder::ModelFolder;
use serde_json::{Value, json};
use tokio::process::Child;

use crate::precision::is_settled;
use crate::support::{coel_at, fixture, get, guarded, post, start, turn, until_at};

const MIB: u64 = 1 << 20;

/// A node of a mesh that is split by experts, where each node chooses a precision for its whole trunk.
fn node(data: &Path, command: &[&str], memory_bytes: u64) -> Child {
    let memory = memory_bytes.to_string();
    let flags = ["--memory", &memory, "--listen", "/ip4/127.0.0.1/tcp/0", "--api", "127.0.0.1:0", "--mdns", "false"];
    start(data, command.iter().chain(&flags).chain(&["--split", "experts"]))
}

/// Waits until the node serves with about `trunk_bytes` of trunk loaded, and checks its memory budget.
async fn serving(data: &Path, trunk_bytes: u64, wanted: impl Fn(&StatusDocument) -> bool) -> StatusDocument {
    let has_trunk = |status: &StatusDocument| {
        status.own.ledger.as_ref().is_some_and(|ledger| ledger.trunk_bytes.abs_diff(trunk_bytes) < MIB / 4)
    };
    let status =
        until_at(data, |status| status.readiness.ready && is_settled(status) && has_trunk(status) && wanted(status))
            .await;
    assert!(status.own.memory_bytes <= status.own.memory_budget_bytes, "{:?}", status.own);
    status
}

/// Requests a completion, and returns its text and `usage.coel`.
async fn complete(status: &StatusDocument) -> (Value, Value) {
    let body = json!({"prompt": "Once upon a time", "max_tokens": 60, "temperature": 0});
    let (code, reply) = post(&format!("{}/v1/completions", status.api), body.to_string()).await;
    assert_eq!(code, 200, "{reply}");
    (reply["choices"][0]["text"].clone(), reply["usage"]["coel"].clone())
}

#[tokio::test]
async fn trunk_and_kv_cache_follow_the_memory_of_the_mesh() {
    let _turn = turn().await;
    let sizes = ModelSizes::of_folder(&ModelFolder::open(&fixture()).unwrap());
    let [q8, exact] = [Precision::Q8, Precision::Exact].map(|trunk| sizes.trunk_bytes(trunk));
    let fixed = sizes.fixed_bytes(4096, Precision::Exact);
    let step = sizes.fixed_bytes(8192, Precision::Exact) - fixed;
    let folder = tempfile::tempdir().unwrap();
    let [small, large] = ["small", "large"].map(|name| folder.path().join(name));

    // Alone, the small node holds every expert only if it quantizes the trunk.
    let _small = node(&small, &["up", "--new"], fixed + 2 * MIB);
    until_at(&small, |status| status.leader.is_some()).await;
    coel_at(&small, ["model", "import", fixture().to_str().unwrap()]).await.printed();
    let alone = serving(&small, q8, |_| true).await;
    assert_eq!(alone.own.kv_tokens, Some(4096));
    let models: Value = serde_json::from_str(&get(&format!("{}/v1/models", alone.api)).await.1).unwrap();
    assert_eq!(models["data"][0]["max_model_len"], 2048);

    // The large node has memory for all exact experts, or for quantized ones and a larger KV cache.
    let invite = coel_at(&small, ["invite"]).await;
    let memory = fixed + sizes.experts_bytes(Precision::Exact) + step / 2;
    let mut joined = node(&large, &["join", invite.printed(), "--quality", "auto"], memory);
    let is_exact =
        |status: &StatusDocument| status.nodes.iter().all(|node| node.precisions.q4 + node.precisions.q8 == 0);
    let whole = serving(&large, exact, |status| status.own.experts == 144 && is_exact(status)).await;
    assert_eq!(whole.own.kv_tokens, Some(4096), "the KV cache costs no precision and no replica");
    let whole = serving(&large, exact, |status| status.own.wire.costs != WireCosts::assumed().to_map()).await;
    let (text, usage) = complete(&serving(&small, exact, is_exact).await).await;
    let (expected, calibrated) = complete(&whole).await;
    assert_eq!((text, &usage["precisions"]), (expected, &json!(["exact"])));

    let wire = &whole.own.wire;
    assert_eq!(
        (wire.mode.to_string().as_str(), &calibrated["quality"]),
        ("auto:int6", &Value::Null),
        "a complete copy rounds nothing: {wire:?}"
    );
    assert!(
        wire.kl_nats == Some(wire.costs["int6"]) && wire.costs["int6"] <= 1e-3 && wire.costs["int5"] > 1e-3,
        "{wire:?}"
    );

    let set = coel_at(&large, ["model", "precision", "q4"]).await;
    assert!(set.printed().is_empty() && set.stderr.contains("Precision is set to 'q4'."), "{}", set.stderr);
    serving(&large, exact, |status| status.own.kv_tokens > Some(4096)).await;
    coel_at(&large, ["model", "precision", "auto"]).await.printed();
    serving(&large, exact, |status| status.own.precisions.exact == 144 && status.own.kv_tokens == Some(4096)).await;

    coel_at(&large, ["leave"]).await.printed();
    assert!(guarded(joined.wait()).await.unwrap().success());
    let (_, usage) = complete(&serving(&small, q8, |status| status.nodes.len() == 1).await).await;
    assert!(usage["precisions"].as_array().unwrap().contains(&json!("q8")), "{usage}");
}
