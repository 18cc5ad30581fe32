//! A model stays servable through an update.

use std::fs;

use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::{NodeSpec, Start};
use coel_weights::checkpoint::Checkpoint;
use coel_weights::packed::Encoding;
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::model_update::{SMALL, ask, version, write};
use crate::support::{
    add_members, coel_at, eventually, fixture, guarded, is_down, launcher, lone_node, sized, spec, start, turn, until,
};
use crate::weights::is_whole;

async fn model_ids(mesh: &Mesh) -> Vec<String> {
    mesh.nodes()[0].status().await.unwrap().models.into_iter().map(|model| model.id).collect()
}

/// A desk with a copy of `tiny`, and the laptop that has imported it from the returned path.
async fn desk_and_laptop(desk: NodeSpec) -> (Mesh, String) {
    let mut mesh = Mesh::new(launcher()).unwrap();
    let (data, path) = (mesh.create(desk).await.unwrap().data(), mesh.folder().join("tiny.gguf"));
    add_members(&mut mesh, [spec("laptop")]).await;
    write(&path, version(0, true));
    coel_at(&mesh.nodes()[1].data(), ["model", "import", path.to_str().unwrap()]).await.printed();
    until(&mut mesh, 0, "the desk serves", |it| it.readiness.ready).await;
    eventually(async || is_whole(&data, &[]).await).await;
    (mesh, path.to_str().unwrap().into())
}

/// The bundled model in this encoding, with `number` changing the scale of every expert's blocks slightly.
fn rescaled(encoding: Encoding, number: u8) -> Vec<u8> {
    let mut file = Checkpoint::open(&fixture()).unwrap().to_gguf(|_, _| Some(encoding)).unwrap();
    let block_bytes = if encoding == Encoding::Q8_0 { 34 } else { 18 };
    for tensor in file.tensors.iter_mut().filter(|tensor| tensor.shape.len() == 3) {
        tensor.bytes.iter_mut().step_by(block_bytes).for_each(|byte| *byte ^= number);
    }
    file.to_bytes()
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn the_name_serves_if_the_importer_dies_during_or_after_an_update() {
    let _turn = turn().await;
    let (mut mesh, path) = desk_and_laptop(spec("desk")).await;
    let (api, laptop, old) = (mesh.nodes()[0].api().unwrap(), mesh.nodes()[1].data(), model_ids(&mesh).await);
    mesh.node(1).stop().await;
    write(path.as_ref(), rescaled(Encoding::Q8_0, 1));
    mesh.node(1).set_flags(vec!["--upload-limit".into(), "1MB/s".into()]);
    mesh.node(1).start(&Start::Again).await.unwrap();
    until(&mut mesh, 1, "the laptop is back", |it| it.leader.is_some() && !is_down(it, "desk")).await;

    let _command = start(&laptop, ["model", "import", &path]);
    until(&mut mesh, 1, "the copy has begun", |it| {
        it.importing.as_ref().is_some_and(|it| it.what.starts_with("copying") && it.done > 0)
    })
    .await;
    mesh.node(1).kill();
    ask(&api, "tiny").await;
    assert_eq!(model_ids(&mesh).await, old);

    mesh.node(1).set_flags(vec!["--upload-limit".into(), "8MB/s".into()]);
    mesh.node(1).start(&Start::Again).await.unwrap();
    until(&mut mesh, 1, "the laptop is back", |it| it.leader.is_some() && !is_down(it, "desk")).await;
    coel_at(&laptop, ["model", "import", &path]).await.printed();
    mesh.node(1).kill();
    assert!(is_whole(&mesh.nodes()[0].data(), &[]).await);
    ask(&api, "tiny").await;
    assert_ne!(model_ids(&mesh).await, old);
}

#[tokio::test]
async fn an_update_is_refused_if_a_needed_disk_cannot_hold_both_versions() {
    let _turn = turn().await;
    let new = rescaled(Encoding::Q8_0, 1);
    let flags = vec!["--disk".into(), format!("{}KiB", new.len() * 3 / 2 / 1024).into()];
    let (mesh, path) = desk_and_laptop(NodeSpec { flags, ..spec("desk") }).await;
    let (api, laptop, old) = (mesh.nodes()[0].api().unwrap(), mesh.nodes()[1].data(), model_ids(&mesh).await);
    write(path.as_ref(), new);
    let import = ["model", "import", &path];
    coel_at(&laptop, import).await.refused(1, &["'tiny' was not updated", "desk", "cannot hold both"]);
    assert_eq!(model_ids(&mesh).await, old);

    coel_at(&laptop, ["model", "replicas", "1"]).await.printed();
    let accepted = coel_at(&laptop, import).await;
    assert!(!accepted.printed().contains(&old[0]) && accepted.stderr.contains("cannot hold both"), "{accepted:?}");
    ask(&api, "tiny").await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_request_to_a_node_that_slept_through_two_updates_moves_to_the_current_version() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    let (desk, path) = (mesh.nodes()[0].data(), mesh.folder().join("tiny.gguf"));
    let import = async |number| {
        write(&path, version(number, true));
        coel_at(&desk, ["model", "import", path.to_str().unwrap()]).await.printed();
    };
    import(0).await;
    add_members(&mut mesh, [NodeSpec { memory_bytes: 0, ..spec("laptop") }]).await;
    until(&mut mesh, 1, "the laptop serves", |it| it.readiness.ready).await;
    let api = mesh.nodes()[1].api().unwrap();
    mesh.node(1).suspend();
    let updates = async {
        for number in [1, 2] {
            import(number).await;
            until(&mut mesh, 0, "the new version serves", |it| it.models.len() == 1 && it.readiness.ready).await;
        }
        mesh.node(1).resume();
    };
    tokio::join!(ask(&api, "tiny"), updates);
}

#[tokio::test]
async fn a_moved_file_is_found_by_run_and_its_ladder_is_updated_twice() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    let data = mesh.nodes()[0].data();
    let paths = ["before/m-Q8_0.gguf", "m-Q4_0.gguf", "m-Q8_0.gguf"].map(|name| mesh.folder().join(name));
    let [before, low, high] = paths.each_ref().map(|path| path.to_str().unwrap());
    write(before.as_ref(), rescaled(Encoding::Q8_0, 0));
    coel_at(&data, ["model", "import", before]).await.printed();
    coel_at(&data, ["model", "unload", "m-Q8_0"]).await.printed();
    fs::rename(before, high).unwrap();
    coel_at(&data, ["run", high, "Hello", "--max-tokens", "1"]).await.printed();

    for number in 0..3 {
        let old = model_ids(&mesh).await;
        write(low.as_ref(), rescaled(Encoding::Q4_0, number));
        write(high.as_ref(), rescaled(Encoding::Q8_0, number));
        let imported = coel_at(&data, ["model", "import", low, high]).await;
        assert!(imported.printed().starts_with("m-Q8_0 "), "{imported:?}");
        until(&mut mesh, 0, "one version serves", |it| it.models.len() == 1 && it.readiness.ready).await;
        assert_eq!(model_ids(&mesh).await == old, number == 0);
    }
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn the_update_of_a_ladder_copies_the_higher_rung_first() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    add_members(&mut mesh, [spec("laptop")]).await;
    until(&mut mesh, 1, "the laptop has joined", |it| it.leader.is_some() && it.nodes.len() == 2).await;
    let (desk, laptop) = (mesh.nodes()[0].data(), mesh.nodes()[1].data());
    let paths = ["m-Q4_0.gguf", "m-Q8_0.gguf"].map(|name| mesh.folder().join(name));
    let [low, high] = paths.each_ref().map(|path| path.to_str().unwrap());
    let import = async |number, flags: &[&str]| {
        write(low.as_ref(), rescaled(Encoding::Q4_0, number));
        write(high.as_ref(), rescaled(Encoding::Q8_0, number));
        coel_at(&laptop, [&["model", "import", low, high, "--name", "m"], flags].concat()).await.printed().to_owned()
    };
    let old = import(0, &["--wait"]).await;
    coel_at(&desk, ["weights", "fetch", "--all", "--precision", "Q8_0"]).await.printed();
    coel_at(&desk, ["model", "precision", "Q8_0"]).await.printed();
    coel_at(&desk, ["model", "unload", "m"]).await.printed();
    assert_ne!(import(1, &[]).await, old);
    mesh.node(1).kill();
    assert!(is_whole(&desk, &[]).await);
    ask(&mesh.nodes()[0].api().unwrap(), "m").await;
}

#[tokio::test]
async fn a_waiting_run_moves_to_the_new_version() {
    let _turn = turn().await;
    let mut mesh = Mesh::new(launcher()).unwrap();
    // The run waits only if the first version cannot be served at all.
    let desk = NodeSpec { flags: vec!["--auto-paging=false".into()], ..sized("desk", 0) };
    let data = mesh.create(desk).await.unwrap().data();
    let path = mesh.folder().join("tiny.gguf");
    let import = ["model", "import", path.to_str().unwrap()];
    write(&path, version(0, true));
    coel_at(&data, import).await.printed();
    let mut run = start(&data, ["run", "tiny", "Hello", "--max-tokens", "1"]);
    let mut lines = BufReader::new(run.stderr.take().unwrap()).lines();
    let mut until_said = async |text: &str| {
        while !guarded(lines.next_line()).await.unwrap().expect(text).contains(text) {}
    };
    until_said("Not ready yet").await;
    write(&path, fs::read(SMALL).unwrap());
    coel_at(&data, import).await.printed();
    until_said("Serving tiny ").await;
}

/// A router, a stopped desk with the old version of a model, and a stopped laptop with the only copy of the new one.
async fn updated_while_the_desk_was_off() -> Mesh {
    let mut mesh = Mesh::new(launcher()).unwrap();
    let router = mesh.create(NodeSpec { memory_bytes: 0, ..spec("router") }).await.unwrap().data();
    coel_at(&router, ["model", "replicas", "1"]).await.printed();
    add_members(&mut mesh, [spec("desk"), spec("laptop")]).await;
    let laptop = mesh.nodes()[2].data();
    let path = mesh.folder().join("tiny.gguf");
    let import = ["model", "import", path.to_str().unwrap()];
    write(&path, version(0, true));
    coel_at(&laptop, import).await.printed();
    until(&mut mesh, 1, "the desk serves", |it| it.readiness.ready).await;
    coel_at(&mesh.nodes()[1].data(), ["weights", "fetch", "--all"]).await.printed();
    mesh.node(1).stop().await;
    write(&path, version(1, true));
    coel_at(&laptop, import).await.printed();
    until(&mut mesh, 0, "the old version is removed", |it| it.models.len() == 1).await;
    mesh.node(2).stop().await;
    mesh
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn forgetting_the_only_holder_of_the_new_version_keeps_the_old_one() {
    let _turn = turn().await;
    let mut mesh = updated_while_the_desk_was_off().await;
    until(&mut mesh, 0, "both are gone", |it| is_down(it, "desk") && is_down(it, "laptop")).await;
    coel_at(&mesh.nodes()[0].data(), ["forget", "laptop"]).await.printed();
    let desk = mesh.nodes()[1].data();
    let log = mesh.nodes()[1].log();
    mesh.node(1).start(&Start::Again).await.unwrap();
    until(&mut mesh, 1, "the purge waits", |_| fs::read_to_string(&log).unwrap().contains("lack its new version"))
        .await;
    coel_at(&desk, ["model", "restore", "--name", "old"]).await.printed();
    coel_at(&desk, ["chat", "--model", "old", "Hello", "--max-tokens", "1"]).await.printed();
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_returning_member_keeps_the_old_version_while_the_new_one_is_offline() {
    let _turn = turn().await;
    let mut mesh = updated_while_the_desk_was_off().await;
    let desk = mesh.nodes()[1].data();
    let log = mesh.nodes()[1].log();
    let has_logged = |text: &str| fs::read_to_string(&log).unwrap().contains(text);
    mesh.node(1).start(&Start::Again).await.unwrap();
    until(&mut mesh, 1, "the purge waits", |_| has_logged("lack its new version")).await;
    assert!(!has_logged("deleted a removed model"));
    mesh.node(2).start(&Start::Again).await.unwrap();
    until(&mut mesh, 1, "the purge has run", |_| has_logged("deleted a removed model")).await;
    coel_at(&desk, ["weights", "verify"]).await.printed();
}
