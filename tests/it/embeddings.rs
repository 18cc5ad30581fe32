//! Embedding models on real nodes: spreading, failover, cancellation, and their memory beside a chat model.

use std::path::Path;

use coel_placement::budget::ModelSizes;
use coel_placement::size::Size;
use coel_store::Precision;
use coel_testnet::cluster::client::Client;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::{Node, NodeSpec};
use coel_weights::folder::ModelFolder;
use serde_json::{Value, json};

use crate::context::{long_model_and_node, serves};
use crate::support::{
    MODEL, add_members, coel_at, fixture, get, guarded, import_as, launcher, lone_node, post, spec, turn, until_json,
    with_flags,
};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../model/encoder/tests/text");

async fn import_embedder(node: &Node, name: &str) {
    import_as(&node.data(), &Path::new(FIXTURES).join(name), name).await;
}

async fn request(node: &Node, route: &str, body: Value) -> (u16, Value) {
    post(&format!("{}{route}", node.api().unwrap()), body.to_string()).await
}

/// The vectors in base64, so that equal values have equal bits.
async fn embed(node: &Node, model: &str, input: &[String]) -> Vec<Value> {
    let body = json!({ "model": model, "input": input, "encoding_format": "base64", "truncate": true });
    let (status, reply) = request(node, "/v1/embeddings", body).await;
    assert_eq!(status, 200, "{reply}");
    reply["data"].as_array().unwrap().iter().map(|item| item["embedding"].clone()).collect()
}

fn passages(count: usize) -> Vec<String> {
    (0..count).map(|index| format!("{}{}", "the ".repeat(10 + index % 17), "mesh ".repeat(index % 19))).collect()
}

async fn metric(node: &Node, name: &str) -> f64 {
    Client::of(node).unwrap().metrics().await.unwrap().get(&format!("coel_{name}")).unwrap()
}

/// Waits until the node's status is as `wanted`, and checks its budget meanwhile.
async fn until(node: &Node, wanted: impl Fn(&Value) -> bool) -> Value {
    until_json(&node.data(), "status", |status| {
        let own = &status["own"];
        assert!(own["memory_bytes"].as_u64().unwrap() <= own["memory_budget_bytes"].as_u64().unwrap(), "{own}");
        wanted(status)
    })
    .await
}

/// Continues a prompt of three pages, and returns the text and the number of cached tokens.
async fn complete(node: &Node) -> (Value, Value) {
    let body = json!({ "prompt": Vec::from_iter(100..200), "max_tokens": 4, "temperature": 0 });
    let (status, reply) = request(node, "/v1/completions", body).await;
    assert_eq!(status, 200, "{reply}");
    (reply["choices"][0]["text"].clone(), reply["usage"]["prompt_tokens_details"]["cached_tokens"].clone())
}

/// Two hosts that have both run `bert`, and a client. The mesh has no chat model.
async fn two_hosts_and_a_client() -> Mesh {
    let mut mesh = lone_node().await;
    import_embedder(&mesh.nodes()[0], "bert").await;
    add_members(&mut mesh, [spec("b"), NodeSpec { memory_bytes: 0, ..spec("client") }]).await;
    let (expected, client) = (embed(&mesh.nodes()[0], "bert", &passages(400)).await, &mesh.nodes()[2]);
    until(client, |status| status["model_details"][0]["state"] == "loaded").await;
    guarded(async {
        loop {
            assert_eq!(embed(client, "bert", &passages(400)).await, expected);
            if metric(&mesh.nodes()[1], "embedding_inputs_total").await > 0.0 {
                break;
            }
        }
    })
    .await;
    mesh
}

#[tokio::test]
async fn token_ids_are_refused_unless_the_check_is_off() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    import_embedder(&mesh.nodes()[0], "bert").await;
    let tokenizer = std::fs::read(format!("{FIXTURES}/bert/tokenizer.json")).unwrap();
    let tokenizer: Value = serde_json::from_slice(&tokenizer).unwrap();
    let ask = async |node: &Node, pieces: &[&str]| {
        let ids = Vec::from_iter(pieces.iter().map(|piece| &tokenizer["model"]["vocab"][piece]));
        request(node, "/v1/embeddings", json!({ "model": "bert", "input": [ids] })).await
    };
    let (own, foreign) = (["##e", "the"], ["t", "##h", "##e"]);
    for pieces in [&own[..], &foreign] {
        let (code, reply) = ask(&mesh.nodes()[0], pieces).await;
        assert!(code == 400 && reply.to_string().contains("check_embedding_ctx_length=False"), "{code} {reply}");
    }

    let invite = mesh.invite(1).await.unwrap();
    let lenient = with_flags("b", &["--check-token-ids", "false"]);
    mesh.join(vec![lenient], &invite).await.unwrap();
    crate::support::until(&mut mesh, 1, "b knows the model and its holder", |status| {
        !status.models.is_empty() && status.nodes.iter().any(|node| node.name == "a" && node.liveness == "up")
    })
    .await;
    assert_eq!(ask(&mesh.nodes()[1], &own).await.0, 200);
    assert_eq!(ask(&mesh.nodes()[1], &foreign).await.0, 200);
}

#[tokio::test]
async fn a_batch_spreads_with_equal_bits_and_survives_a_host() {
    let _turn = turn().await;
    let mut mesh = two_hosts_and_a_client().await;
    let (inputs, client) = (passages(400), &mesh.nodes()[2]);
    let batch = embed(client, "bert", &inputs).await;
    assert_ne!(batch[0], batch[399]);
    for node in mesh.nodes() {
        assert_eq!(embed(node, "bert", &inputs[399..]).await, batch[399..]);
        assert_eq!(get(&format!("{}/readyz", node.api().unwrap())).await.0, 200);
    }
    let status = until(client, |status| status["model_details"][0]["nodes"] == json!(["a", "b"])).await;
    let listed = &status["model_details"][0];
    assert!(listed["kind"] == "embedding" && listed["default"] == false && listed["memory_bytes"] == 0, "{listed}");
    let (code, reply) = request(client, "/v1/embeddings", json!({ "input": ["a", "the ".repeat(99)] })).await;
    assert!(code == 400 && reply.to_string().contains("input 1 exceeds"), "{code} {reply}");

    mesh.node(1).suspend();
    assert_eq!(embed(&mesh.nodes()[2], "bert", &inputs).await, batch);
    mesh.node(1).kill();
    assert_eq!(embed(&mesh.nodes()[2], "bert", &inputs).await, batch);
    coel_at(&mesh.nodes()[2].data(), ["model", "unload", "bert"]).await.printed();
    until(&mesh.nodes()[0], |status| status["own"]["encoder_bytes"] == 0).await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_cancelled_batch_stops_and_a_query_leaves_a_sleeping_host() {
    let _turn = turn().await;
    let mut mesh = two_hosts_and_a_client().await;
    let [a, b, client] = mesh.nodes() else { unreachable!() };
    let computed = async || metric(a, "embedding_inputs_total").await + metric(b, "embedding_inputs_total").await;
    let (before, inputs) = (computed().await, passages(16_000));
    let query = async {
        while computed().await == before {}
        embed(client, "bert", &inputs[..1]).await
    };
    let expected = tokio::select! {
        _ = embed(client, "bert", &inputs) => panic!("the query waited for the batch"),
        vector = query => vector,
    };
    until(client, |status| status["model_details"][0]["requests_running"] == 0).await;
    assert!(computed().await < before + 16_000.0);

    coel_at(&a.data(), ["model", "unload", "bert"]).await.printed();
    until(client, |status| status["model_details"][0]["state"] == "unloaded").await;
    coel_at(&b.data(), ["model", "load", "bert"]).await.printed();
    let status = until(client, |status| status["model_details"][0]["state"] == "loaded").await;
    let host = mesh.index_of(status["model_details"][0]["nodes"][0].as_str().unwrap()).unwrap();
    mesh.node(host).suspend();
    assert_eq!(embed(&mesh.nodes()[2], "bert", &inputs[..1]).await, expected);
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_chat_keeps_its_cache_when_its_grown_kv_pool_makes_room() {
    let _turn = turn().await;
    let sizes = ModelSizes::of_folder(&ModelFolder::open(&fixture()).unwrap());
    let experts = sizes.experts_bytes(Precision::Exact) + sizes.largest_expert_bytes(Precision::Exact);
    let memory_bytes = sizes.fixed_bytes(12_288, Precision::Exact) + experts + 50_000;
    let mut mesh = Mesh::new(launcher()).unwrap();
    let mut node = NodeSpec { memory_bytes, ..spec("a") };
    node.flags.extend(["--cache-disk", "0"].map(Into::into));
    let node = &*mesh.create(node).await.unwrap();
    import_as(&node.data(), &fixture(), MODEL).await;
    let (text, _) = complete(node).await;
    until(node, |status| status["own"]["kv_tokens"] == 12_288).await;

    import_embedder(node, "bert").await;
    until(node, |status| status["own"]["kv_tokens"] == 8192 && status["own"]["encoder_bytes"] == 0).await;
    assert_eq!(complete(node).await, (text.clone(), json!(96)));
    embed(node, "bert", &passages(50)).await;
    assert_eq!(complete(node).await, (text.clone(), json!(96)));
    let status = until(node, |status| status["own"]["encoder_bytes"] != 0).await;
    let chat = &status["model_details"][1];
    assert!(chat["default"] == true && chat["loads"] == 1 && chat["prefix_cache"]["memory_tokens"] == 192, "{chat}");

    coel_at(&node.data(), ["model", "rm", "bert"]).await.printed();
    until(node, |status| status["own"]["kv_tokens"] == 12_288 && status["own"]["encoder_bytes"] == 0).await;
    assert_eq!(complete(node).await, (text, json!(96)));
}

#[tokio::test]
async fn the_budget_that_a_refusal_names_works_and_status_shows_the_excess() {
    let _turn = turn().await;
    let mut refusing = Mesh::new(launcher()).unwrap();
    let small = &*refusing.create(NodeSpec { memory_bytes: 1 << 16, ..spec("small") }).await.unwrap();
    import_embedder(small, "bert").await;
    let (_, refusal) = request(small, "/v1/embeddings", json!({ "model": "bert", "input": "a" })).await;
    let refusal = refusal.to_string();
    let (before, _) = refusal.split_once(" in all is enough").expect(&refusal);
    let Size(memory_bytes) = before.rsplit('(').next().unwrap().parse().unwrap();

    let mut mesh = Mesh::new(launcher()).unwrap();
    let node = &*mesh.create(NodeSpec { memory_bytes, ..spec("advised") }).await.unwrap();
    import_embedder(node, "bert").await;
    embed(node, "bert", &["a".to_owned()]).await;
    let status = until(node, |status| status["own"]["memory_by_use"]["bodies"] == 0).await;
    let bytes = |field: &str| status["own"][field].as_u64().unwrap();
    assert!(bytes("memory_excess_bytes") > 0, "{status}");
    assert_eq!(bytes("memory_bytes"), memory_bytes);
    assert_eq!(bytes("memory_total_bytes"), memory_bytes + bytes("memory_excess_bytes"));
}

#[tokio::test]
async fn memory_pressure_frees_an_idle_encoder_and_its_tokenizer() {
    let _turn = turn().await;
    let mesh = lone_node().await;
    let node = &mesh.nodes()[0];
    import_embedder(node, "bert").await;
    let vectors = embed(node, "bert", &passages(2)).await;
    let status = until(node, |_| true).await;
    let without_tokenizer = status["model_details"][0]["memory_bytes"].as_u64().unwrap();
    assert!(status["own"]["encoder_bytes"].as_u64().unwrap() > without_tokenizer, "{status}");
    std::fs::write(node.data().join("load.json"), json!({ "memory": 0.8, "critical": true }).to_string()).unwrap();
    until(node, |status| status["own"]["encoder_bytes"] == 0).await;
    assert_eq!(embed(node, "bert", &passages(2)).await, vectors);
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_full_node_pages_experts_and_keeps_its_precision_context_and_cache() {
    let _turn = turn().await;
    let ((model, node), mut mesh) = (long_model_and_node(), Mesh::new(launcher()).unwrap());
    let node = &*mesh.create(node).await.unwrap();
    import_embedder(node, "bert").await;
    let vectors = embed(node, "bert", &passages(50)).await;
    // The chat model gets the plan that it would have alone.
    import_as(&node.data(), &model.dir(), MODEL).await;
    serves(&node.data(), 5120, true).await;
    let (text, _) = complete(node).await;
    let pages = |status: &Value| status["own"]["ledger"]["disk_cache_bytes_reserved"] != 0;
    for round in 1..=2 {
        assert_eq!(embed(node, "bert", &passages(50)).await, vectors);
        assert!(pages(&until(node, |_| true).await));
        assert_eq!(complete(node).await.0, text);
        // In the second round, it is freed for being idle.
        if round == 1 {
            coel_at(&node.data(), ["model", "unload", "bert"]).await.printed();
        }
        let status = until(node, |status| !pages(status)).await;
        assert_eq!(status["model_details"][1]["prefix_cache"]["memory_tokens"], 96 * round);
        serves(&node.data(), 5120, true).await;
    }
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn encoders_take_turns_on_a_small_node_and_one_that_cannot_fit_is_refused() {
    let _turn = turn().await;
    let ample = lone_node().await;
    import_embedder(&ample.nodes()[0], "bert").await;
    let expected = embed(&ample.nodes()[0], "bert", &passages(200)).await;
    let bytes = metric(&ample.nodes()[0], "encoder_memory_bytes").await as u64;
    let status = until(&ample.nodes()[0], |_| true).await;
    assert_eq!(status["own"]["memory_bytes"], bytes);
    let without_tokenizer = status["own"]["memory_by_use"]["encoders"].as_u64().unwrap();

    let mut mesh = Mesh::new(launcher()).unwrap();
    let small = &*mesh.create(NodeSpec { memory_bytes: without_tokenizer - 1, ..spec("small") }).await.unwrap();
    import_embedder(small, "bert").await;
    import_embedder(small, "xlm-roberta").await;
    let (code, reply) = request(small, "/v1/embeddings", json!({ "model": "bert", "input": "a" })).await;
    assert!(code == 400 && reply.to_string().contains("--memory"), "{code} {reply}");

    add_members(&mut mesh, [NodeSpec { memory_bytes: bytes * 3 / 2, ..spec("b") }]).await;
    let (node, inputs) = (&mesh.nodes()[1], passages(200));
    let (vectors, _) = tokio::join!(embed(node, "bert", &inputs), embed(node, "xlm-roberta", &inputs));
    assert_eq!(vectors, expected);
    until(node, |status| status["own"]["encoder_bytes"] != 0).await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_removal_waits_for_a_batch_on_another_node() {
    let _turn = turn().await;
    let mesh = two_hosts_and_a_client().await;
    let [a, b, client] = mesh.nodes() else { unreachable!() };
    let computed = async || metric(a, "embedding_inputs_total").await + metric(b, "embedding_inputs_total").await;
    let before = computed().await;
    let inputs = passages(16_000);
    let removal = async {
        while computed().await == before {}
        coel_at(&a.data(), ["model", "rm", "bert"]).await.printed();
    };
    let (vectors, ()) = tokio::join!(embed(client, "bert", &inputs), removal);
    assert_eq!(vectors.len(), inputs.len());
}

#[tokio::test]
async fn embedding_models_export_as_their_original_files() {
    let _turn = turn().await;
    let mesh = lone_node().await;
    let node = &mesh.nodes()[0];
    for (model, folder, file) in [("bert", "bert", "model.safetensors"), ("bert.gguf", "", "bert.gguf")] {
        import_embedder(node, model).await;
        let exported = mesh.folder().join(format!("{model}-exported"));
        coel_at(&node.data(), ["weights", "export", exported.to_str().unwrap(), "--model", model]).await.printed();
        crate::gguf::assert_same_file(&exported.join(file), &Path::new(FIXTURES).join(folder).join(file));
        import_as(&node.data(), &exported, model).await;
    }
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_batch_finishes_on_the_version_that_an_update_replaces() {
    let _turn = turn().await;
    let mesh = lone_node().await;
    let node = &mesh.nodes()[0];
    let folder = tempfile::tempdir().unwrap();
    let source = folder.path().join("bert");
    crate::encoder_sources::copy(&Path::new(FIXTURES).join("bert"), &source);
    import_as(&node.data(), &source, "bert").await;
    let inputs = passages(16_000);
    let old = embed(node, "bert", &inputs[..1]).await;
    std::fs::write(source.join("1_Pooling/config.json"), r#"{"pooling_mode_lasttoken": true}"#).unwrap();
    let before = metric(node, "embedding_inputs_total").await;
    let update = async {
        while metric(node, "embedding_inputs_total").await == before {}
        import_as(&node.data(), &source, "bert").await;
    };
    let (vectors, ()) = tokio::join!(embed(node, "bert", &inputs), update);
    assert_eq!(vectors[0], old[0]);
    assert_ne!(embed(node, "bert", &inputs[..1]).await, old);
}
