//! Pulls are checked against published hashes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use coel_api::service::ModelInfo;
use coel_cloud::testing::controls::{damage, hold_from, list_hashes, release};
use coel_cloud::testing::{COMMIT, Fault, Hub};
use coel_node::import::Until;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::Start;
use coel_testnet::cluster::requests;
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::pull::{REPOSITORY, bytes, hub, mesh, mesh_of, on};
use crate::support::{
    Copy, Ended, QUESTION, coel_at, fixture, guarded, interrupt, run, start, turn, unloaded, until, until_json,
};

const WEIGHTS: &str = "model.safetensors";
const PULL: [&str; 3] = ["model", "pull", REPOSITORY];
/// The low byte of a weight, so that damage leaves a finite number.
const OFFSET: u64 = 20_000_000;

#[track_caller]
fn id(ended: &Ended) -> &str {
    ended.printed().split_whitespace().last().unwrap()
}

/// Asserts that a pull repaired its download, and gave the id that an import of `source` gives.
async fn assert_repaired(pulled: &Ended, data: &Path, source: PathBuf) {
    assert!(pulled.stderr.contains("is downloaded again") && !pulled.stderr.contains("unchecked"), "{pulled:?}");
    assert_eq!(id(pulled), id(&coel_at(data, ["model", "import", source.to_str().unwrap()]).await));
}

#[tokio::test]
async fn a_shared_pull_fetches_a_damaged_file_once_more_and_then_refuses_it() {
    let _turn = turn().await;
    let hub = hub().await;
    list_hashes(&hub).unwrap();
    let mesh = mesh(&hub, &["a", "b", "c"]).await;
    let (data, (weights, described)) = (mesh.nodes()[0].data(), bytes());
    damage(&hub, WEIGHTS, OFFSET, 2);
    coel_at(&data, PULL).await.refused(1, &[REPOSITORY, WEIGHTS, "is refused", "SHA-256"]);
    assert!(mesh.nodes()[0].status().await.unwrap().models.is_empty());
    let sent = hub.bytes_sent();
    assert!((2 * weights..2 * weights + 4 * described).contains(&sent), "{sent} bytes for twice {weights}");
    assert_repaired(&coel_at(&data, PULL).await, &data, fixture()).await;
}

#[tokio::test]
async fn pulling_again_checks_an_unchecked_model_and_repairs_it() {
    let _turn = turn().await;
    for is_damaged in [false, true] {
        let hub = hub().await;
        let mesh = mesh(&hub, &["a", "b"]).await;
        let data = mesh.nodes()[0].data();
        // Damage every download, so that fetching a sample again cannot reveal it.
        damage(&hub, WEIGHTS, OFFSET, if is_damaged { u32::MAX } else { 0 });
        let first = coel_at(&data, ["model", "pull", REPOSITORY, "--name", "mine"]).await;
        assert!(first.stderr.contains("model.safetensors is unchecked"), "{first:?}");
        damage(&hub, WEIGHTS, OFFSET, 0);
        list_hashes(&hub).unwrap();
        let (before, second) = (hub.bytes_sent(), coel_at(&data, PULL).await);
        assert!(second.printed().starts_with("mine ") && (id(&first) != id(&second)) == is_damaged, "{second:?}");
        if is_damaged {
            assert_repaired(&second, &data, fixture()).await;
        } else {
            assert!(second.stderr.contains("mine matches its published SHA-256"), "{second:?}");
            assert!(hub.bytes_sent() - before < 2 * bytes().1, "only headers are downloaded");
        }
        let third = coel_at(&data, PULL).await;
        assert!(id(&third) == id(&second) && !third.stderr.contains("SHA-256"), "{third:?}");
    }
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn damage_in_a_gguf_header_or_in_the_cache_is_repaired() {
    let _turn = turn().await;
    let (served, cache) = (Copy::new(), tempfile::tempdir().unwrap());
    let gguf = served.dir().join("tiny.gguf");
    fs::copy(Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/tests/gguf/granite-moe.gguf"), &gguf).unwrap();
    let hub = Hub::start(REPOSITORY, served.dir()).await.unwrap();
    list_hashes(&hub).unwrap();
    let mesh = mesh(&hub, &["a"]).await;
    let (data, key) = (mesh.nodes()[0].data(), b"rope.freq_base");
    let at = fs::read(&gguf).unwrap().windows(key.len()).position(|it| it == key).unwrap();
    // The value follows the key and its type.
    damage(&hub, "tiny.gguf", (at + key.len() + 5) as u64, 1);
    assert_repaired(&coel_at(&data, ["model", "pull", "coel/tiny:tiny.gguf", "--name", "gguf"]).await, &data, gguf)
        .await;

    let snapshot = cache.path().join("models--coel--tiny/snapshots").join(COMMIT);
    let mut weights = fs::read(served.weights()).unwrap();
    weights[OFFSET as usize] ^= 1;
    fs::create_dir_all(&snapshot).unwrap();
    fs::write(snapshot.join(WEIGHTS), weights).unwrap();
    let (mut command, before) = (unloaded(PULL), hub.requests().len());
    command.arg("--data").arg(&data).env("HF_HUB_CACHE", cache.path());
    let pulled = run(command).await;
    assert!(pulled.stderr.contains("delete the cached"), "{pulled:?}");
    let requests = hub.requests().len() - before;
    assert!(requests < 144, "{requests} requests for 144 experts");
    assert_repaired(&pulled, &data, fixture()).await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_checked_pull_survives_the_loss_of_a_helper() {
    let _turn = turn().await;
    let hub = hub().await;
    list_hashes(&hub).unwrap();
    let mut mesh = mesh(&hub, &["a", "b", "c"]).await;
    hub.limit(bytes().0 / 4);
    let data = mesh.nodes()[0].data();
    let request = requests::command_pull(REPOSITORY.parse().unwrap(), None, Until::Exact);
    let mut is_killed = false;
    // The file is hashed in order and begins with its largest parts, so the helper is killed while it holds later parts
    // that are not hashed yet.
    let kill = |_: &str, done: u64, total: u64| {
        if done > total / 4 && !std::mem::replace(&mut is_killed, true) {
            mesh.node(2).kill();
            hub.limit(0);
        }
    };
    let model: ModelInfo = guarded(requests::follow(&data, request, kill)).await.unwrap();
    assert!(is_killed);
    assert_eq!(model.id, id(&coel_at(&data, ["model", "import", fixture().to_str().unwrap()]).await));
}

/// A puller and a helper, each with its own Hub. The puller's stalls within the file's first part, so until it is
/// released, a pull cannot end and none of the helper's parts is hashed.
async fn stalled_puller_and_helper() -> (Mesh, [Hub; 2]) {
    let hubs = [hub().await, hub().await];
    // Without published hashes, the puller would download a random number of the helper's parts again to check them.
    hubs.iter().for_each(|hub| list_hashes(hub).unwrap());
    hold_from(&hubs[0], 1 << 20);
    (mesh_of(vec![on(&hubs[0], "a"), on(&hubs[1], "b")]).await, hubs)
}

#[tokio::test]
async fn a_helper_that_leaves_waits_for_the_pull_and_hands_over_its_share() {
    let _turn = turn().await;
    let (mut mesh, hubs) = stalled_puller_and_helper().await;
    let [puller, helper] = [0, 1].map(|node| mesh.nodes()[node].data());
    let leaving = async {
        until(&mut mesh, 1, "it helps", |status| status.importing.as_ref().is_some_and(|it| it.done > 0)).await;
        let mut leave = start(&helper, ["leave"]);
        let mut said = BufReader::new(leave.stderr.take().unwrap()).lines();
        while !said.next_line().await.unwrap().expect("it waits").contains("waiting for a running import") {}
        release(&hubs[0]);
        while said.next_line().await.unwrap().is_some() {}
        assert!(leave.wait().await.unwrap().success());
    };
    tokio::join!(coel_at(&puller, ["model", "pull", REPOSITORY]), guarded(leaving)).0.printed();
    coel_at(&puller, ["chat", QUESTION]).await.printed();
    let (weights, described) = bytes();
    let sent: u64 = hubs.iter().map(Hub::bytes_sent).sum();
    assert!(sent <= weights + 2 * described, "{sent} bytes for {weights}\n{}", mesh.last_words().await);
}

#[tokio::test]
async fn a_node_keeps_serving_through_an_outage_and_resumes_its_pull() {
    let _turn = turn().await;
    let (first, other) = (hub().await, Copy::new());
    let mut mesh = mesh(&first, &["a"]).await;
    let data = mesh.nodes()[0].data();
    // Use another name, so that the name alone does not tell the node whether this is the model that it must pull.
    coel_at(&data, ["pull", REPOSITORY, "--name", "mine"]).await.printed();
    mesh.node(0).stop().await;
    other.edit_weights(|_, data| data.fill(0));
    let hub = Hub::start("coel/other", other.dir()).await.unwrap();
    let empty = mesh.folder().join("empty");
    tokio::join!(pull_through_an_outage(&data, "coel/other", &hub), pull_through_an_outage(&empty, REPOSITORY, &first));
}

/// Runs `coel up --model` until it serves `model`, and asks the default model.
async fn pull_through_an_outage(data: &Path, model: &str, hub: &Hub) {
    // A request gives up at once on a delay this long.
    hub.misbehave([Fault::Status(503, vec![("retry-after", "9999".into())])]);
    let flags = "up --listen /ip4/127.0.0.1/tcp/0 --api 127.0.0.1:0 --mdns false --device cpu --data";
    let mut up = tokio::process::Command::from(unloaded(flags.split(' ')));
    up.arg(data).args(["--model", model]).env("HF_ENDPOINT", hub.endpoint()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut up = up.spawn().unwrap();
    let mut lines = BufReader::new(up.stderr.take().unwrap()).lines();
    for expected in ["resumes the pull", &format!("Serving {model}")] {
        while !guarded(lines.next_line()).await.unwrap().expect("the node has ended").contains(expected) {}
    }
    assert!(coel_at(data, ["chat", QUESTION]).await.printed().contains("Paris"));
}

fn files_below(path: &Path) -> usize {
    fs::read_dir(path).map_or(usize::from(path.exists()), |all| all.flatten().map(|it| files_below(&it.path())).sum())
}

/// Waits until every node knows of this many members' work.
async fn until_working(mesh: &Mesh, members: usize) {
    for node in mesh.nodes() {
        until_json(&node.data(), "status", |status| status["progress"].as_array().unwrap().len() == members).await;
    }
}

#[tokio::test]
async fn gc_clears_a_helper_after_an_abandoned_pull_and_a_restarted_helper_rejoins_the_next_pull() {
    let _turn = turn().await;
    let (mut mesh, hubs) = stalled_puller_and_helper().await;
    let [data, helper] = [0, 1].map(|node| mesh.nodes()[node].data());
    let [blobs, partial] = ["blobs", "partial"].map(|folder| helper.join(folder));
    // The helper stalls too, so that it has unfinished parts.
    hold_from(&hubs[1], bytes().0 / 3);
    let pulling = start(&data, PULL);
    until(&mut mesh, 1, "b has parts", |_| files_below(&blobs) > 0).await;
    // A node keeps its leftovers while any member advertises an import, so both its start and its end must be gossiped.
    until_working(&mesh, 1).await;
    interrupt(pulling).await;
    until(&mut mesh, 1, "b has stopped", |status| status.importing.is_none()).await;
    until_working(&mesh, 0).await;
    let preview = coel_at(&data, ["weights", "gc", "--dry-run", "--json"]).await;
    assert!(preview.printed().contains("would go on node b") && files_below(&blobs) > 0, "{preview:?}");
    coel_at(&data, ["weights", "gc"]).await.printed();
    assert_eq!(files_below(&blobs) + files_below(&partial), 0);

    let restart = async {
        // It gets more than its first six batches, of up to two parts with three blobs each, only after a report.
        until(&mut mesh, 1, "b has reported parts", |_| files_below(&blobs) > 6 * 2 * 3).await;
        mesh.node(1).kill();
        mesh.node(1).start(&Start::Again).await.unwrap();
        hubs.iter().for_each(release);
    };
    tokio::join!(coel_at(&data, PULL), restart).0.printed();
    let log = fs::read_to_string(mesh.nodes()[0].log()).unwrap();
    assert_eq!(log.matches("a member joined the pull").count(), 3, "{log}");
    coel_at(&data, ["weights", "gc"]).await.printed();
    assert!(coel_at(&helper, ["chat", QUESTION]).await.printed().contains("Paris"));
}
