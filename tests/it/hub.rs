//! Hub names and the Hugging Face cache, from the command line, against a mock Hub on loopback.

use std::path::Path;
use std::process::Command;

use coel_cloud::testing::{COMMIT, Hub};
use coel_testnet::ask::local_client;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::{NodeSpec, Start};
use serde_json::{Value, json};

use crate::precision::is_settled;
use crate::support::{
    Ended, QUESTION, add_members, coel_at, fixture, founded_by, guarded, launcher, post, program, run, spec, turn,
    unloaded, until,
};

const REPOSITORY: &str = "coel/tiny";

fn weight_bytes() -> u64 {
    fixture().join("model.safetensors").metadata().unwrap().len()
}

/// `coel ARGS` in `folder`, with the mock as its Hub and `hf` in that folder as its Hugging Face home.
async fn coel(hub: &Hub, folder: &Path, variables: &[(&str, &str)], args: &[&str]) -> Ended {
    let mut command = unloaded(args);
    command.current_dir(folder).env("HF_ENDPOINT", hub.endpoint()).env("HF_HOME", "hf").env("HF_HUB_CACHE", "hf/hub");
    command.envs(variables.iter().copied());
    run(command).await
}

#[tokio::test]
async fn a_download_serves_later_commands_and_an_offline_pull() {
    let _turn = turn().await;
    let (hub, folder) = (Hub::start(REPOSITORY, fixture()).await.unwrap(), tempfile::tempdir().unwrap());
    let (folder, offline) = (folder.path(), [("HF_HUB_OFFLINE", "1")]);
    let generate = ["generate", "--model", REPOSITORY, "--chat", QUESTION];
    coel(&hub, folder, &offline, &generate).await.refused(1, &[REPOSITORY, "HF_HUB_OFFLINE"]);
    assert!(coel(&hub, folder, &[], &["model", "inspect", REPOSITORY]).await.printed().contains("144"));
    assert!(hub.bytes_sent() < 1 << 20 && !folder.join("hf").exists(), "inspect reads headers only");

    assert!(coel(&hub, folder, &[], &generate).await.printed().contains("Paris"));
    let cache = folder.join("hf/hub/models--coel--tiny");
    assert!(cache.join("snapshots").join(COMMIT).join("model.safetensors").is_symlink());
    let requests = hub.requests().len();
    assert!(coel(&hub, folder, &offline, &generate).await.printed().contains("Paris"));

    // The node is started without the cache and offline variables.
    let mut mesh = founded_by(NodeSpec { env: vec![("HF_ENDPOINT".into(), hub.endpoint().into())], ..spec("a") }).await;
    let data = mesh.nodes()[0].data();
    coel(&hub, folder, &offline, &["model", "pull", REPOSITORY, "--data", data.to_str().unwrap()]).await.printed();
    until(&mut mesh, 0, "serving", is_settled).await;
    assert_eq!(hub.requests().len(), requests);
    until(&mut mesh, 0, "it has the only copy", |status| status.single_copies.iter().any(|it| it.has_source)).await;
    let status = coel_at(&data, ["status"]).await;
    assert!(!status.printed().contains("only once"), "a model with a source is not at risk: {status:#?}");

    // The node reads the weights from the cache in place. Once the cache is deleted, it downloads them from the Hub
    // again.
    mesh.node(0).stop().await;
    std::fs::remove_dir_all(cache).unwrap();
    let sent = hub.bytes_sent();
    mesh.node(0).start(&Start::Again).await.unwrap();
    until(&mut mesh, 0, "serving again", is_settled).await;
    assert!(coel_at(&data, ["chat", QUESTION]).await.printed().contains("Paris"));
    assert!(hub.bytes_sent() - sent > weight_bytes() / 2);

    // Without `blobs`, the manifest is lost too. The model comes back under its id.
    let models = mesh.nodes()[0].status().await.unwrap().models;
    mesh.node(0).stop().await;
    std::fs::remove_dir_all(data.join("blobs")).unwrap();
    mesh.node(0).start(&Start::Again).await.unwrap();
    let restored = until(&mut mesh, 0, "serving after a restore", |status| status.readiness.ready).await;
    assert_eq!(restored.models, models);
    assert!(coel_at(&data, ["chat", QUESTION]).await.printed().contains("Paris"));
}

#[tokio::test]
async fn command_token_and_endpoint_apply_only_to_the_local_node() {
    let _turn = turn().await;
    let (usual, mirror) = tokio::join!(Hub::start("coel/other", fixture()), Hub::start(REPOSITORY, fixture()));
    let (usual, mirror, folder) = (usual.unwrap(), mirror.unwrap(), tempfile::tempdir().unwrap());
    mirror.require_token("hf_command");
    let env = vec![("HF_ENDPOINT".into(), usual.endpoint().into()), ("HF_TOKEN".into(), "hf_node".into())];
    let on_usual = |name| NodeSpec { env: env.clone(), ..spec(name) };
    let mut mesh = founded_by(on_usual("a")).await;
    add_members(&mut mesh, [on_usual("b")]).await;
    until(&mut mesh, 0, "b is up", |status| status.nodes.iter().any(|node| node.liveness == "up")).await;
    let data = mesh.nodes()[0].data();
    let pull = ["model", "pull", REPOSITORY, "--data", data.to_str().unwrap()];
    coel(&mirror, folder.path(), &[("HF_TOKEN", "")], &pull).await.refused(1, &["HF_TOKEN"]);
    coel(&mirror, folder.path(), &[("HF_TOKEN", "hf_command")], &pull).await.printed();

    let was_sent = |hub: &Hub, token| format!("{:?}", hub.requests()).contains(token);
    assert!(was_sent(&usual, "hf_node") && !was_sent(&usual, "hf_command") && !was_sent(&mirror, "hf_node"));
    let found = Command::new("grep").args(["-rl", "hf_command"]).arg(mesh.folder()).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&found.stdout), "", "logs and data folders");
}

#[tokio::test]
async fn with_api_pull_a_client_downloads_from_the_hub_only_and_can_chat_at_once() {
    let _turn = turn().await;
    let (hub, mut mesh) = (Hub::start(REPOSITORY, fixture()).await.unwrap(), Mesh::new(launcher()).unwrap());
    let env = vec![("HF_ENDPOINT".into(), hub.endpoint().into())];
    mesh.create(NodeSpec { env, flags: vec!["--api-pull".into()], ..spec("a") }).await.unwrap();
    let api = mesh.nodes()[0].api().unwrap();
    let (pull, name) = (format!("{api}/api/pull"), format!("hf.co/{REPOSITORY}@main"));
    for other in ["llama3:8b", &hub.web(), fixture().to_str().unwrap()] {
        let (status, reply) = post(&pull, json!({ "model": other }).to_string()).await;
        assert!(status == 404 && reply["error"].as_str().unwrap().contains("Only Hugging Face"), "{reply}");
    }
    assert!(hub.requests().is_empty());

    let request = local_client().build().unwrap().post(&pull).json(&json!({ "model": name }));
    let text = guarded(async { request.send().await?.text().await }).await.unwrap();
    let lines: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let [.., complete, last] = &lines[..] else { panic!("{text}") };
    assert!(last["status"] == "success" && complete["completed"].as_u64() > Some(weight_bytes() / 2), "{text}");
    let chat = json!({ "model": name, "prompt": QUESTION, "stream": false, "options": { "temperature": 0 } });
    let (_, reply) = post(&format!("{api}/api/generate"), chat.to_string()).await;
    assert_eq!(reply["response"], "The capital of France is Paris.", "{reply}");
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn the_testnet_pulls_one_copy_with_one_resolve_per_node() {
    let _turn = turn().await;
    let (hub, home) = (Hub::start(REPOSITORY, fixture()).await.unwrap(), tempfile::tempdir().unwrap());
    let mut testnet = Command::new(program());
    testnet.args(["--once", "--json", "--split", "auto", "--nodes", "2", "--model", REPOSITORY]);
    testnet.env("HF_ENDPOINT", hub.endpoint()).env("HF_HUB_CACHE", home.path()).env("HF_HUB_OFFLINE", "0");
    let report: Value = run(testnet).await.json();
    assert_eq!(report["answer"], "The capital of France is Paris.");
    let downloaded = report["hub_bytes"].as_u64().unwrap();
    assert!((weight_bytes()..=hub.bytes_sent()).contains(&downloaded), "{downloaded} of {}", hub.bytes_sent());
    for node in report["nodes"].as_array().unwrap() {
        assert!(node["hub_bytes"].as_u64() > Some(0) && node["peak_rss_bytes"].as_u64() >= node["rss_bytes"].as_u64());
    }
    let is_resolve = |path: &str| path.contains("/resolve/") && path.ends_with(".safetensors");
    let resolves = hub.requests().iter().filter(|request| is_resolve(&request.path)).count();
    assert_eq!(resolves, 3, "one for each node, and one for the testnet's look at the headers");
}
