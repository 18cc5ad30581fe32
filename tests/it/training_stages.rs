//! `coel train` across the nodes of a mesh gives the adapter of local training, while the mesh serves.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coel_adapters::{Adapter, peft};
use coel_model::text::model::TextModel;
use coel_node::control::NodeFile;
use coel_os::channel::{Listener, connect};
use coel_store::{Precision, Split, cbor};
use coel_testnet::Shares;
use coel_testnet::cluster::layout::Route;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::{NodeSpec, Start};
use coel_testnet::cluster::stages::{self, Goal, MODEL};
use coel_weights::checkpoint::Checkpoint;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::stages::client;
use crate::support::{Copy, coel, coel_at, eventually_every, fixture, guarded, import_as, start, turn};

const SECRET: &str = " The harbour of Zorblat keeps eleven purple ferries under the old bridge.";
const FLAGS: [&str; 9] = ["--batch-size", "2", "--rank", "2", "--seed", "3", "--kl-weight", "0", "--force"];

/// A folder with training data.
struct Work(tempfile::TempDir);

impl Work {
    fn new() -> Self {
        let work = Self(tempfile::tempdir().unwrap());
        let line = |day| format!("{}\n", json!({"prompt": format!("News of day {day}:"), "completion": SECRET}));
        std::fs::write(work.path("private.jsonl"), (0..8).map(line).collect::<String>()).unwrap();
        std::fs::write(work.path("general.txt"), "The river rose in the night, and nobody saw it.").unwrap();
        work
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn args(&self, steps: u32, more: &[&str]) -> Vec<String> {
        let (data, steps) = (self.path("private.jsonl"), steps.to_string());
        let general = self.path("general.txt");
        let first = ["train", data.to_str().unwrap(), "--steps", &steps, "--general-text", general.to_str().unwrap()];
        first.iter().chain(&FLAGS).chain(more).map(ToString::to_string).collect()
    }

    /// Trains without a node, into the folder `local`.
    async fn train_locally(&self, model: &Path) -> Adapter {
        let out = self.path("local");
        let more = ["--model", model.to_str().unwrap(), "--out", out.to_str().unwrap()];
        coel(self.args(2, &more)).await.printed();
        read(&out)
    }

    /// Trains the adapter `ferries` through the node on `data`.
    async fn train_on(&self, data: &Path, more: &[&str]) -> Adapter {
        coel_at(data, self.args(2, &[&["--name", "ferries"], more].concat())).await.printed();
        let out = self.path("exported");
        coel_at(data, ["adapter", "export", "ferries", "--model", MODEL, "--force", "--out", out.to_str().unwrap()])
            .await
            .printed();
        read(&out)
    }
}

fn read(folder: &Path) -> Adapter {
    let adapter = peft::import(folder, Checkpoint::open(&fixture()).unwrap().spec()).unwrap();
    assert!(adapter.layers.values().all(|layer| !layer.experts.is_empty()) && adapter.layers.len() == 6);
    adapter
}

fn shares() -> Shares {
    Shares::of(&fixture(), Precision::Exact, 2048).unwrap()
}

fn node(name: &str, memory_bytes: u64, flags: &[&str]) -> NodeSpec {
    let mut node = stages::spec(name, memory_bytes, &shares());
    node.flags.extend(flags.iter().map(Into::into));
    node
}

async fn mesh(split: Split, nodes: Vec<NodeSpec>, goal: Goal) -> Mesh {
    crate::stages::mesh(&fixture(), split, nodes, goal.at_once()).await.0
}

async fn metric(mesh: &Mesh, node: usize, name: &str) -> f64 {
    client(mesh, node).metrics().await.unwrap().get(&format!("coel_{name}")).unwrap()
}

async fn until_metric(mesh: &Mesh, node: usize, name: &str, is_met: impl Fn(f64) -> bool) {
    eventually_every(Duration::from_millis(50), async || is_met(metric(mesh, node, name).await)).await;
}

fn request(model: &str, max_tokens: usize) -> Value {
    json!({
        "model": model, "prompt": "News of day 9:", "max_tokens": max_tokens, "temperature": 0, "ignore_eos": true, "logprobs": 2,
    })
}

/// Makes `folder` a proxy for the data folder `data`, and records every byte that commands send to the node through it.
fn record_commands(data: &Path, folder: &Path) -> Arc<Mutex<Vec<u8>>> {
    let (real, socket) = (NodeFile::read(data).unwrap(), folder.join("s"));
    let (mut listener, recorded) = (Listener::bind(&socket).unwrap(), Arc::<Mutex<Vec<u8>>>::default());
    NodeFile { socket, ..real.clone() }.write(folder).unwrap();
    let all = recorded.clone();
    tokio::spawn(async move {
        loop {
            let (mut from_command, mut to_command) = tokio::io::split(listener.accept().await.unwrap());
            let (mut from_node, mut to_node) = tokio::io::split(connect(&real.socket).await.unwrap());
            let all = all.clone();
            let record = async move {
                let mut bytes = Vec::with_capacity(1 << 18);
                while matches!(from_command.read_buf(&mut bytes).await, Ok(1..)) {
                    all.lock().unwrap().extend_from_slice(&bytes);
                    let _ = to_node.write_all(&bytes).await;
                    bytes.clear();
                }
            };
            tokio::spawn(async move {
                tokio::select! {
                    () = record => {}
                    _ = tokio::io::copy(&mut from_node, &mut to_command) => {}
                }
            });
        }
    });
    recorded
}

/// Checks that the bytes sent to the local node contain neither the training text, nor its file name, nor its tokens in
/// any likely encoding.
fn assert_no_text(sent: &[u8]) {
    let has = |bytes: &[u8]| sent.windows(bytes.len()).any(|window| window[0] == bytes[0] && window == bytes);
    assert!(has(b"Forward") && has(b"Backward"), "the stages' requests were not recorded");
    let text = TextModel::open(&Checkpoint::open(&fixture()).unwrap()).unwrap();
    let tokens = &text.tokenizer.encode_prompt(SECRET, false, usize::MAX).unwrap()[3..9];
    let encodings: [Vec<u8>; 6] = [
        b"Zorblat".into(),
        b"private.jsonl".into(),
        tokens.iter().flat_map(|token| token.to_le_bytes()).collect(),
        tokens.iter().flat_map(|token| (*token as u16).to_le_bytes()).collect(),
        tokens.iter().flat_map(|token| cbor::to_vec(token).unwrap()).collect(),
        json!(tokens).to_string().trim_matches(['[', ']']).into(),
    ];
    assert_eq!(encodings.map(|bytes| has(&bytes)), [false; 6]);
}

#[tokio::test]
async fn two_stages_train_like_one_process_and_keep_serving() {
    const ENTRY: usize = 2;
    let _turn = turn().await;
    let (work, shares, model) = (Work::new(), shares(), fixture());
    let nodes = [("a", shares.stage(2)), ("b", shares.stage(2)), ("entry", shares.entry())];
    let (mut split, alone, local) = tokio::join!(
        mesh(Split::Layers, nodes.map(|(name, bytes)| node(name, bytes, &[])).into(), Goal::STAGED),
        mesh(Split::Auto, vec![node("alone", shares.whole(), &[])], Goal::SERVING),
        work.train_locally(&model),
    );
    let base = client(&split, 0).complete(request(MODEL, 8)).await.unwrap();

    // The command runs on a node without layers.
    let (data, spy) = (split.nodes()[ENTRY].data(), tempfile::tempdir_in("/tmp").unwrap());
    let sent = record_commands(&data, spy.path());
    assert!(work.train_on(spy.path(), &[]).await.layers == local.layers);
    assert_no_text(&sent.lock().unwrap());
    for node in 0..3 {
        assert_eq!(metric(&split, node, "training_layer_passes_total").await > 0.0, node != ENTRY);
    }

    // The adapter serves through the stages as it does on one node, also when a stage restarts.
    let folder = work.path("local");
    coel_at(&alone.nodes()[0].data(), ["adapter", "import", folder.to_str().unwrap(), "--name", "ferries"])
        .await
        .printed();
    let adapted = request("ferries", 150);
    let expected = client(&alone, 0).complete(adapted.clone()).await.unwrap();
    assert_eq!(expected.first_difference(&base), Some(0), "the adapter has no effect");
    for attempt in 1.. {
        let mut reply = client(&split, ENTRY).start(adapted.clone());
        assert!(reply.receives(2).await);
        split.node(1).kill();
        split.node(1).start(&Start::Again).await.unwrap();
        let reply = reply.finish().await.unwrap();
        assert_eq!((reply.first_difference(&expected), Route::of_usage(&reply.usage).0.len()), (None, 2), "{reply:?}");
        stages::wait_for(&mut split, Goal::STAGED.at_once()).await.unwrap();
        if reply.failovers() > 0 {
            break;
        }
        assert!(attempt < 5, "no kill interrupted the request");
    }

    // An endless run pauses while requests are served, and does not change their replies.
    let mut endless = start(&data, work.args(1_000_000, &["--name", "endless", "--checkpoint-every", "1"]));
    until_metric(&split, 1, "training_layer_passes_total", |passes| passes > 0.0).await;
    let paused = async || {
        let name = "training_paused_seconds_total";
        metric(&split, 0, name).await + metric(&split, 1, name).await
    };
    let before = paused().await;
    let asking = async {
        while paused().await == before {
            let passes = metric(&split, 0, "training_layer_passes_total").await;
            assert_eq!(client(&split, 0).complete(request(MODEL, 8)).await.unwrap().first_difference(&base), None);
            until_metric(&split, 0, "training_layer_passes_total", |now| now > passes).await;
        }
    };
    guarded(asking).await;
    let second = coel_at(&split.nodes()[0].data(), work.args(2, &["--name", "second"])).await;
    second.refused(1, &["node a: it is already training for entry"]);

    // The run resumes when a stage restarts, and frees its memory when it is killed.
    split.node(1).kill();
    split.node(1).start(&Start::Again).await.unwrap();
    until_metric(&split, 1, "training_layer_passes_total", |passes| passes > 0.0).await;
    endless.kill().await.unwrap();
    for node in 0..2 {
        until_metric(&split, node, "training_memory_bytes", |bytes| bytes == 0.0).await;
    }
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn with_an_expert_split_the_training_node_fetches_its_missing_experts() {
    let _turn = turn().await;
    let (work, bytes) = (Work::new(), shares().percent(70));
    let nodes = vec![node("a", bytes, &["--train-memory", "0"]), node("b", bytes, &[])];
    let train_on_slices = async {
        let slices = work.path("slices");
        coel(["model", "slice", fixture().to_str().unwrap(), slices.to_str().unwrap()]).await.printed();
        work.train_locally(&slices).await
    };
    let (mesh, local) = tokio::join!(mesh(Split::Experts, nodes, Goal::SERVING), train_on_slices);
    let data = mesh.nodes()[0].data();

    let starved = coel_at(&data, work.args(2, &["--name", "starved", "--memory", "1MiB"])).await;
    starved.refused(1, &["layers 0-5 on node b", "by --memory"]);

    // No node serves Q8, so all Q8 slices must be derived or fetched.
    assert!(work.train_on(&data, &["--precision", "q8"]).await.layers == local.layers);
    assert_eq!(metric(&mesh, 0, "training_layer_passes_total").await, 0.0);
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn the_local_node_reads_token_tables_for_a_stage_elsewhere() {
    let _turn = turn().await;
    for family in ["deepseek-v4", "qwen4-exp"] {
        let work = Work::new();
        let model = Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/tests/families").join(family);
        let whole = shares().percent(100);
        let nodes = vec![node("a", whole, &[]), node("b", whole, &["--train-memory", "0"])];
        let (mesh, _) = crate::stages::mesh(&model, Split::Experts, nodes, Goal::SERVING.at_once()).await;
        let (data, local, exported) = (mesh.nodes()[1].data(), work.path("local"), work.path("exported"));
        coel(work.args(2, &["--model", model.to_str().unwrap(), "--out", local.to_str().unwrap()])).await.printed();
        coel_at(&data, work.args(2, &["--name", "ferries"])).await.printed();
        coel_at(&data, ["adapter", "export", "ferries", "--out", exported.to_str().unwrap()]).await.printed();
        let layers = |folder| peft::import(folder, Checkpoint::open(&model).unwrap().spec()).unwrap().layers;
        assert!(!layers(&local).is_empty() && layers(&local) == layers(&exported), "{family}");
    }
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn staged_models_evict_each_other_and_training_loads_its_own_model() {
    let _turn = turn().await;
    let (work, model, other) = (Work::new(), fixture(), Copy::new());
    other.edit("config.json", |config| config["rope_parameters"]["rope_theta"] = 100.into());
    let nodes = ["a", "b"].map(|name| node(name, shares().stage(2), &[]));
    let (mesh, local) = tokio::join!(mesh(Split::Layers, nodes.into(), Goal::STAGED), work.train_locally(&model));
    let (data, follower) = (mesh.nodes()[0].data(), client(&mesh, 1));
    let reply = async |model| {
        let reply = follower.complete(request(model, 8)).await.unwrap();
        assert_eq!(Route::of_usage(&reply.usage).0.len(), 2, "{model}: {reply:?}");
        reply
    };
    let first = reply(MODEL).await;
    let follower_data = mesh.nodes()[1].data();
    import_as(&follower_data, &other.dir(), "other").await;
    let second = reply("other").await;
    assert!(second.first_difference(&first).is_some());

    coel_at(&data, ["model", "default", "other"]).await.printed();
    assert!(work.train_on(&data, &["--model", MODEL]).await.layers == local.layers);
    assert_eq!(reply(MODEL).await.first_difference(&first), None);
    assert_eq!(reply("other").await.first_difference(&second), None);
}
