//! Pulls from the cloud: a mesh downloads one copy cooperatively, resumes after a kill, and downloads lost blobs again.

use coel_api::service::ModelInfo;
use coel_cloud::testing::controls::list_hashes;
use coel_cloud::testing::{Fault, Hub};
use coel_node::control::ControlRequest;
use coel_node::monitor::status::StatusDocument;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::{NodeSpec, Start};
use coel_testnet::cluster::requests;

use crate::precision::{is_settled, manifest};
use crate::support::{
    Copy, QUESTION, coel_at, fixture, founded_by, guarded, interrupt, launcher, lone_node, run, sized, spec, start,
    turn, until,
};

pub const REPOSITORY: &str = "coel/tiny";

pub async fn hub() -> Hub {
    Hub::start(REPOSITORY, fixture()).await.unwrap()
}

pub fn on(hub: &Hub, name: &str) -> NodeSpec {
    NodeSpec { env: vec![("HF_ENDPOINT".into(), hub.endpoint().into())], ..spec(name) }
}

/// A mesh of these nodes, without a model.
pub async fn mesh(hub: &Hub, names: &[&str]) -> Mesh {
    mesh_of(names.iter().map(|name| on(hub, name)).collect()).await
}

pub async fn mesh_of(mut nodes: Vec<NodeSpec>) -> Mesh {
    let count = nodes.len();
    let mut mesh = founded_by(nodes.remove(0)).await;
    let invite = mesh.invite(count as u32).await.unwrap();
    mesh.join(nodes, &invite).await.unwrap();
    for node in 0..count {
        until(&mut mesh, node, "all nodes are up", |status| status.nodes.len() == count && are_there(status)).await;
    }
    mesh
}

fn are_there(status: &StatusDocument) -> bool {
    status.nodes.iter().all(|node| ["self", "up"].contains(&node.liveness.as_str()))
}

pub fn pull() -> ControlRequest {
    requests::pull(REPOSITORY.parse().unwrap())
}

/// Bytes of the weights, and of the metadata that every node reads.
pub fn bytes() -> (u64, u64) {
    let all: u64 = std::fs::read_dir(fixture()).unwrap().map(|file| file.unwrap().metadata().unwrap().len()).sum();
    let weights = fixture().join("model.safetensors").metadata().unwrap().len();
    (weights, all - weights + (512 << 10))
}

#[tokio::test]
async fn a_mesh_pulls_one_copy_cooperatively_despite_rate_limit_errors() {
    let _turn = turn().await;
    let alone = lone_node().await;
    let imported = guarded(alone.nodes()[0].import(fixture(), None)).await.unwrap();
    drop(alone);

    let hub = hub().await;
    let mut mesh = mesh(&hub, &["a", "b", "c"]).await;
    hub.misbehave_every(9, Fault::Status(429, Vec::new()));
    let data = mesh.nodes()[1].data();
    let printed = coel_at(&data, ["model", "pull", REPOSITORY]).await;
    let words: Vec<_> = printed.printed().split_whitespace().collect();
    assert_eq!(words, [REPOSITORY, &imported.id], "the model id does not depend on the source");
    let (weights, described) = bytes();
    let sent = hub.bytes_sent();
    assert!(sent >= weights && sent <= weights + weights / 20 + 3 * described, "{sent} bytes for {weights}");
    for index in 0..3 {
        until(&mut mesh, index, "serving", is_settled).await;
    }
    assert_eq!(hub.bytes_sent(), sent, "nodes fetch missing parts from each other");
    let answer = coel_at(&mesh.nodes()[2].data(), ["chat", QUESTION]).await;
    assert!(answer.printed().contains("Paris"), "{answer:?}");
}

#[tokio::test]
async fn killed_pull_resumes_from_the_parts_on_all_nodes() {
    let _turn = turn().await;
    let hub = hub().await;
    let mut mesh = mesh(&hub, &["a", "b"]).await;
    let (weights, described) = bytes();
    hub.limit(weights / 4);
    let request = pull();
    kill_at(&mut mesh, &request, 50).await;
    hub.limit(0);
    until(&mut mesh, 0, "both nodes are up", |status| status.leader.is_some() && are_there(status)).await;
    let model: ModelInfo = guarded(mesh.nodes()[0].ask(request)).await.unwrap();
    assert_eq!(model.name, REPOSITORY);
    // The kill loses the batches in flight, which are an eighth of the model.
    let sent = hub.bytes_sent();
    assert!(sent <= weights + weights / 4 + 4 * described, "{sent} bytes for {weights}");
    until(&mut mesh, 0, "serving", is_settled).await;
}

#[tokio::test]
async fn a_first_model_that_cannot_be_served_yet_is_announced_before_its_download() {
    let _turn = turn().await;
    let hub = hub().await;
    let flags = ["--precision", "exact", "--auto-paging", "false"].map(Into::into).into();
    let mesh = founded_by(NodeSpec { flags, env: on(&hub, "a").env, ..sized("a", 30) }).await;
    let (heard, mut reports) = tokio::sync::mpsc::unbounded_channel();
    let request = pull();
    let pulling = mesh.nodes()[0].follow::<ModelInfo>(request, |what, _, _| drop(heard.send(what.to_owned())));
    let until_download = async {
        let mut before = String::new();
        while let Some(report) = reports.recv().await.filter(|report| !report.starts_with("pulling weights")) {
            before += &report;
        }
        before
    };
    let said = tokio::select! {
        biased;
        said = guarded(until_download) => said,
        ended = pulling => panic!("it ended before the download: {ended:?}"),
    };
    for words in ["does not fit: it needs", "raise --memory", "coel invite", "Ctrl-C"] {
        assert!(said.contains(words), "{said}");
    }
}

#[tokio::test]
async fn run_does_not_download_a_model_that_it_could_not_serve() {
    let _turn = turn().await;
    let hub = hub().await;
    let flags = ["--precision", "exact", "--auto-paging", "false"].map(Into::into).into();
    let mut mesh = founded_by(NodeSpec { flags, env: on(&hub, "a").env, ..sized("a", 30) }).await;
    let data = mesh.nodes()[0].data();
    let refused = coel_at(&data, ["run", REPOSITORY, QUESTION]).await;
    refused.refused(1, &["does not fit: it needs", "raise --memory", "run `coel pull "]);
    let (weights, _) = bytes();
    assert!(hub.bytes_sent() < weights / 4, "{} bytes of {weights}", hub.bytes_sent());

    let advised = refused.stderr.rsplit('`').nth(1).unwrap();
    coel_at(&data, advised.split(' ').skip(1)).await.printed();
    assert!(hub.bytes_sent() >= weights);

    coel_at(&data, ["rm", REPOSITORY]).await.printed();
    let _up = start(&data, ["up", "--detach", "--model", REPOSITORY]);
    until(&mut mesh, 0, "`up` has downloaded it for later nodes", |status| !status.models.is_empty()).await;
}

/// Kills the first node once `percent` of a pull is done, and restarts it.
async fn kill_at(mesh: &mut Mesh, request: &ControlRequest, percent: u64) {
    let (seen, mut enough) = tokio::sync::mpsc::channel(1);
    {
        let pulling = mesh.nodes()[0].follow::<ModelInfo>(request.clone(), |_, done, total| {
            if total > 0 && done > total * percent / 100 {
                let _ = seen.try_send(());
            }
        });
        tokio::select! {
            ended = pulling => panic!("it ended before it could be killed: {ended:?}"),
            _ = guarded(enough.recv()) => {}
        }
    }
    mesh.node(0).kill();
    mesh.node(0).start(&Start::Again).await.unwrap();
    until(mesh, 0, "a leader is known again", |status| status.leader.is_some()).await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_pull_is_seen_on_every_node_and_ends_with_its_command() {
    let _turn = turn().await;
    let hub = hub().await;
    let mut mesh = mesh(&hub, &["a", "b"]).await;
    let (data, (weights, described)) = (mesh.nodes()[0].data(), bytes());
    // Throttle the pull, so that it lasts long enough to be observed.
    hub.limit(weights / 60);
    let pulling = start(&data, ["model", "pull", REPOSITORY]);
    let shows = |status: &StatusDocument| {
        status.importing.as_ref().is_some_and(|importing| importing.done > 0)
            && status.readiness.waiting_for.as_ref().is_some_and(|waits| waits.contains(REPOSITORY))
    };
    for node in [0, 1] {
        until(&mut mesh, node, "it shows the pull", shows).await;
    }
    interrupt(pulling).await;
    for node in [0, 1] {
        until(&mut mesh, node, "the pull has stopped", |status| status.importing.is_none()).await;
    }
    // The same pull runs on two nodes at once.
    let again = coel_at(&data, ["model", "pull", REPOSITORY]);
    let other = async {
        until(&mut mesh, 1, "it shows the second pull", shows).await;
        hub.limit(weights / 4);
        coel_at(&mesh.nodes()[1].data(), ["model", "pull", REPOSITORY]).await
    };
    let (one, two) = tokio::join!(again, other);
    assert_eq!(one.printed(), two.printed());
    // The interruption loses the batches in flight, which are an eighth of the model.
    let sent = hub.bytes_sent();
    assert!(sent <= weights + weights / 4 + 4 * described, "{sent} bytes for {weights}");
}

#[tokio::test]
async fn pull_skips_a_known_model_and_refuses_an_oversized_one_early() {
    let _turn = turn().await;
    let (hub, other) = (hub().await, Copy::new());
    list_hashes(&hub).unwrap();
    other.edit_weights(|_, data| data.fill(0));
    let other = Hub::start(REPOSITORY, other.dir()).await.unwrap();
    // The disk budget fits the slices of an imported model, but not a downloaded model as well.
    let mesh = founded_by(NodeSpec { flags: vec!["--disk".into(), "40MiB".into()], ..on(&hub, "a") }).await;
    let imported = guarded(mesh.nodes()[0].import(fixture(), None)).await.unwrap();
    let data = mesh.nodes()[0].data();
    let pulled = coel_at(&data, ["model", "pull", REPOSITORY]).await;
    assert!(pulled.printed().contains(&imported.id), "{pulled:?}");
    coel_at(&data, ["model", "pull", &other.web(), "--name", "fixture"]).await.refused(1, &["another name"]);
    coel_at(&data, ["model", "pull", &other.web()]).await.refused(1, &["does not fit", "B of disk", "available"]);
    let (weights, sent) = (bytes().0, (hub.bytes_sent(), other.bytes_sent()));
    assert!(sent.0 < weights / 2 && sent.1 < weights / 2, "{sent:?} of {weights}");
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn nearly_identical_model_is_pulled_as_a_separate_model() {
    let _turn = turn().await;
    let copy = Copy::new();
    copy.edit_weights(|header, data| {
        let at = header["model.layers.0.mlp.experts.1.up_proj.weight"]["data_offsets"][0].as_u64().unwrap();
        data[at as usize] ^= 1;
    });
    let hub = Hub::start(REPOSITORY, copy.dir()).await.unwrap();
    let mesh = mesh(&hub, &["a", "b"]).await;
    let first = guarded(mesh.nodes()[0].import(fixture(), None)).await.unwrap();
    let second: ModelInfo = guarded(mesh.nodes()[0].ask(pull())).await.unwrap();
    assert!(second.name == REPOSITORY && second.id != first.id, "{second:?}");
    let answer = coel_at(&mesh.nodes()[0].data(), ["chat", "--model", REPOSITORY, QUESTION]).await;
    assert!(answer.printed().contains("Paris"), "{answer:?}");
}

#[tokio::test]
async fn relative_path_resolves_in_the_working_directory_of_the_command() {
    let _turn = turn().await;
    let mesh = lone_node().await;
    let (parent, name) = (fixture(), fixture());
    let name = format!("./{}", name.file_name().unwrap().to_str().unwrap());
    let data = mesh.nodes()[0].data();
    let mut command =
        launcher().coel(["model".as_ref(), "pull".as_ref(), name.as_ref(), "--data".as_ref(), data.as_os_str()]);
    command.current_dir(parent.parent().unwrap());
    run(command).await.printed();
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn web_pull_resumes_and_detects_a_changed_file() {
    let _turn = turn().await;
    let served = Copy::new();
    let hub = Hub::start(REPOSITORY, served.dir()).await.unwrap();
    let mut mesh = mesh(&hub, &["a"]).await;
    let request = requests::pull(hub.web().parse().unwrap());
    let (weights, described) = bytes();
    hub.limit(weights / 3);
    kill_at(&mut mesh, &request, 70).await;
    kill_at(&mut mesh, &request, 90).await;
    // Each kill loses the batches in flight, which are an eighth of the model.
    let sent = hub.bytes_sent();
    assert!(sent <= weights * 5 / 4 + 3 * described, "{sent} bytes for 90 % of {weights}");

    let file = std::fs::File::options().append(true).open(served.weights()).unwrap();
    file.set_modified(std::time::SystemTime::now()).unwrap();
    hub.limit(0);
    let _: ModelInfo = guarded(mesh.nodes()[0].ask(request)).await.unwrap();
    assert!(hub.bytes_sent() - sent >= weights, "a changed file is downloaded again");
    let log = mesh.nodes()[0].tail();
    assert!(log.contains("model.safetensors") && log.contains("pulled again"), "{log}");
}

#[tokio::test]
async fn blobs_lost_on_all_nodes_are_downloaded_again() {
    let _turn = turn().await;
    let hub = hub().await;
    let mut mesh = mesh(&hub, &["a"]).await;
    let _: ModelInfo = guarded(mesh.nodes()[0].ask(pull())).await.unwrap();
    let status = until(&mut mesh, 0, "serving", is_settled).await;
    let ((_, described), before, manifest) = (bytes(), hub.bytes_sent(), manifest(&mesh, &status));
    mesh.node(0).kill();
    let blobs = mesh.nodes()[0].data().join("blobs");
    let lost = manifest.experts.values().step_by(9);
    let bytes: u64 = lost.clone().map(|slices| slices.exact.bytes).sum();
    for blob in lost.flat_map(|slices| slices.blobs()) {
        let name = blob.id.to_string();
        std::fs::remove_file(blobs.join(&name[..2]).join(name)).unwrap();
    }
    mesh.node(0).start(&Start::Again).await.unwrap();
    until(&mut mesh, 0, "serving again", is_settled).await;
    let sent = hub.bytes_sent() - before;
    assert!(sent >= bytes * 9 / 10 && sent <= bytes + described, "{sent} bytes for {bytes}");
}

#[tokio::test]
async fn pull_errors_name_the_cause() {
    let _turn = turn().await;
    let hub = hub().await;
    let mesh = mesh(&hub, &["a"]).await;
    let data = mesh.nodes()[0].data();
    coel_at(&data, ["model", "pull", "coel/other"]).await.refused(1, &["coel/other"]);
    hub.require_token("secret");
    let refused = coel_at(&data, ["model", "pull", REPOSITORY]).await;
    refused.refused(1, &[REPOSITORY, "HF_TOKEN"]);
    coel_at(&data, ["model", "pull", "ftp://somewhere"]).await.refused(2, &["ftp"]);
    let status = mesh.nodes()[0].status().await.unwrap();
    assert!(status.models.is_empty() && status.importing.is_none());
}
