//! Tests that peers download a model's weights while its import is still running.

use std::time::Duration;

use coel_model::tools::synth::SynthSpec;
use coel_testnet::mesh::Mesh;
use coel_testnet::node::NodeSpec;

use crate::support::{CALIBRATIONS, Copy, guarded, interrupt, launcher, spec, start, turn, until};

#[tokio::test]
async fn a_peer_downloads_before_the_registration_and_keeps_nothing_of_an_interrupted_import() {
    let _turn = turn().await;
    let (like, folder) = (Copy::new(), tempfile::tempdir().unwrap());
    like.edit("config.json", |config| config["moe_intermediate_size"] = 1280.into());
    let model = folder.path().join("wide");
    SynthSpec::new(like.dir().to_str().unwrap(), None, 1).unwrap().write(&model, |_, _| ()).unwrap();
    // Disable the calibration cache, so that the import keeps running long after the peer's downloads.
    let node = |name| NodeSpec { memory_bytes: 300 << 20, env: vec![(CALIBRATIONS.into(), "".into())], ..spec(name) };
    let mut mesh = Mesh::new(launcher()).unwrap();
    let importer = mesh.create(node("desk")).await.unwrap().data();
    let invite = mesh.invite(1).await.unwrap();
    mesh.join(vec![node("laptop")], &invite).await.unwrap();
    until(&mut mesh, 0, "it knows both budgets", |status| {
        status.nodes.iter().filter(|node| node.memory_budget_bytes.is_some()).count() == 2
    })
    .await;

    let blobs = mesh.nodes()[1].data().join("blobs");
    let has_blobs = || blobs.read_dir().unwrap().any(|folder| folder.unwrap().path().read_dir().unwrap().count() > 0);
    let has_partial = || blobs.with_file_name("partial").read_dir().unwrap().count() > 0;
    let until_blobs = async |wanted: bool| {
        while (!wanted && has_partial()) || has_blobs() != wanted {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let import = start(&importer, ["model", "import", model.to_str().unwrap(), "--wait"]);
    guarded(until_blobs(true)).await;
    interrupt(import).await;
    guarded(until_blobs(false)).await;
}
