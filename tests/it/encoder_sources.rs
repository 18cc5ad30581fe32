//! Towers and embedding models reach a mesh from every kind of source, and stay on its disks.

use std::fs;
use std::path::{Path, PathBuf};

use coel_cloud::testing::Hub;
use coel_cloud::testing::controls::{damage, list_hashes};
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::Start;
use coel_weights::checkpoint::Checkpoint;
use coel_weights::packed::Encoding;
use serde_json::{Value, json};

use crate::pull::{REPOSITORY, mesh};
use crate::support::{Ended, eventually, get, lone_node, post, run, turn, unloaded};

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../model").join(name)
}

pub fn copy(from: &Path, to: &Path) {
    if from.is_dir() {
        return fs::read_dir(from).unwrap().flatten().for_each(|it| copy(&it.path(), &to.join(it.file_name())));
    }
    fs::create_dir_all(to.parent().unwrap()).unwrap();
    fs::write(to, fs::read(from).unwrap()).unwrap();
}

/// Runs a command on a node, in the mesh's folder.
async fn coel(mesh: &Mesh, node: usize, line: &str) -> Ended {
    let mut command = unloaded(line.split(' '));
    command.env("COEL_DATA", mesh.nodes()[node].data()).env("OLLAMA_MODELS", mesh.folder().join("ollama"));
    command.current_dir(mesh.folder());
    run(command).await
}

/// The id that a pull or an import printed, after checking that it also said `words`.
#[track_caller]
fn id(ended: Ended, words: &str) -> String {
    assert!(ended.stderr.contains(words), "{words}: {ended:?}");
    ended.printed().split_whitespace().last().unwrap().to_owned()
}

/// Waits until `node` has applied what any running node has. A command waits only briefly for slow members.
async fn catch_up(mesh: &Mesh, node: usize) {
    for other in mesh.nodes() {
        if let Ok(ahead) = other.status().await {
            eventually(async || mesh.nodes()[node].status().await.unwrap().applied >= ahead.applied).await;
        }
    }
}

async fn listed(mesh: &Mesh, node: usize, line: &str) -> Value {
    catch_up(mesh, node).await;
    coel(mesh, node, &format!("{line} --json")).await.json()
}

/// The row of `coel weights ls` for the encoder of the mesh's only model, or null.
async fn encoder(mesh: &Mesh, node: usize) -> Value {
    let rows = listed(mesh, node, "weights ls").await["slices"].take();
    rows.as_array().unwrap().iter().find(|row| row["part"] == "encoder").cloned().unwrap_or_default()
}

/// Adds a model to the Ollama store in the mesh's folder.
fn publish(mesh: &Mesh, name: &str, layers: &[(&str, &Path)]) {
    let store = mesh.folder().join("ollama");
    let layers = layers.iter().map(|(kind, file)| {
        let hash = coel_store::BlobId::of(&fs::read(file).unwrap());
        copy(file, &store.join(format!("blobs/sha256-{hash}")));
        json!({"mediaType": format!("application/vnd.ollama.image.{kind}"), "digest": format!("sha256:{hash}")})
    });
    let folder = store.join("manifests/registry.ollama.ai/library").join(name);
    fs::create_dir_all(&folder).unwrap();
    fs::write(folder.join("latest"), json!({"layers": Vec::from_iter(layers)}).to_string()).unwrap();
}

#[tokio::test]
async fn an_embedding_model_is_checked_copied_updated_and_removed() {
    let _turn = turn().await;
    let served = tempfile::tempdir().unwrap();
    let weights = served.path().join("model.safetensors");
    copy(&fixture("encoder/tests/text/bert"), served.path());
    let hub = Hub::start(REPOSITORY, served.path()).await.unwrap();
    list_hashes(&hub).unwrap();
    let (mesh, mut bytes) = (&mesh(&hub, &["a", "b"]).await, fs::read(&weights).unwrap());
    // The low byte of a weight.
    let offset = bytes.len() / 8 * 4;
    damage(&hub, "model.safetensors", offset as u64, u32::MAX);
    coel(mesh, 0, "pull coel/tiny").await.refused(1, &["SHA-256"]);
    damage(&hub, "model.safetensors", 0, 0);
    let first = id(coel(mesh, 0, "pull coel/tiny").await, "is an embedding model");
    copy(served.path(), &mesh.folder().join("copy"));
    assert_eq!(id(coel(mesh, 0, "model import copy").await, "coel/tiny is"), first);

    let models = listed(mesh, 1, "ls").await;
    assert_eq!((&models[0]["kind"], &models[0]["default"]), (&json!("embedding"), &json!(false)));
    for line in ["model default tiny", "model template tiny", "model precision q8 --model tiny", "model inspect copy"] {
        coel(mesh, 0, line).await.refused(1, &["embedding model", "needs a chat model"]);
    }
    eventually(async || encoder(mesh, 1).await["here"] == true).await;
    coel(mesh, 1, "weights gc").await.printed();
    let before = encoder(mesh, 1).await;
    assert_eq!(before["here"], true, "gc keeps a replica");

    bytes[offset] ^= 1;
    fs::write(&weights, bytes).unwrap();
    list_hashes(&hub).unwrap();
    assert_ne!(id(coel(mesh, 0, "pull coel/tiny").await, "the new version replaces"), first);
    let after = encoder(mesh, 1).await;
    assert!(after["here"] == true && after["blob"] != before["blob"], "{after}");
    let url = format!("{}/v1/embeddings", mesh.nodes()[1].api().unwrap());
    assert_eq!(post(&url, json!({"model": "tiny", "input": "a"}).to_string()).await.0, 200);
    // The old version is deleted in the background, and `rm` waits only for the new one.
    eventually(async || fs::read_to_string(mesh.nodes()[1].log()).unwrap().contains("deleted a removed model")).await;
    assert_eq!(listed(mesh, 0, "rm tiny").await["absent"], json!([]));
    let left = listed(mesh, 1, "weights gc --dry-run").await;
    assert_eq!(left["did"], json!({}), "{left}");
}

#[tokio::test]
async fn a_registered_model_gains_a_checked_tower_whose_last_copy_is_handed_over() {
    let _turn = turn().await;
    let (served, whole) = (tempfile::tempdir().unwrap(), fixture("tests/vision/idefics3"));
    copy(&whole, served.path());
    fs::write(served.path().join("preprocessor_config.json"), "not JSON").unwrap();
    let hub = Hub::start(REPOSITORY, served.path()).await.unwrap();
    list_hashes(&hub).unwrap();
    let mesh = &mesh(&hub, &["a", "b"]).await;
    coel(mesh, 0, "model replicas 1").await.printed();
    let text_only = id(coel(mesh, 1, "pull coel/tiny").await, "is left out");
    coel(mesh, 0, "chat Hello --max-tokens 1").await.printed();

    copy(&whole, served.path());
    list_hashes(&hub).unwrap();
    // The tower's tensors end the file.
    damage(&hub, "model.safetensors", whole.join("model.safetensors").metadata().unwrap().len() - 4, u32::MAX);
    assert_eq!(id(coel(mesh, 1, "pull coel/tiny").await, "is left out"), text_only);
    assert_eq!(listed(mesh, 0, "ls").await[0]["kind"], "text");
    damage(&hub, "model.safetensors", 0, 0);
    assert_eq!(id(coel(mesh, 1, "pull coel/tiny").await, "takes images"), text_only);
    assert_eq!(listed(mesh, 0, "ls").await[0]["kind"], "vision");

    assert_eq!(encoder(mesh, 0).await["here"], false);
    coel(mesh, 1, "weights gc").await.printed();
    coel(mesh, 1, "leave").await.printed();
    let pulled = encoder(mesh, 0).await;
    assert_eq!(pulled["here"], true);
    copy(&whole, &mesh.folder().join("copy"));
    assert_eq!(id(coel(mesh, 0, "model import copy").await, "takes images"), text_only);
    assert_eq!(encoder(mesh, 0).await["blob"], pulled["blob"]);

    coel(mesh, 0, "weights export exported").await.printed();
    assert!(mesh.folder().join("exported/preprocessor_config.json").is_file());
    assert_eq!(id(coel(mesh, 0, "model import exported").await, "takes images"), text_only);
}

#[tokio::test]
async fn an_export_without_the_log_has_the_tower_or_says_that_it_does_not() {
    let _turn = turn().await;
    let hub = Hub::start(REPOSITORY, fixture("tests/vision/idefics3")).await.unwrap();
    let mut mesh = mesh(&hub, &["a"]).await;
    copy(&fixture("tests/vision/idefics3"), &mesh.folder().join("copy"));
    id(coel(&mesh, 0, "model import copy").await, "takes images");
    coel(&mesh, 0, "weights export logged").await.printed();
    let data = mesh.nodes()[0].data();
    let find_note = || {
        let mut names = fs::read_dir(&data).unwrap().flatten().filter_map(|it| it.file_name().into_string().ok());
        names.find(|name| name.starts_with("model-encoder-") && name.ends_with("cbor"))
    };
    eventually(async || find_note().is_some()).await;
    mesh.node(0).stop().await;
    fs::remove_dir_all(data.join("log")).unwrap();

    assert!(!coel(&mesh, 0, "weights export rescued").await.printed().contains("without its vision tower"));
    for file in ["model.safetensors", "preprocessor_config.json"] {
        let read = |folder: &str| fs::read(mesh.folder().join(folder).join(file)).unwrap();
        assert!(read("rescued") == read("logged"), "{file}");
    }
    fs::remove_file(data.join(find_note().unwrap())).unwrap();
    assert!(coel(&mesh, 0, "weights export text").await.printed().contains("without its vision tower"));
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_gguf_model_without_the_log_warns_that_it_may_have_had_a_tower() {
    let _turn = turn().await;
    let (mut mesh, warning) = (lone_node().await, "if the model had a vision tower");
    copy(&fixture("tests/gguf/qwen4-exp.gguf"), &mesh.folder().join("tiny.gguf"));
    coel(&mesh, 0, "model import tiny.gguf").await.printed();
    assert!(!coel(&mesh, 0, "weights export logged").await.printed().contains(warning));
    mesh.node(0).stop().await;
    fs::remove_dir_all(mesh.nodes()[0].data().join("log")).unwrap();
    assert!(coel(&mesh, 0, "weights export rescued").await.printed().contains(warning));

    mesh.node(0).start(&Start::New).await.unwrap();
    id(coel(&mesh, 0, "model restore").await, warning);
    mesh.node(0).stop().await;
    assert!(fs::read_to_string(mesh.nodes()[0].log()).unwrap().contains(warning));
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn gguf_encoders_come_from_folders_the_hub_and_ollama() {
    let _turn = turn().await;
    let (served, projector) = (tempfile::tempdir().unwrap(), fixture("tests/vision/mmproj/mmproj-idefics3.gguf"));
    let checkpoint = Checkpoint::open(&fixture("tests/vision/idefics3")).unwrap();
    for encoding in [Encoding::Q4_0, Encoding::Q8_0] {
        let file = checkpoint.to_gguf(|_, shape| shape.last()?.is_multiple_of(32).then_some(encoding)).unwrap();
        file.write(&served.path().join(format!("tiny-{}.gguf", encoding.name()))).unwrap();
    }
    copy(&projector, &served.path().join("mmproj-F16.gguf"));
    let hub = Hub::start(REPOSITORY, served.path()).await.unwrap();
    list_hashes(&hub).unwrap();
    let mesh = &mesh(&hub, &["a"]).await;
    let local = mesh.folder().join("local");
    copy(served.path(), &local);
    publish(mesh, "seeing", &[("model", &local.join("tiny-Q4_0.gguf")), ("projector", &projector)]);

    copy(&fixture("tests/vision/mmproj/mmproj-gemma4.gguf"), &local.join("mmproj-F16.gguf"));
    let (text_only, mut towers) =
        (id(coel(mesh, 0, "model import local/tiny-Q4_0.gguf").await, "is left out"), Vec::new());
    copy(&projector, &local.join("mmproj-F16.gguf"));
    damage(&hub, "mmproj-F16.gguf", projector.metadata().unwrap().len() / 8 * 4, 2);
    for (line, words) in [
        ("up --model local/tiny-Q4_0.gguf", "takes images"),
        ("model import local/tiny-Q4_0.gguf local/tiny-Q8_0.gguf", "takes images"),
        ("pull local/tiny-Q4_0.gguf", "from mmproj-F16.gguf"),
        ("pull coel/tiny:Q4_0", "is downloaded again"),
        ("pull coel/tiny:Q4_0..Q8_0", "from mmproj-F16.gguf"),
        ("model import seeing", "takes images"),
    ] {
        let ended = coel(mesh, 0, line).await;
        assert!(ended.stderr.contains(words), "{line}: {ended:?}");
        towers.push(encoder(mesh, 0).await["blob"].take());
        coel(mesh, 0, &format!("rm {text_only}")).await.printed();
    }
    assert!(towers.iter().all(|blob| blob.is_string() && *blob == towers[0]), "{towers:?}");

    coel(mesh, 0, "model import seeing").await.printed();
    assert!(!coel(mesh, 0, "weights export exported").await.printed().contains("without its vision tower"));
    crate::gguf::assert_same_file(&mesh.folder().join("exported/model.gguf"), &local.join("tiny-Q4_0.gguf"));
    crate::gguf::assert_same_file(&mesh.folder().join("exported/mmproj.gguf"), &projector);
    publish(mesh, "seeing", &[("model", &local.join("tiny-Q8_0.gguf"))]);
    coel(mesh, 0, "model import seeing").await.refused(1, &["was not updated", "vision tower"]);
    publish(mesh, "seeing", &[("model", &local.join("tiny-Q8_0.gguf")), ("projector", &projector)]);
    assert_ne!(id(coel(mesh, 0, "model import seeing").await, "the new version replaces"), text_only);
    assert_eq!(encoder(mesh, 0).await["here"], true);
    coel(mesh, 0, "rm seeing").await.printed();

    let (bert, parameters) = (fixture("encoder/tests/text/bert.gguf"), local.join("parameters"));
    fs::write(&parameters, r#"{"num_ctx": 20}"#).unwrap();
    publish(mesh, "short", &[("model", &bert), ("params", &parameters)]);
    id(coel(mesh, 0, "model import short").await, "up to 20 tokens");
    copy(&fixture("encoder/tests/text/bert-reranker.gguf"), &local.join("ranks.gguf"));
    let served = coel(mesh, 0, "up --model local/ranks.gguf").await;
    assert!(served.stderr.contains("ranks is a reranker") && served.stderr.contains("Serving ranks"), "{served:?}");
    coel(mesh, 0, "model default").await.refused(1, &["no chat model"]);
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_node_that_has_lost_its_only_embedding_model_is_not_healthy() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    let folder = mesh.folder().join("notes");
    copy(&fixture("encoder/tests/text/bert"), &folder);
    coel(&mesh, 0, "model import notes --name notes").await.printed();
    mesh.node(0).stop().await;
    fs::remove_dir_all(folder).unwrap();
    mesh.node(0).start(&Start::Again).await.unwrap();

    let api = mesh.nodes()[0].api().unwrap();
    let body = json!({"model": "notes", "input": "a"}).to_string();
    assert_eq!(post(&format!("{api}/v1/embeddings"), body).await.0, 503);
    eventually(async || listed(&mesh, 0, "ls").await[0]["problem"].is_string()).await;
    eventually(async || get(&format!("{api}/readyz")).await.0 == 503).await;
    eventually(async || coel(&mesh, 0, "doctor").await.code == Some(1)).await;
}
