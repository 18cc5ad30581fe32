//! Several models share a mesh: a request may load its model and evict others, without failures or budget overruns.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use coel_node::control::{ControlRequest, Scope};
use coel_node::deployment::{ModelState, ModelSummary};
use coel_node::monitor::status::StatusDocument;
use coel_testnet::Budget;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::{NodeSpec, Start};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

use crate::support::{
    add_members, coel_at, eventually, eventually_some, fixture, founded_by, get, guarded, metric_at, post, sse,
    synthesize, turn, until,
};

const POLL: Duration = Duration::from_millis(20);
/// Models that were used within about this time count as equally recent for the planner.
const BUSY_FOR: Duration = Duration::from_millis(200);
/// More tokens than a connection's buffers hold.
const LONG: u64 = 1900;

/// Writes a small dense model. Each seed gives different weights of the same size.
pub fn write_model(folder: &Path, name: &str, seed: u64) -> PathBuf {
    let dir = folder.join(name);
    synthesize(&dir, seed, |config| {
        *config = json!({
            "model_type": "qwen2", "dtype": "bfloat16", "vocab_size": 4096, "hidden_size": 128, "intermediate_size": 128,
            "num_hidden_layers": 2, "num_attention_heads": 4, "num_key_value_heads": 1, "max_position_embeddings": 2048,
            "eos_token_id": 2,
        });
    });
    dir
}

/// A node that holds every model at exact precision, so that a model's size and replies do not depend on the others.
fn exact_node(name: &str, memory_bytes: u64, kv_tokens: usize) -> NodeSpec {
    let flags = ["--precision", "exact", "--trunk", "exact"].map(Into::into).into();
    NodeSpec { name: name.into(), memory_bytes, kv_tokens, flags, ..NodeSpec::default() }
}

fn request(model: Option<&str>, tokens: u64) -> Value {
    let mut body = json!({"prompt": "The story of the", "ignore_eos": true, "temperature": 0, "max_tokens": tokens, "logprobs": 0});
    body.as_object_mut().unwrap().extend(model.map(|model| ("model".into(), model.into())));
    body
}

struct Client {
    api: String,
    data: PathBuf,
}

impl Client {
    fn of(mesh: &Mesh, index: usize) -> Self {
        let node = &mesh.nodes()[index];
        Self { api: node.api().unwrap(), data: node.data() }
    }

    async fn model(&self, args: &[&str]) -> String {
        coel_at(&self.data, ["model"].iter().chain(args)).await.printed().to_owned()
    }

    async fn import(&self, dir: &Path, name: &str) {
        self.model(&["import", dir.to_str().unwrap(), "--name", name]).await;
    }

    async fn post(&self, body: Value) -> (u16, Value) {
        post(&format!("{}/v1/completions", self.api), body.to_string()).await
    }

    /// The text and the log-probabilities of a short completion, which must succeed.
    async fn reply(&self, model: Option<&str>) -> Value {
        let (status, reply) = self.post(request(model, 12)).await;
        assert_eq!(status, 200, "{model:?}: {reply}");
        reply["choices"][0].clone()
    }

    async fn models(&self) -> BTreeMap<String, ModelSummary> {
        let status: StatusDocument = Scope::from(self.data.as_path()).ask(ControlRequest::Status).await.unwrap();
        status.model_details.into_iter().map(|model| (model.name.clone(), model)).collect()
    }

    async fn until(&self, wanted: impl Fn(&BTreeMap<String, ModelSummary>) -> bool) -> BTreeMap<String, ModelSummary> {
        eventually_some(async || Some(self.models().await).filter(&wanted)).await
    }

    /// The names of the models that are not unloaded.
    async fn resident(&self) -> Vec<String> {
        let models = self.models().await.into_values();
        models.filter(|model| model.state != ModelState::Unloaded).map(|model| model.name).collect()
    }

    async fn metric(&self, name: &str) -> u64 {
        metric_at(&self.api, name).await
    }

    /// Starts a long stream without reading it, and returns once the node is blocked by backpressure.
    async fn unread_stream(&self, model: &str) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(8 << 10).unwrap();
        let mut stream = socket.connect(self.api.strip_prefix("http://").unwrap().parse().unwrap()).await.unwrap();
        let mut body = request(Some(model), LONG);
        body["stream"] = true.into();
        let (head, body) = ("POST /v1/completions HTTP/1.0\r\nHost: localhost", body.to_string());
        let text = format!("{head}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        stream.write_all(text.as_bytes()).await.unwrap();
        eventually(async || self.metric("coel_answers_unread").await > 0).await;
        stream
    }
}

/// A request for `other` waits while one for `running` is in progress, and both succeed.
async fn a_long_request_survives_an_eviction(node: &Client, running: &str, other: &str) {
    let (_, whole) = node.post(request(Some(running), LONG)).await;
    let mut stream = node.unread_stream(running).await;
    let read = async {
        node.until(|models| models[running].state != ModelState::Loaded).await;
        let mut read = String::new();
        guarded(stream.read_to_string(&mut read)).await.unwrap();
        read
    };
    let (read, _) = tokio::join!(read, node.reply(Some(other)));
    assert_eq!(whole["choices"][0]["text"], sse::completion_text(&read));
}

/// Two clients per model send requests continuously, until each model has been loaded twice more.
async fn busy_models_take_turns(node: &Client, replies: [(&str, &Value); 2]) {
    let (before, is_over) = (node.models().await, AtomicBool::new(false));
    let ask = async |(model, expected): (&str, &Value)| {
        while !is_over.load(Ordering::Relaxed) {
            assert_eq!(node.reply(Some(model)).await, *expected, "{model}");
        }
    };
    let turns = async {
        node.until(|now| replies.iter().all(|(model, _)| now[*model].loads >= before[*model].loads + 2)).await;
        is_over.store(true, Ordering::Relaxed);
    };
    let budget = async {
        let budget = node.metric("coel_memory_budget_bytes").await;
        while !is_over.load(Ordering::Relaxed) {
            let used = node.metric("coel_memory_bytes").await;
            assert!(used <= budget, "{used} of {budget} bytes");
            tokio::time::sleep(POLL).await;
        }
    };
    tokio::join!(ask(replies[0]), ask(replies[0]), ask(replies[1]), ask(replies[1]), turns, budget);
}

#[tokio::test]
async fn a_node_with_memory_for_two_models_serves_three() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let dirs = [("a", 1), ("b", 2), ("c", 3)].map(|(name, seed)| write_model(folder.path(), name, seed));
    let budget = Budget::of(&dirs[0]).unwrap();
    let mut mesh = founded_by(exact_node("only", budget.fixed_bytes * 5 / 2, budget.kv_tokens)).await;
    let node = Client::of(&mesh, 0);
    node.import(&dirs[0], "a").await;
    until(&mut mesh, 0, "a is served", |status| status.readiness.ready).await;
    let a = node.reply(None).await;

    // A new model evicts nothing, and never becomes the default.
    node.import(&dirs[1], "b").await;
    node.model(&["load", "b"]).await;
    node.import(&dirs[2], "c").await;
    let b = node.reply(Some("b")).await;
    assert_eq!(node.reply(Some("a")).await, a);
    let b_used = Instant::now();
    while b_used.elapsed() < BUSY_FOR {
        assert_eq!(node.reply(None).await, a);
    }
    assert_eq!(node.post(request(Some("d"), 1)).await.0, 404);
    assert_eq!(node.post(json!({"model": "c", "prompt": [1 << 20]})).await.0, 400);
    assert_eq!(node.resident().await, ["a", "b"], "a bad request loads nothing");

    let c = node.reply(Some("c")).await;
    assert!(a != b && b != c && c != a, "{a} {b} {c}");
    assert_eq!(node.resident().await, ["a", "c"], "b was the least recently used");
    node.model(&["load", "a", "--pin"]).await;
    assert_eq!([node.reply(Some("c")).await, node.reply(Some("b")).await], [c.clone(), b.clone()]);
    assert_eq!(node.resident().await, ["a", "b"], "a is pinned");
    node.model(&["load", "b", "--pin"]).await;
    let (status, refused) = node.post(request(Some("c"), 1)).await;
    assert!(status == 400 && refused["error"]["message"].as_str().unwrap().contains("pinned"), "{status} {refused}");
    node.model(&["load", "b", "--unpin"]).await;

    a_long_request_survives_an_eviction(&node, "b", "c").await;
    busy_models_take_turns(&node, [("b", &b), ("c", &c)]).await;
    assert_eq!(node.metric("coel_requests_failed_total").await, 0);
    assert_eq!(node.models().await["a"].loads, 1);

    // The node is ready even if its default model is unloaded, because a request would load it.
    node.model(&["default", "b"]).await;
    node.model(&["alias", "third", "c"]).await;
    node.model(&["unload", "b"]).await;
    assert_eq!(node.models().await["b"].memory_bytes, 0);
    assert_eq!(get(&format!("{}/readyz", node.api)).await.0, 200);
    mesh.node(0).kill();
    mesh.node(0).start(&Start::Again).await.unwrap();
    until(&mut mesh, 0, "it is back", |status| status.readiness.ready).await;
    let node = Client::of(&mesh, 0);
    let models = node.models().await;
    assert!(models["a"].pinned && models["b"].default && models["b"].state == ModelState::Unloaded, "{models:#?}");
    assert_eq!([node.reply(None).await, node.reply(Some("third")).await], [b.clone(), c.clone()]);

    node.model(&["rm", "a"]).await;
    node.model(&["rm", "b"]).await;
    assert_eq!(node.post(request(Some("a"), 1)).await.0, 404);
    assert_eq!(node.reply(None).await, c, "the only remaining model is the default");
}

#[tokio::test]
async fn a_small_model_is_whole_on_one_node_while_a_large_one_spans_two() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let dir = write_model(folder.path(), "small", 1);
    let (large, small) = (Budget::of(&fixture()).unwrap(), Budget::of(&dir).unwrap());
    let memory_bytes = large.bytes(60) + small.fixed_bytes;
    assert!(memory_bytes < large.bytes(100), "the large model must not fit one node");
    let spec = |name| exact_node(name, memory_bytes, large.kv_tokens);
    let mut mesh = founded_by(spec("one")).await;
    add_members(&mut mesh, [spec("two")]).await;
    let nodes = [Client::of(&mesh, 0), Client::of(&mesh, 1)];
    nodes[0].import(&fixture(), "large").await;
    let is_in_memory = |model: &ModelSummary| model.state == ModelState::Loaded && model.nodes.len() == 2;
    nodes[0].until(|models| is_in_memory(&models["large"])).await;
    let alone = nodes[0].reply(None).await;

    // Each node has only one of the checkpoints.
    nodes[1].import(&dir, "small").await;
    nodes[1].model(&["load", "small"]).await;
    // Check the first placement, without waiting for the large model: a model in use may get a second copy 10 s later.
    let models = nodes[0].until(|models| models.get("small").is_some_and(|small| !small.nodes.is_empty())).await;
    assert_eq!(models["small"].nodes.len(), 1, "{models:#?}");
    nodes[0].until(|models| is_in_memory(&models["large"])).await;
    let small = nodes[1].reply(Some("small")).await;
    for node in &nodes {
        assert_eq!([node.reply(None).await, node.reply(Some("small")).await], [alone.clone(), small.clone()]);
        assert!(node.metric("coel_memory_bytes").await <= memory_bytes);
    }

    // A request on the follower loads the model on both nodes again.
    nodes[1].model(&["unload", "large"]).await;
    nodes[0].until(|models| models["large"].state == ModelState::Unloaded && models["large"].memory_bytes == 0).await;
    assert_eq!(nodes[1].reply(Some("large")).await, alone);
    assert_eq!(nodes[0].reply(Some("small")).await, small);
    for node in &nodes {
        assert_eq!(node.metric("coel_requests_failed_total").await, 0);
    }
}
