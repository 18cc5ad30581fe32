//! Tests publishing, fetching, serving and removing adapters.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use coel_adapters::{Adapter, Target, peft};
use coel_node::monitor::status::StatusDocument;
use coel_store::{Precision, Split};
use coel_testnet::Shares;
use coel_testnet::ask::Transcript;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::{NodeSpec, Start};
use coel_testnet::cluster::stages::{self, Goal, MODEL, spec};
use coel_weights::config::ModelSpec;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::stages::{assert_same, client};
use crate::support::{QUESTION, add_members, coel_at, eventually, fixture, get, post, turn, until};

const FACTS: &str = "model:facts";
/// Attempts at a step that needs a request to be still running. On a busy machine, the request may end first.
const ATTEMPTS: usize = 5;

fn shares() -> Shares {
    Shares::of(&fixture(), Precision::Exact, 512).unwrap()
}

fn model_spec() -> ModelSpec {
    ModelSpec::from_bytes(&std::fs::read(fixture().join("config.json")).unwrap()).unwrap()
}

/// An adapter with random updates of attention and of every expert.
pub fn random_adapter(rank: usize, seed: u64) -> Adapter {
    let (spec, mut rng) = (model_spec(), StdRng::seed_from_u64(seed));
    let mut adapter = Adapter::new(&spec);
    for index in 0..spec.layers().len() {
        let experts = (0..spec.num_experts() as u16).flat_map(Target::of_expert);
        let layer = adapter.layers.entry(index).or_default();
        layer.initialize(&spec, index, Target::ATTENTION.into_iter().chain(experts), rank, rank as f32, seed).unwrap();
        for (_, pair) in layer.pairs_mut() {
            pair.weights_mut()[1].iter_mut().for_each(|weight| *weight = rng.random_range(-0.05..0.05));
        }
    }
    adapter
}

/// Writes `adapter` to the PEFT folder `name` in the mesh's folder.
pub fn folder(mesh: &Mesh, name: &str, adapter: &Adapter) -> String {
    let dir = mesh.folder().join(name);
    peft::export(adapter, &model_spec(), &dir, false).unwrap();
    dir.to_str().unwrap().to_owned()
}

async fn mesh(split: Split, nodes: Vec<NodeSpec>, goal: Goal) -> Mesh {
    crate::stages::mesh(&fixture(), split, nodes, goal).await.0
}

/// One node with the whole model.
async fn alone() -> Mesh {
    mesh(Split::Auto, vec![spec("alone", 2 * shares().whole(), &shares())], Goal::SERVING.at_once()).await
}

/// `coel adapter ARGS --json` on a node.
async fn adapter(mesh: &Mesh, node: usize, args: &[&str]) -> Value {
    let args = ["adapter"].iter().chain(args).chain(&["--json"]);
    coel_at(&mesh.nodes()[node].data(), args).await.json()
}

fn request(model: &str, max_tokens: usize) -> Value {
    json!({
        "model": model, "prompt": QUESTION, "max_tokens": max_tokens, "temperature": 0, "ignore_eos": true, "logprobs": 2,
    })
}

async fn reply(mesh: &Mesh, node: usize, model: &str) -> Transcript {
    client(mesh, node).complete(request(model, 8)).await.unwrap()
}

fn url(mesh: &Mesh, node: usize, path: &str) -> String {
    format!("{}{path}", mesh.nodes()[node].api().unwrap())
}

/// Waits until a node sees `version` as the current version of `facts`, or with `None`, sees the adapter as removed.
async fn until_current(mesh: &Mesh, node: usize, version: Option<u64>) {
    eventually(async || {
        let model: Value = serde_json::from_str(&get(&url(mesh, node, "/v1/models/facts")).await.1).unwrap();
        model["coel"]["adapter"]["version"].as_u64() == version
    })
    .await;
}

/// The files of an adapter's layers in a data folder.
fn layer_files(data: &Path, adapter: &Adapter) -> Vec<PathBuf> {
    let names = adapter.encode().0.layers.into_iter().map(|entry| coel_store::BlobId(entry.hash).to_string());
    names.map(|name| data.join("blobs").join(&name[..2]).join(&name)).collect()
}

/// Checks that every API selects `facts`, echoes the model, reports the version, and returns 404 for an unknown
/// adapter.
async fn check_apis(mesh: &Mesh, node: usize, id: &Value) {
    let listed: Value = serde_json::from_str(&get(&url(mesh, node, "/v1/models")).await.1).unwrap();
    assert_eq!(
        json!([listed["data"][0]["id"], listed["data"][1]["id"], listed["data"][1]["parent"]]),
        json!([MODEL, FACTS, MODEL])
    );
    let messages = json!([{"role": "user", "content": QUESTION}]);
    for (path, mut body) in [
        ("/v1/chat/completions", json!({"messages": messages, "max_tokens": 1})),
        ("/v1/completions", json!({"prompt": [QUESTION, "Hello"], "max_tokens": 1})),
        ("/v1/responses", json!({"input": QUESTION, "max_output_tokens": 16})),
        ("/v1/messages", json!({"messages": messages, "max_tokens": 1})),
    ] {
        for (model, status) in [(FACTS, 200), ("facts", 200), ("model:fact", 404), ("model:facts@2", 404)] {
            body["model"] = model.into();
            let (code, reply) = post(&url(mesh, node, path), body.to_string()).await;
            assert_eq!(code, status, "{path} {model}: {reply}");
            if code == 200 {
                let used = json!({"name": "facts", "version": 1, "id": id});
                assert_eq!((&reply["model"], &reply["usage"]["coel"]["adapter"]), (&json!(model), &used), "{path}");
            }
        }
    }
}

#[tokio::test]
async fn an_expert_split_without_spare_memory_serves_adapter_versions_like_one_node() {
    let _turn = turn().await;
    let nodes = ["a", "b"].map(|name| spec(name, shares().percent(70), &shares())).into();
    let (mesh, alone) = tokio::join!(mesh(Split::Experts, nodes, Goal::SERVING), alone());
    let (one, two) = (random_adapter(4, 1), random_adapter(4, 2));
    let (first, second, data) = (folder(&mesh, "facts", &one), folder(&mesh, "two", &two), mesh.nodes()[1].data());
    let base = reply(&alone, 0, MODEL).await;

    let published = adapter(&mesh, 0, &["import", &first]).await;
    assert_eq!(json!([published["model"], published["version"], published["copies"]]), json!([FACTS, 1, 2]));
    // Import the same weights from the Hugging Face cache, by naming their file in a folder that also has another
    // adapter.
    let weights = folder(&mesh, "models--me--facts/snapshots/1a758c", &two) + "/best.safetensors";
    std::fs::copy(format!("{first}/adapter_model.safetensors"), &weights).unwrap();
    let again = adapter(&alone, 0, &["import", &weights]).await;
    assert_eq!([&again["model"], &again["id"]], [&published["model"], &published["id"]]);
    let adapted = reply(&alone, 0, FACTS).await;
    assert!(adapted.first_difference(&base).is_some());
    for node in 0..2 {
        let (with, without) = tokio::join!(reply(&mesh, node, FACTS), reply(&mesh, node, MODEL));
        assert_same(&with, &adapted);
        assert_same(&without, &base);
        assert!(with.usage["coel"]["rows_remote"].as_u64() > Some(0) && without.usage["coel"]["adapter"].is_null());
        // The planner had filled the budget, so experts were paged out for the adapter.
        let own = mesh.nodes()[node].status().await.unwrap().own;
        let weights = own.ledger.unwrap().total() + one.bytes();
        assert!(own.paged > 0 && weights <= own.memory_bytes && own.memory_bytes <= own.memory_budget_bytes, "{own:?}");
    }
    check_apis(&mesh, 1, &published["id"]).await;
    assert!(coel_at(&data, ["status"]).await.printed().contains("adapter   model:facts, version 1"));
    let chat =
        json!({"model": FACTS, "messages": [{"role": "user", "content": QUESTION}], "max_tokens": 8, "temperature": 0});
    let said = post(&url(&alone, 0, "/v1/chat/completions"), chat.to_string()).await.1;
    let printed = coel_at(&data, ["chat", QUESTION, "--adapter", "facts", "--max-tokens", "8"]).await;
    assert_eq!(Some(printed.printed()), said["choices"][0]["message"]["content"].as_str().map(str::trim));

    // Two nodes publish at once.
    let (import, merge) = (["import", &second, "--name", "facts"], ["merge", "facts@1", &second, "--name", "facts"]);
    let (imported, merged) = tokio::join!(adapter(&mesh, 0, &import), adapter(&mesh, 1, &merge));
    let mut numbers = [&imported, &merged["published"]].map(|published| published["version"].as_u64().unwrap());
    numbers.sort_unstable();
    assert_eq!(numbers, [2, 3]);
    until_current(&mesh, 1, Some(3)).await;
    assert!(reply(&mesh, 1, FACTS).await.first_difference(&adapted).is_some());
    assert_same(&reply(&mesh, 1, "model:facts@1").await, &adapted);
    for version in [2, 1] {
        assert_eq!(adapter(&mesh, 1, &["rollback", "facts"]).await["version"], version);
    }
    coel_at(&data, ["adapter", "rollback", "facts"]).await.refused(1, &["no version before 1"]);
    assert_same(&reply(&mesh, 1, FACTS).await, &adapted);

    // `gc` keeps adapters, and a repair replaces their corrupt blobs.
    coel_at(&data, ["weights", "gc"]).await.printed();
    let files = [layer_files(&data, &one), layer_files(&data, &two)].concat();
    assert!(files.iter().all(|file| file.exists()));
    let intact = std::fs::read(&files[0]).unwrap();
    std::fs::write(&files[0], vec![7; intact.len()]).unwrap();
    coel_at(&data, ["weights", "verify", "--repair"]).await.printed();
    assert!(std::fs::read(&files[0]).unwrap() == intact);
    let exported = mesh.folder().join("exported");
    adapter(&mesh, 1, &["export", "facts", "--out", exported.to_str().unwrap()]).await;
    assert!(peft::import(&exported, &model_spec()).unwrap().layers == one.layers);

    // Removing the adapter through one node frees its disk space and memory on the other.
    adapter(&mesh, 0, &["rm", "facts"]).await;
    until_current(&mesh, 1, None).await;
    assert_eq!(post(&url(&mesh, 1, "/v1/completions"), request(FACTS, 1).to_string()).await.0, 404);
    eventually(async || {
        files.iter().all(|file| !file.exists()) && mesh.nodes()[1].status().await.unwrap().own.paged == 0
    })
    .await;
    assert_same(&reply(&mesh, 1, MODEL).await, &base);
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_staged_request_keeps_its_adapter_across_adapter_removal_and_a_stage_restart() {
    const ENTRY: usize = 2;
    let _turn = turn().await;
    let nodes = [("a", shares().stage(2)), ("b", shares().stage(2)), ("entry", shares().entry())];
    let nodes = nodes.map(|(name, bytes)| spec(name, bytes, &shares())).into();
    let (mut mesh, alone) = tokio::join!(mesh(Split::Layers, nodes, Goal::STAGED), alone());
    let weights = random_adapter(2, 1);
    let facts = folder(&mesh, "facts", &weights);
    adapter(&alone, 0, &["import", &facts]).await;
    let expected = client(&alone, 0).complete(request(FACTS, 400)).await.unwrap();
    for attempt in 1.. {
        adapter(&mesh, ENTRY, &["import", &facts]).await;
        let mut reply = client(&mesh, ENTRY).start(request(FACTS, 400));
        assert!(reply.receives(2).await);
        mesh.node(1).kill();
        adapter(&mesh, ENTRY, &["rm", "facts"]).await;
        // Only the entry node is sure to still have the version, because its request has pinned it.
        layer_files(&mesh.nodes()[1].data(), &weights).iter().for_each(|file| _ = std::fs::remove_file(file));
        mesh.node(1).start(&Start::Again).await.unwrap();
        let reply = reply.finish().await.unwrap();
        assert_same(&reply, &expected);
        assert_eq!(reply.usage["coel"]["adapter"]["name"], "facts");
        stages::wait_for(&mut mesh, Goal::STAGED.at_once()).await.unwrap();
        if reply.failovers() > 0 {
            break;
        }
        assert!(attempt < ATTEMPTS, "no kill interrupted the request: {}", reply.usage);
    }
    assert_same(&reply(&mesh, ENTRY, MODEL).await, &reply(&alone, 0, MODEL).await);
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_later_member_serves_an_adapter_after_a_restart_without_the_node_that_published_it() {
    let _turn = turn().await;
    let node = |name| spec(name, 2 * shares().whole(), &shares());
    let mut mesh = mesh(Split::Auto, vec![node("a")], Goal::SERVING.at_once()).await;
    let facts = folder(&mesh, "facts", &random_adapter(2, 1));
    adapter(&mesh, 0, &["import", &facts]).await;
    let expected = reply(&mesh, 0, FACTS).await;
    add_members(&mut mesh, [node("b")]).await;
    let has_all = |status: &StatusDocument| status.own.experts == model_spec().experts().count();
    until(&mut mesh, 1, "b holds every expert", has_all).await;
    eventually(async || adapter(&mesh, 0, &["ls"]).await[0]["versions"][0]["copies"] == 2).await;
    mesh.node(1).stop().await;
    mesh.node(0).kill();
    coel_at(&mesh.nodes()[1].data(), ["weights", "gc"]).await.printed();
    mesh.node(1).start(&Start::Again).await.unwrap();
    until(&mut mesh, 1, "b serves alone", |status| status.readiness.ready && has_all(status)).await;
    assert_same(&reply(&mesh, 1, FACTS).await, &expected);
}

#[tokio::test]
async fn precision_follows_the_training_data_and_an_adapter_beyond_the_budget_is_refused() {
    let _turn = turn().await;
    let node = NodeSpec { name: "a".into(), memory_bytes: shares().percent(40), kv_tokens: 512, ..NodeSpec::default() };
    let mut mesh = mesh(Split::Auto, vec![node], Goal::SERVING.at_once()).await;
    let precisions = |status: &StatusDocument| -> BTreeMap<String, Precision> {
        status.placement.iter().map(|(expert, replicas)| (expert.clone(), replicas[0].precision)).collect()
    };
    // In each layer, the training data used only four experts, all at the lowest precision.
    let (before, model) = (precisions(&mesh.nodes()[0].status().await.unwrap()), model_spec());
    let (mut trained, mut used) = (random_adapter(1, 1), Vec::new());
    for layer in 0..model.num_hidden_layers() {
        let tokens = trained.metadata.expert_tokens.entry(layer).or_insert(vec![0; model.num_experts()]);
        for index in
            (0..model.num_experts()).filter(|index| before[&format!("{layer}.{index}")] == Precision::Q4).take(4)
        {
            tokens[index] = 10_000;
            used.push(format!("{layer}.{index}"));
        }
    }
    assert!(used.len() >= 8, "{before:?}");
    adapter(&mesh, 0, &["import", &folder(&mesh, "facts", &trained)]).await;
    until(&mut mesh, 0, "most of those experts have a higher precision", |status| {
        let now = precisions(status);
        2 * used.iter().filter(|expert| now[*expert] > Precision::Q4).count() > used.len() && status.readiness.ready
    })
    .await;

    adapter(&mesh, 0, &["import", &folder(&mesh, "large", &random_adapter(40, 1))]).await;
    let (code, refusal) = post(&url(&mesh, 0, "/v1/completions"), request("large", 1).to_string()).await;
    assert!(code == 503 && refusal.to_string().contains("more --memory"), "{code} {refusal}");
    assert_eq!(reply(&mesh, 0, FACTS).await.usage["coel"]["adapter"]["version"], 1);
}

#[tokio::test]
async fn an_adapter_chat_template_takes_precedence_over_the_model_override() {
    let _turn = turn().await;
    let mesh = alone().await;
    let (data, api) = (mesh.nodes()[0].data(), mesh.nodes()[0].api().unwrap().to_owned());
    let template = |tokens: usize| "<|im_start|>".repeat(tokens - 1) + "{{ messages[0].content }}";
    let prompt_tokens = async |model: &str| {
        let body = json!({"model": model, "messages": [{"role": "user", "content": "a"}], "max_tokens": 1}).to_string();
        let counted = post(&format!("{api}/v1/messages/count_tokens"), body.clone()).await.1;
        let reply = post(&format!("{api}/v1/chat/completions"), body).await.1;
        assert_eq!(counted["input_tokens"], reply["usage"]["prompt_tokens"], "{reply}");
        counted["input_tokens"].as_u64().unwrap()
    };
    let usual = prompt_tokens(MODEL).await;

    let dir = folder(&mesh, "facts", &random_adapter(1, 1));
    let file = format!("{dir}/chat_template.jinja");
    std::fs::write(&file, "{% if").unwrap();
    coel_at(&data, ["adapter", "import", &dir]).await.refused(1, &["not valid Jinja"]);
    coel_at(&data, ["model", "template", MODEL, &file]).await.refused(1, &["not valid Jinja"]);
    std::fs::write(&file, template(30)).unwrap();
    coel_at(&data, ["adapter", "import", &dir]).await.printed();
    assert_eq!([prompt_tokens(MODEL).await, prompt_tokens(FACTS).await], [usual, 30]);

    std::fs::write(&file, template(40)).unwrap();
    coel_at(&data, ["model", "template", MODEL, &file]).await.printed();
    assert_eq!([prompt_tokens(MODEL).await, prompt_tokens(FACTS).await], [40, 30]);
    assert_eq!(coel_at(&data, ["model", "template", MODEL]).await.printed(), template(40));
    let shows_replacement = async || coel_at(&data, ["show", MODEL]).await.printed().contains("template  replaced");
    assert!(shows_replacement().await);
    assert!(coel_at(&data, ["history"]).await.printed().contains("replaces the chat template"));
    coel_at(&data, ["model", "template", MODEL, "--reset"]).await.printed();
    assert!(!shows_replacement().await);
    assert_eq!(prompt_tokens(MODEL).await, usual);
    mesh.shut_down().await;
}

#[tokio::test]
async fn removing_a_model_saves_its_adapters_and_removing_an_adapter_deletes_its_examples() {
    let _turn = turn().await;
    let mesh = crate::support::lone_node().await;
    let data = mesh.nodes()[0].data();
    let model = fixture();
    let import = ["model", "import", model.to_str().unwrap(), "--name", MODEL];
    coel_at(&data, import).await.printed();
    adapter(&mesh, 0, &["import", &folder(&mesh, "facts", &random_adapter(2, 1))]).await;
    let expected = reply(&mesh, 0, FACTS).await;

    let saved = data.join("removed-adapters");
    std::fs::write(&saved, "not a folder").unwrap();
    coel_at(&data, ["rm", MODEL]).await.refused(1, &["was not removed", "facts@1"]);
    std::fs::remove_file(&saved).unwrap();
    let removed = coel_at(&data, ["rm", MODEL]).await;
    let saved = std::fs::read_dir(saved).unwrap().next().unwrap().unwrap().path();
    assert!(removed.stderr.contains(saved.to_str().unwrap()) && removed.stderr.contains("Removed"), "{removed:?}");
    coel_at(&data, import).await.printed();
    adapter(&mesh, 0, &["import", saved.to_str().unwrap(), "--name", "facts"]).await;
    assert_same(&reply(&mesh, 0, FACTS).await, &expected);

    let examples = data.join("training/facts/examples");
    std::fs::create_dir_all(&examples).unwrap();
    adapter(&mesh, 0, &["rm", "facts"]).await;
    assert!(!examples.exists());
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn an_adapter_outlasts_a_lost_log_and_the_removal_of_a_model_without_a_manifest() {
    let _turn = turn().await;
    let mut mesh = crate::support::lone_node().await;
    let data = mesh.nodes()[0].data();
    let model = fixture();
    let import = ["model", "import", model.to_str().unwrap(), "--name", MODEL, "--wait"];
    coel_at(&data, import).await.printed();
    adapter(&mesh, 0, &["import", &folder(&mesh, "facts", &random_adapter(2, 1))]).await;
    let expected = reply(&mesh, 0, FACTS).await;

    eventually(async || crate::stored_copies::records(&data).contains("facts")).await;
    assert!(mesh.node(0).stop().await);
    std::fs::remove_dir_all(data.join("log")).unwrap();
    mesh.node(0).start(&Start::New).await.unwrap();
    coel_at(&data, ["weights", "gc"]).await.printed();
    coel_at(&data, ["model", "restore"]).await.printed();
    assert_same(&reply(&mesh, 0, FACTS).await, &expected);

    assert!(mesh.node(0).stop().await);
    let below = |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    for blob in below(data.join("blobs")).flat_map(below) {
        if std::fs::read(&blob).unwrap().starts_with(b"\xa5\x66format") {
            std::fs::remove_file(blob).unwrap();
        }
    }
    mesh.node(0).start(&Start::Again).await.unwrap();
    coel_at(&data, ["rm", MODEL]).await.printed();
    let saved = below(data.join("removed-adapters")).next().unwrap();
    assert!(saved.join("coel-manifest.json").exists());
    coel_at(&data, import).await.printed();
    adapter(&mesh, 0, &["import", saved.to_str().unwrap(), "--name", "facts"]).await;
    assert_same(&reply(&mesh, 0, FACTS).await, &expected);
}
