//! Tests imports that are interrupted, repeated, renamed, or of a second model.

use coel_api::service::ModelInfo;
use coel_node::import::Until;
use coel_node::monitor::status::StatusDocument;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::NodeSpec;
use coel_testnet::cluster::requests;

use crate::precision::is_settled;
use crate::support::{
    CALIBRATIONS, Copy, MODEL, add_members, coel_at, fixture, founded_by, guarded, lone_node, spec, turn, until,
};

/// A mesh of one node without the calibration cache, so that its imports last long enough to be interrupted.
async fn calibrating_node() -> Mesh {
    founded_by(NodeSpec { env: vec![(CALIBRATIONS.into(), "".into())], ..spec("a") }).await
}

/// Imports a folder on a node, without giving a name.
async fn import(mesh: &Mesh, index: usize, dir: std::path::PathBuf) -> ModelInfo {
    guarded(mesh.nodes()[index].import(dir, None)).await.unwrap()
}

#[tokio::test]
async fn model_id_depends_on_content_not_on_folder_name() {
    let _turn = turn().await;
    let copy = Copy::new();
    assert_ne!(copy.dir().file_name(), fixture().file_name());
    let elsewhere = lone_node().await;
    let there = import(&elsewhere, 0, copy.dir()).await;
    drop(elsewhere);

    let mut mesh = lone_node().await;
    let here = import(&mesh, 0, fixture()).await;
    assert_eq!((&here.id, here.name.as_str()), (&there.id, "fixture"));
    // A model has one name in the mesh. A second import may omit the name, but cannot change it.
    add_members(&mut mesh, [spec("b")]).await;
    until(&mut mesh, 1, "both serve", |status| is_settled(status) && status.nodes.len() == 2 && status.readiness.ready)
        .await;
    assert_eq!(import(&mesh, 1, copy.dir()).await, here);
    let data = mesh.nodes()[1].data();
    let dir = copy.dir();
    let named = ["model", "import", dir.to_str().unwrap(), "--name", "other"];
    coel_at(&data, named).await.refused(1, &["registered as \"fixture\"", "use that name", "coel model alias"]);

    // Another model needs a name of its own, which is checked before the import does any work.
    copy.edit_weights(|header, data| {
        let at = header["model.norm.weight"]["data_offsets"][0].as_u64().unwrap();
        data[at as usize] ^= 1;
    });
    coel_at(&data, ["model", "alias", MODEL, "fixture"]).await.printed();
    for (name, words) in [(Some("fixture"), "another name"), (Some(MODEL), "another name"), (None, "--name")] {
        let (request, mut steps) = (requests::import(copy.dir(), name, Until::Complete), Vec::new());
        let refused = mesh.nodes()[1].follow::<ModelInfo>(request, |what, _, _| steps.push(what.to_owned()));
        let refusal = format!("{:#}", guarded(refused).await.unwrap_err());
        assert!(refusal.contains(words) && steps.is_empty(), "{refusal} after {steps:?}");
    }
    let second = guarded(mesh.nodes()[1].import(copy.dir(), Some("second"))).await.unwrap();
    assert_ne!(second.id, here.id);
    assert_eq!(import(&mesh, 1, copy.dir()).await, second);
}

#[tokio::test]
async fn import_resumes_after_a_kill() {
    let _turn = turn().await;
    let mut mesh = calibrating_node().await;
    let request = requests::import(fixture(), Some(MODEL), Until::Complete);
    // Kill the node as soon as it reports progress in splitting the checkpoint.
    let (seen, mut began) = tokio::sync::mpsc::channel(1);
    {
        let import = mesh.nodes()[0].follow::<ModelInfo>(request.clone(), |_, done, _| {
            if done > 0 {
                let _ = seen.try_send(());
            }
        });
        tokio::select! {
            ended = import => panic!("it ended before it could be killed: {ended:?}"),
            _ = began.recv() => {}
        }
    }
    mesh.node(0).kill();
    mesh.node(0).start(&coel_testnet::cluster::node::Start::Again).await.unwrap();
    let status = mesh.nodes()[0].status().await.unwrap();
    assert!(status.models.is_empty(), "nothing is half-registered");
    let model: ModelInfo = guarded(mesh.nodes()[0].ask(request)).await.unwrap();
    assert_eq!(model.name, MODEL);
    until(&mut mesh, 0, "serving", is_settled).await;
}

#[tokio::test]
async fn concurrent_identical_imports_merge_and_show_in_status() {
    let _turn = turn().await;
    let mesh = calibrating_node().await;
    let node = &mesh.nodes()[0];
    let ask = || guarded(node.import(fixture(), None));
    let seen = async {
        loop {
            let status = node.status().await.unwrap();
            assert!(status.models.is_empty(), "the import ended before it was observed");
            if let Some(importing) = status.importing {
                return importing;
            }
        }
    };
    let (one, other, seen) = tokio::join!(ask(), ask(), seen);
    assert_eq!(one.unwrap(), other.unwrap());
    assert_eq!(seen.source, fixture().canonicalize().unwrap().display().to_string());
    assert_eq!(node.status().await.unwrap().importing, None);
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn hub_cache_snapshot_takes_the_repository_name_and_survives_a_new_download() {
    let _turn = turn().await;
    let (mut mesh, copy) = (lone_node().await, Copy::new());
    let repository = copy.dir().join("models--org--tiny");
    let (blobs, snapshot) = (repository.join("blobs"), repository.join("snapshots/0123abcd"));
    std::fs::create_dir_all(&blobs).unwrap();
    std::fs::create_dir_all(&snapshot).unwrap();
    for file in std::fs::read_dir(copy.dir()).unwrap().flatten().filter(|file| file.path().is_file()) {
        let blob = blobs.join(file.file_name());
        std::fs::rename(file.path(), &blob).unwrap();
        coel_os::file::link_file(blob, snapshot.join(file.file_name())).unwrap();
    }
    let model = import(&mesh, 0, snapshot.clone()).await;
    assert_eq!(model.name, "org/tiny");
    let served =
        |status: &StatusDocument| is_settled(status) && status.readiness.ready && status.readiness.problem.is_none();
    until(&mut mesh, 0, "serving", served).await;

    // Replace each file with an identical copy, as a new download would.
    for blob in std::fs::read_dir(&blobs).unwrap().flatten() {
        let new = blob.path().with_extension("incomplete");
        std::fs::write(&new, std::fs::read(blob.path()).unwrap()).unwrap();
        std::fs::File::options().append(true).open(&new).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        std::fs::rename(new, blob.path()).unwrap();
    }
    let data = mesh.nodes()[0].data();
    coel_at(&data, ["weights", "verify"]).await.printed();
    assert!(served(&mesh.nodes()[0].status().await.unwrap()));
    mesh.node(0).kill();
    mesh.node(0).start(&coel_testnet::cluster::node::Start::Again).await.unwrap();
    until(&mut mesh, 0, "serving again", served).await;
    assert_eq!(import(&mesh, 0, repository).await, model, "the folder of the repository is the same checkpoint");
}

#[tokio::test]
async fn node_recovers_when_a_missing_checkpoint_returns() {
    let _turn = turn().await;
    let (mut mesh, copy) = (lone_node().await, Copy::new());
    import(&mesh, 0, copy.dir()).await;
    until(&mut mesh, 0, "serving", is_settled).await;
    mesh.node(0).kill();
    let away = copy.weights().with_extension("away");
    std::fs::rename(copy.weights(), &away).unwrap();
    mesh.node(0).start(&coel_testnet::cluster::node::Start::Again).await.unwrap();
    let is_missed = |status: &StatusDocument| {
        let problem = status.readiness.problem.as_deref().unwrap_or_default();
        problem.contains("model.safetensors is not there") && problem.contains("coel model import DIR")
    };
    until(&mut mesh, 0, "the missing file is named", is_missed).await;
    std::fs::rename(&away, copy.weights()).unwrap();
    let served = |status: &StatusDocument| status.readiness.ready && status.readiness.problem.is_none();
    until(&mut mesh, 0, "serving again", served).await;
}
