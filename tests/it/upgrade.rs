//! Data folders written by each release open without loss, and a newer release's folder is refused untouched.
//!
//! `tests/releases/make_folders.py` regenerates the archives.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use coel_node::monitor::status::StatusDocument;
use coel_store::Precision;
use coel_testnet::ask::local_client;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::{NodeSpec, Start};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::support::{
    add_members, coel, coel_at, eventually_some, json_at, launcher, post, run, setting, start, turn, until,
};

fn spec(name: &str) -> NodeSpec {
    NodeSpec { name: name.into(), memory_bytes: 64 << 20, kv_tokens: 128, ..NodeSpec::default() }
}

/// Unpacks the two stopped nodes of `release`, and the results that the release recorded for them.
async fn unpack(release: &str, spec: fn(&str) -> NodeSpec) -> (Mesh, Value) {
    let mut mesh = Mesh::new(launcher()).unwrap();
    let unpacked = mesh.folder().join("unpacked");
    std::fs::create_dir(&unpacked).unwrap();
    let mut tar = Command::new("tar");
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("releases/{release}.tar.gz"));
    // With `-m`, files get the present time. Cached prompts would otherwise have expired.
    tar.arg("--no-same-owner").arg("-xmzf").arg(archive).arg("-C").arg(&unpacked);
    run(tar).await.printed();
    for name in ["b", "c"] {
        std::fs::rename(unpacked.join(name), mesh.add(spec(name)).unwrap().data()).unwrap();
    }
    let peer = format!("/ip4/127.0.0.1/tcp/{}", mesh.nodes()[0].port());
    mesh.node(1).set_flags(vec!["--peer".into(), peer.into()]);
    (mesh, serde_json::from_slice(&std::fs::read(unpacked.join("expected.json")).unwrap()).unwrap())
}

async fn request(mesh: &Mesh, index: usize, route: &str, body: &Value) -> Value {
    let (code, reply) = post(&format!("{}/v1/{route}", mesh.nodes()[index].api().unwrap()), body.to_string()).await;
    assert_eq!(code, 200, "{reply}");
    reply
}

async fn complete(mesh: &Mesh, index: usize, model: &str, expected: &Value) -> Value {
    let body = json!({"model": model, "prompt": expected["prompt"], "max_tokens": 12, "temperature": 0});
    request(mesh, index, "completions", &body).await["choices"][0]["text"].take()
}

fn serves(status: &StatusDocument) -> bool {
    status.readiness.ready && status.leader.is_some() && status.replicas_min >= 2
}

fn assert_same_mesh(status: &StatusDocument, expected: &Value) {
    let members: BTreeMap<_, _> = status.nodes.iter().map(|node| (&node.name, node.node_id)).collect();
    assert_eq!(
        json!([status.mesh, status.model, members]),
        json!([expected["mesh"], expected["model"], expected["members"]])
    );
}

async fn assert_same_digest(mesh: &mut Mesh) {
    let statuses = eventually_some(async || {
        let statuses: Vec<_> = mesh.statuses().await.into_iter().map(Result::unwrap).collect();
        statuses.iter().all(|status| status.applied == statuses[0].applied).then_some(statuses)
    })
    .await;
    assert!(statuses.iter().all(|status| status.state_hash == statuses[0].state_hash), "{statuses:#?}");
}

async fn opens_without_loss(release: &str) {
    let _turn = turn().await;
    let (mut mesh, expected) = unpack(release, spec).await;
    let id = expected["model"]["id"].as_str().unwrap();
    let mut rng = StdRng::seed_from_u64(crate::support::seed());
    for round in 0..setting("COEL_KILL_ROUNDS").unwrap_or(2) {
        let flags = ["up", "--mdns=false", "--api=127.0.0.1:0", "--listen=/ip4/127.0.0.1/tcp/0", "--memory=64MiB"];
        let old = &mesh.nodes()[round % 2];
        let mut node = start(&old.data(), flags.into_iter().chain(["--name", old.name()]));
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..300))).await;
        node.kill().await.unwrap();
    }
    for index in 0..2 {
        mesh.node(index).start(&Start::Again).await.unwrap();
    }
    for index in 0..2 {
        let status = until(&mut mesh, index, "the old mesh serves", serves).await;
        assert_same_mesh(&status, &expected);
        assert_eq!(complete(&mesh, index, id, &expected).await, expected["text"]);
        assert_eq!(status.own.bytes_fetched, 0);
        coel_at(&mesh.nodes()[index].data(), ["weights", "verify"]).await.printed();
    }

    // A new member receives the old snapshot and the old manifest's blobs, and reaches the same digest.
    add_members(&mut mesh, [spec("d")]).await;
    until(&mut mesh, 2, "the new member serves", serves).await;
    assert_eq!(complete(&mesh, 2, id, &expected).await, expected["text"]);
    assert_same_digest(&mut mesh).await;

    // The weight tools work, and the exported checkpoint imports under the same id.
    let (data, exported) = (mesh.nodes()[0].data(), mesh.folder().join("exported"));
    coel_at(&data, ["weights", "gc"]).await.printed();
    coel_at(&data, ["weights", "export", exported.to_str().unwrap()]).await.printed();
    let imported = coel_at(&data, ["model", "import", exported.to_str().unwrap(), "--json"]).await;
    assert_eq!(imported.json::<Value>(), expected["model"]);
}

#[tokio::test]
async fn folders_of_4994005_open_without_loss() {
    opens_without_loss("4994005").await;
}

#[tokio::test]
async fn folders_of_35fbcdc_open_without_loss() {
    opens_without_loss("35fbcdc").await;
}

#[tokio::test]
async fn folders_of_8d6fda7_open_without_loss() {
    opens_without_loss("8d6fda7").await;
}

#[tokio::test]
async fn folders_of_2090dfa_open_without_loss() {
    opens_without_loss("2090dfa").await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn folders_of_ad11968_open_without_loss() {
    opens_without_loss("ad11968").await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn folders_of_73a731f4_open_without_loss() {
    opens_without_loss("73a731f4").await;
}

#[tokio::test]
async fn folders_of_aa6ffddd_open_without_loss() {
    opens_without_loss("aa6ffddd").await;
}

/// Checks that a node has the release's settings, and that every model and adapter generates the release's text.
async fn assert_same_models(mesh: &Mesh, index: usize, expected: &Value) {
    for (model, text) in expected["texts"].as_object().unwrap() {
        assert_eq!(&complete(mesh, index, model, expected).await, text, "{model}");
    }
    for (command, old) in expected["settings"].as_object().unwrap() {
        let new = json_at(&mesh.nodes()[index].data(), command).await;
        let mut rows = new.as_array().cloned().unwrap_or_else(|| vec![new]);
        for row in &mut rows {
            row.as_object_mut().unwrap().retain(|key, _| old[0].get(key).is_some());
        }
        assert_eq!(&Value::from(rows), old, "coel {command}");
    }
}

/// The size of the complete blobs in a data folder.
fn blob_bytes(data: &Path) -> u64 {
    let below = |folder: PathBuf| std::fs::read_dir(folder).into_iter().flatten().flatten();
    let shards = below(data.join("blobs")).filter(|shard| shard.file_name().len() == 2);
    let files = shards.flat_map(|shard| below(shard.path()));
    files.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum()
}

async fn stages_models_and_training_open_without_loss(release: &str) {
    let _turn = turn().await;
    // Use the limits that the folders were written with, under which no node holds all layers.
    let limited = |name: &str| NodeSpec { kv_tokens: 65536, ..spec(name) };
    let (mut mesh, expected) = unpack(&format!("{release}-models"), limited).await;
    let is_ready = |status: &StatusDocument| {
        status.readiness.ready && status.leader.is_some() && json!(status.model) == expected["model"]
    };
    let unpacked_bytes = [0, 1].map(|index| blob_bytes(&mesh.nodes()[index].data()));
    for index in 0..2 {
        mesh.node(index).start(&Start::Again).await.unwrap();
    }
    for (index, unpacked_bytes) in unpacked_bytes.into_iter().enumerate() {
        assert_same_mesh(&until(&mut mesh, index, "the old stages serve", is_ready).await, &expected);
        assert_same_models(&mesh, index, &expected).await;
        let data = mesh.nodes()[index].data();
        let status = json_at(&data, "status").await;
        assert_eq!(status["deployment"]["split"], "layers");
        assert_eq!(status["deployment"]["route"], expected["route"]);
        // The node may have begun to copy the weights that only its peer had, but fetches none of its own again.
        let fetched_bytes = status["own"]["bytes_fetched"].as_u64().unwrap();
        until(&mut mesh, index, "all fetched blobs are new", |_| blob_bytes(&data) >= unpacked_bytes + fetched_bytes)
            .await;
        coel_at(&data, ["weights", "verify"]).await.printed();
    }

    add_members(&mut mesh, [limited("d")]).await;
    assert_same_digest(&mut mesh).await;
    until(&mut mesh, 2, "the new member serves", is_ready).await;
    assert_same_models(&mesh, 2, &expected).await;

    // The interrupted training run resumes.
    let data = mesh.nodes()[0].data();
    let [notes, exported] = ["notes.jsonl", "exported"].map(|name| mesh.folder().join(name).display().to_string());
    std::fs::write(&notes, expected["train"]["data"].as_str().unwrap()).unwrap();
    let flags = expected["train"]["flags"].as_str().unwrap().split(' ');
    let trained = coel_at(&data, ["train", &notes].into_iter().chain(flags)).await;
    assert!(trained.json::<Value>()["resumed_at"].is_u64(), "{trained:#?}");

    // Check the predictor file with `predictor eval`, which fails on an unreadable one. A node would silently replace
    // it.
    coel_at(&data, ["weights", "export", &exported]).await.printed();
    let predictor = data.join("coel.predictor").display().to_string();
    coel(["predictor", "eval", "--model", &exported, "--text", &notes, "--predictor", &predictor]).await.printed();
}

#[tokio::test]
async fn stages_models_and_training_of_8d6fda7_open_without_loss() {
    stages_models_and_training_open_without_loss("8d6fda7").await;
}

#[tokio::test]
async fn stages_models_and_training_of_2090dfa_open_without_loss() {
    stages_models_and_training_open_without_loss("2090dfa").await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn stages_models_and_training_of_ad11968_open_without_loss() {
    stages_models_and_training_open_without_loss("ad11968").await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn stages_models_and_training_of_73a731f4_open_without_loss() {
    stages_models_and_training_open_without_loss("73a731f4").await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn stages_models_and_training_of_aa6ffddd_open_without_loss() {
    stages_models_and_training_open_without_loss("aa6ffddd").await;
}

async fn unregistered(data: &Path) -> Vec<Value> {
    let models = json_at(data, "model ls").await;
    let listed = models.as_array().unwrap().iter();
    listed.filter(|model| model["unregistered"] == true).map(|model| model["name"].clone()).collect()
}

/// Whether the ladder is ready, with every replica at this rung.
fn serves_at(status: &StatusDocument, rung: Precision) -> bool {
    serves(status) && status.placement.values().flatten().all(|replica| replica.serves == Some(rung))
}

async fn ladders_disk_replicas_updates_and_local_imports_open_without_loss(release: &str) {
    let _turn = turn().await;
    let (mut mesh, expected) = unpack(&format!("{release}-replicas"), spec).await;
    let [b, c] = [0, 1].map(|index| mesh.nodes()[index].data());

    // Without the voter, node c serves only from its own disk: its replica of the updated model, and the model that it
    // imported in local mode.
    mesh.node(1).start(&Start::Again).await.unwrap();
    let is_local = |status: &StatusDocument| status.warnings.iter().any(|warning| warning.starts_with("local mode"));
    until(&mut mesh, 1, "local mode", is_local).await;
    assert_eq!(unregistered(&c).await, ["offline"]);
    for model in ["latest", "offline"] {
        assert_eq!(complete(&mesh, 1, model, &expected).await, expected["texts"][model], "{model}");
    }

    mesh.node(0).start(&Start::Again).await.unwrap();
    for index in 0..2 {
        let is_whole = |status: &StatusDocument| serves_at(status, Precision::Exact) && status.models.len() == 3;
        let status = until(&mut mesh, index, "the ladder serves, and the log has the local model", |status| {
            is_whole(status) && !is_local(status)
        })
        .await;
        assert_same_mesh(&status, &expected);
        assert_same_models(&mesh, index, &expected).await;
    }
    assert!(unregistered(&c).await.is_empty());
    for data in [&b, &c] {
        coel_at(data, ["weights", "verify"]).await.printed();
    }

    // The files that the ladder was imported from are gone, so a new member gets both rungs from these folders.
    add_members(&mut mesh, [spec("d")]).await;
    assert_same_digest(&mut mesh).await;
    until(&mut mesh, 2, "the new member serves", |status| serves_at(status, Precision::Exact)).await;
    assert_same_models(&mesh, 2, &expected).await;
    coel_at(&b, ["model", "precision", "Q4_0"]).await.printed();
    until(&mut mesh, 2, "the lowest rung serves", |status| serves_at(status, Precision::Q4)).await;
    assert_eq!(complete(&mesh, 2, "ladder", &expected).await, expected["lowest_rung_text"]);
}

#[tokio::test]
async fn ladders_disk_replicas_updates_and_local_imports_of_2090dfa_open_without_loss() {
    ladders_disk_replicas_updates_and_local_imports_open_without_loss("2090dfa").await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn ladders_disk_replicas_updates_and_local_imports_of_ad11968_open_without_loss() {
    ladders_disk_replicas_updates_and_local_imports_open_without_loss("ad11968").await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn ladders_disk_replicas_updates_and_local_imports_of_73a731f4_open_without_loss() {
    ladders_disk_replicas_updates_and_local_imports_open_without_loss("73a731f4").await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn ladders_disk_replicas_updates_and_local_imports_of_aa6ffddd_open_without_loss() {
    ladders_disk_replicas_updates_and_local_imports_open_without_loss("aa6ffddd").await;
}

/// Repeats a recorded chat, checks its text, and returns the number of cached tokens.
async fn repeat_chat(mesh: &Mesh, index: usize, chat: &Value) -> u64 {
    let reply = request(mesh, index, "chat/completions", &chat["request"]).await;
    assert_eq!(reply["choices"][0]["message"]["content"], chat["text"]);
    reply["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap()
}

#[tokio::test]
async fn encoders_and_cached_prompts_of_ad11968_open_without_loss() {
    encoders_and_cached_prompts_open_without_loss("ad11968").await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn encoders_and_cached_prompts_of_73a731f4_open_without_loss() {
    encoders_and_cached_prompts_open_without_loss("73a731f4").await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn encoders_and_cached_prompts_of_aa6ffddd_open_without_loss() {
    encoders_and_cached_prompts_open_without_loss("aa6ffddd").await;
}

async fn encoders_and_cached_prompts_open_without_loss(release: &str) {
    let _turn = turn().await;
    let roomy = |name: &str| NodeSpec { memory_bytes: 256 << 20, kv_tokens: 1024, ..spec(name) };
    let (mut mesh, expected) = unpack(&format!("{release}-encoders"), roomy).await;
    let chats = expected["chats"].as_array().unwrap();
    // Until a node has loaded the model, it hands requests to its peer, which has another cache.
    let is_loaded = |status: &StatusDocument| {
        status.readiness.ready && status.leader.is_some() && status.own.ledger.is_some_and(|it| it.trunk_bytes > 0)
    };
    for index in 0..2 {
        mesh.node(index).start(&Start::Again).await.unwrap();
    }
    for index in 0..2 {
        assert_same_mesh(&until(&mut mesh, index, "the old mesh serves", is_loaded).await, &expected);
    }

    // All instruction sets compute the same bits and share their cache keys, so these hit on any CPU.
    for chat in chats {
        let cached_tokens = repeat_chat(&mesh, 0, chat).await;
        assert!(cached_tokens > 0);
        assert_eq!(cached_tokens, chat["cached_tokens"]);
    }
    // Without the cache, the image has to pass through the tower.
    coel_at(&mesh.nodes()[0].data(), ["cache", "clear"]).await.printed();
    for chat in chats {
        assert_eq!(repeat_chat(&mesh, 1, chat).await, 0);
    }

    for index in 0..2 {
        assert_same_models(&mesh, index, &expected).await;
        let reply = request(&mesh, index, "embeddings", &expected["embedding"]["request"]).await;
        assert_eq!(reply["data"][0]["embedding"], expected["embedding"]["vector"]);
        let data = mesh.nodes()[index].data();
        coel_at(&data, ["weights", "verify"]).await.printed();
        for model in ["seeing", "vectors"] {
            let rows = json_at(&data, &format!("weights ls --model {model}")).await["slices"].take();
            let is_encoder_here = |row: &Value| row["part"] == "encoder" && row["here"] == true;
            assert!(rows.as_array().unwrap().iter().any(is_encoder_here), "{rows}");
        }
        assert_eq!(json_at(&data, "status").await["own"]["bytes_fetched"], 0);
    }
    assert_same_digest(&mut mesh).await;
}

#[tokio::test]
async fn named_keys_of_aa6ffddd_open_without_loss() {
    let _turn = turn().await;
    let closed = |name: &str| NodeSpec { flags: vec!["--require-key".into()], ..spec(name) };
    let (mut mesh, expected) = unpack("aa6ffddd-keys", closed).await;
    for index in 0..2 {
        mesh.node(index).start(&Start::Again).await.unwrap();
    }
    for index in 0..2 {
        assert_same_mesh(&until(&mut mesh, index, "a leader", |status| status.leader.is_some()).await, &expected);
    }
    assert_same_digest(&mut mesh).await;
    let (client, api) = (local_client().build().unwrap(), mesh.nodes()[0].api().unwrap());
    for (name, path, code) in [
        ("full", "/metrics", 200),
        ("limited", "/v1/models", 200),
        ("limited", "/metrics", 403),
        ("removed", "/v1/models", 401),
    ] {
        let request = client.get(format!("{api}{path}")).bearer_auth(expected["keys"][name].as_str().unwrap());
        assert_eq!(crate::support::guarded(request.send()).await.unwrap().status().as_u16(), code, "{name} {path}");
    }
}

fn contents(folder: &Path) -> BTreeMap<PathBuf, blake3::Hash> {
    let paths = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let each = paths.map(|path| match path.is_dir() {
        true => contents(&path),
        false => [(path.clone(), blake3::hash(&std::fs::read(path).unwrap()))].into(),
    });
    each.flatten().collect()
}

#[tokio::test]
async fn a_folder_of_a_newer_release_is_refused_untouched() {
    let (mesh, _) = unpack("35fbcdc", spec).await;
    let data = mesh.nodes()[0].data();
    std::fs::write(data.join("formats.json"), r#"{"release": "7.0.0", "formats": {"log": 99}}"#).unwrap();
    let before = contents(&data);
    for command in
        ["up", "up --new", "recover --yes", "weights gc", "weights verify --repair", "doctor", "run model hello"]
    {
        let ended = coel_at(&data, command.split(' ')).await;
        assert!(
            ended.code != Some(0) && ended.stderr.contains("newer release, coel 7.0.0: log format 99"),
            "{ended:#?}"
        );
        assert_eq!(contents(&data), before, "{command}");
    }
}
