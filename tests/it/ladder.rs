//! Tests precision ladders (several GGUF quantizations of the bundled model), both imported and pulled from a mock Hub.

use std::path::{Path, PathBuf};
use std::process::Command;

use coel_cloud::testing::Hub;
use coel_cloud::testing::controls::{damage, list_hashes};
use coel_node::config::KV_TOKENS;
use coel_node::monitor::status::StatusDocument;
use coel_placement::budget::ModelSizes;
use coel_store::Precision::{self, Exact, Q4, Q8};
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::NodeSpec;
use coel_weights::checkpoint::Checkpoint;
use coel_weights::folder::ModelFolder;
use coel_weights::gguf::Writer;
use coel_weights::packed::Encoding;
use serde_json::{Value, json};

use crate::support::{
    CALIBRATIONS, QUESTION, add_members, coel_at, exclusive_turn, fixture, founded_by, guarded, launcher, lone_node,
    post, run, spec, turn, unloaded, until,
};

const REPOSITORY: &str = "coel/tiny-GGUF";

/// The bundled model in this encoding, or else as BF16.
fn converted(encoding: Option<Encoding>) -> Writer {
    Checkpoint::open(&fixture()).unwrap().to_gguf(|_, _| encoding).unwrap()
}

fn write(dir: &Path, name: &str, file: &Writer) -> PathBuf {
    let path = dir.join(name);
    file.write(&path).unwrap();
    path
}

fn two_rungs(dir: &Path) -> [PathBuf; 2] {
    [Encoding::Q4_0, Encoding::Q8_0].map(|it| write(dir, &format!("tiny-{it}.gguf"), &converted(Some(it))))
}

async fn json_of(data: &Path, args: &[&str]) -> Value {
    coel_at(data, [args, &["--json"]].concat()).await.json()
}

/// The share of the experts whose best ready replica is at `rung`; 0 while the model is not served.
fn share(status: &StatusDocument, rung: Precision) -> f64 {
    let best = status.placement.values().map(|replicas| replicas.iter().filter_map(|it| it.serves).max());
    best.filter(|best| status.readiness.ready && *best == Some(rung)).count() as f64
        / status.placement.len().max(1) as f64
}

/// Checks the first node's reply, and returns the rungs that were used for it.
async fn ask(mesh: &Mesh) -> Value {
    let body = json!({"messages": [{"role": "user", "content": QUESTION}], "max_tokens": 12, "temperature": 0});
    let (code, reply) =
        post(&format!("{}/v1/chat/completions", mesh.nodes()[0].api().unwrap()), body.to_string()).await;
    assert!(code == 200 && reply["choices"].to_string().contains("Paris"), "{code} {reply}");
    reply["usage"]["coel"]["rungs"].clone()
}

/// A hub with two rungs, and a node that uses it.
async fn published(folder: &Path) -> (Hub, NodeSpec) {
    let [low, high] = two_rungs(folder).map(|file| ModelSizes::of_folder(&ModelFolder::open(&file).unwrap()));
    let hub = Hub::start(REPOSITORY, folder).await.unwrap();
    // At either trunk precision, a node can upgrade some of the experts but not all.
    let memory_bytes =
        high.fixed_bytes(KV_TOKENS, Exact) + (3 * low.experts_bytes(Exact) + high.experts_bytes(Exact)) / 4;
    let env = vec![("HF_ENDPOINT".into(), hub.endpoint().into())];
    (hub, NodeSpec { memory_bytes, env, ..NodeSpec::default() })
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn gated_ladder_upgrades_with_the_pull_token_and_warns_of_nodes_without_one() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let (hub, spec) = published(folder.path()).await;
    hub.require_token("hf_command");
    let mut mesh = Mesh::new(launcher()).unwrap();
    let a = mesh.create(NodeSpec { name: "a".into(), ..spec.clone() }).await.unwrap().data();
    let mut pull = unloaded(["model", "pull", &format!("{REPOSITORY}:Q4_0..Q8_0"), "--data"]);
    pull.arg(&a).env("HF_TOKEN", "hf_command");
    run(pull).await.printed();
    until(&mut mesh, 0, "the higher rung serves", |status| share(status, Exact) > 0.1).await;

    add_members(&mut mesh, [NodeSpec { name: "b".into(), memory_bytes: 4 * spec.memory_bytes, ..spec }]).await;
    let is_advice = |it: &String| it.starts_with("b serves") && it.contains("repeat the pull with HF_TOKEN");
    until(&mut mesh, 0, "a reports why b is not upgraded", |status| status.warnings.iter().any(is_advice)).await;
    ask(&mesh).await;

    let other = crate::tidy::root().join("model/tests/families/mixtral");
    json_of(&a, &["model", "import", other.to_str().unwrap(), "--name", "other"]).await;
    let warnings = async |model| -> Vec<String> {
        serde_json::from_value(json_of(&a, &["status", "--model", model]).await["warnings"].take()).unwrap()
    };
    // The status of another model has the warning too.
    guarded(async { while !warnings("other").await.iter().any(is_advice) {} }).await;

    let found = Command::new("grep").args(["-rl", "hf_command"]).arg(mesh.folder()).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&found.stdout), "", "logs and data folders");
}

#[tokio::test]
async fn a_pulled_ladder_steps_up_when_a_node_joins_and_down_without_the_cloud_when_it_leaves() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let (hub, spec) = published(folder.path()).await;
    let node = |name: &str| NodeSpec { name: name.into(), ..spec.clone() };
    let mut mesh = Mesh::new(launcher()).unwrap();
    let a = mesh.create(node("a")).await.unwrap().data();

    let pulled = json_of(&a, &["model", "pull", &format!("{REPOSITORY}:Q4_0..Q8_0")]).await;
    until(&mut mesh, 0, "both rungs serve", |status| share(status, Q4) > 0.1 && share(status, Exact) > 0.1).await;
    assert_eq!(ask(&mesh).await, json!({"q4": "Q4_0", "exact": "Q8_0"}));
    let ladder = &json_of(&a, &["status"]).await["ladder"];
    assert!((4.7..8.4).contains(&ladder["bits_per_weight"].as_f64().unwrap()), "{ladder}");

    add_members(&mut mesh, [node("b")]).await;
    ask(&mesh).await;
    until(&mut mesh, 0, "the experts step up", |status| share(status, Exact) > 0.9).await;
    ask(&mesh).await;

    let limited = Vec::from_iter(hub.requests().into_iter().filter(|request| !request.is_for_weights));
    assert!(limited.len() <= 10, "a listing and a resolve for each opening of a file: {limited:#?}");
    drop(hub);
    coel_at(&mesh.nodes()[1].data(), ["leave"]).await.printed();
    ask(&mesh).await;
    let status = until(&mut mesh, 0, "they step down", |it| it.nodes.len() == 1 && share(it, Q4) > 0.1).await;
    assert_eq!(pulled["id"], status.model.unwrap().id);
}

#[tokio::test]
async fn a_single_file_is_calibrated_only_once_a_member_has_a_lossy_wire() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    let file = write(mesh.folder(), "tiny-Q8_0.gguf", &converted(Some(Encoding::Q8_0)));
    // Background work has the lowest priority and starves beside a build, so fill the calibration cache first.
    let other = lone_node().await;
    json_of(&other.nodes()[0].data(), &["model", "import", "--wait", file.to_str().unwrap()]).await;
    drop(other);
    let (data, log) = (mesh.nodes()[0].data(), mesh.nodes()[0].log());
    let is_calibrated = || std::fs::read_to_string(&log).unwrap().contains("calibrated");
    json_of(&data, &["model", "import", file.to_str().unwrap()]).await;
    ask(&mesh).await;
    let status = json_of(&data, &["status"]).await;
    assert!(!status["progress"].to_string().contains("calibrating") && !is_calibrated(), "{status}");

    let (invite, flags) = (mesh.invite(1).await.unwrap(), ["--fuse", "auto"].map(Into::into).into());
    mesh.join(vec![NodeSpec { flags, ..spec("b") }], &invite).await.unwrap();
    until(&mut mesh, 0, "the importer calibrates", |_| is_calibrated()).await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_single_file_is_measured_in_the_background() {
    let _turn = exclusive_turn().await;
    let env = vec![(CALIBRATIONS.into(), "".into())];
    let flags = ["--fuse", "auto"].map(Into::into).into();
    let mut mesh = founded_by(NodeSpec { env, flags, ..spec("a") }).await;
    let file = write(mesh.folder(), "tiny-Q8_0.gguf", &converted(Some(Encoding::Q8_0)));
    json_of(&mesh.nodes()[0].data(), &["model", "import", file.to_str().unwrap()]).await;
    let log = mesh.nodes()[0].log();
    until(&mut mesh, 0, "a calibrates", |_| std::fs::read_to_string(&log).unwrap().contains("calibrated")).await;
}

#[tokio::test]
async fn described_machines_are_planned_with_all_rungs() {
    let folder = tempfile::tempdir().unwrap();
    two_rungs(folder.path());
    let (hub, nodes) = (Hub::start(REPOSITORY, folder.path()).await.unwrap(), folder.path().join("nodes.toml"));
    std::fs::write(&nodes, "[[node]]\nname = 'desk'\nmemory = '1GiB'").unwrap();
    let mut plan =
        unloaded(["plan", "--nodes", nodes.to_str().unwrap(), "--model", &format!("{REPOSITORY}:Q4_0..Q8_0")]);
    plan.env("HF_ENDPOINT", hub.endpoint()).env("HF_HUB_CACHE", folder.path().join("cache"));
    let ended = run(plan).await;
    assert!(["144 Q8_0", "a ladder of Q4_0, Q8_0"].iter().all(|text| ended.printed().contains(text)), "{ended:?}");
}

#[tokio::test]
async fn an_imported_ladder_takes_a_further_rung_and_refuses_a_fine_tune() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let [low, middle] = two_rungs(folder.path());
    let mut file = converted(None);
    let high = write(folder.path(), "tiny-BF16.gguf", &file);
    // The same shapes and tokenizer, but every sixteenth weight of the matrices has the opposite sign.
    for tensor in file.tensors.iter_mut().filter(|tensor| tensor.shape.len() > 1) {
        tensor.bytes.iter_mut().skip(1).step_by(32).for_each(|byte| *byte ^= 0x80);
    }
    let tuned = write(folder.path(), "tuned-BF16.gguf", &file);
    let [low, middle, high, tuned] = [&low, &middle, &high, &tuned].map(|path| path.to_str().unwrap());
    let mut mesh = lone_node().await;
    let data = mesh.nodes()[0].data();

    let imported = json_of(&data, &["model", "import", middle, low]).await;
    until(&mut mesh, 0, "the higher rung serves", |status| share(status, Exact) == 1.0).await;
    assert_eq!(ask(&mesh).await["exact"], "Q8_0");
    coel_at(&data, ["model", "precision", "BF16"]).await.refused(2, &["BF16", "Q4_0, Q8_0"]);

    coel_at(&data, ["model", "import", low, middle, tuned]).await.refused(1, &["tuned-BF16.gguf"]);
    assert_eq!(json_of(&data, &["model", "import", low, middle, high]).await["id"], imported["id"]);
    ask(&mesh).await;
    let models = json_of(&data, &["model", "ls"]).await;
    assert_eq!(
        (&models[0]["rungs"], &models[1]),
        (&json!({"q4": "Q4_0", "q8": "Q8_0", "exact": "BF16"}), &Value::Null)
    );

    coel_at(&data, ["model", "precision", "q8_0"]).await.printed();
    until(&mut mesh, 0, "the middle rung serves", |status| share(status, Q8) == 1.0).await;
    assert_eq!(ask(&mesh).await["q8"], "Q8_0");
    assert_eq!(coel_at(&data, ["model", "precision", "--freeze"]).await.printed(), "Q8_0 (frozen)");
    for command in ["status", "plan"] {
        let ended = coel_at(&data, [command]).await;
        assert!(ended.printed().contains("144 Q8_0"), "{ended:?}");
    }
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn pulling_again_repairs_a_lowest_rung_that_was_added_to_a_model() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let middle = two_rungs(folder.path())[0].metadata().unwrap().len() / 2;
    let hub = Hub::start(REPOSITORY, folder.path()).await.unwrap();
    let mesh = crate::pull::mesh(&hub, &["a", "b"]).await;
    let pull = async |tag: &str| coel_at(&mesh.nodes()[0].data(), ["pull", &format!("{REPOSITORY}:{tag}")]).await;
    damage(&hub, "tiny-Q4_0.gguf", middle, u32::MAX);
    pull("Q8_0").await.printed();
    pull("Q4_0..Q8_0").await.printed();
    damage(&hub, "tiny-Q4_0.gguf", middle, 0);
    list_hashes(&hub).unwrap();
    for expected in ["rung Q4_0 is repaired", "rung Q4_0 matches"] {
        let again = pull("Q4_0..Q8_0").await;
        assert!(!again.printed().is_empty() && again.stderr.contains(expected), "{again:?}");
    }
    coel_at(&mesh.nodes()[0].data(), ["model", "precision", "Q4_0"]).await.printed();
    ask(&mesh).await;
}
