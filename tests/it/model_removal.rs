//! Several models on the same disks: a removal frees only unshared blobs, neither `gc` nor `leave` loses a last copy,
//! and models take turns within a disk budget.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::Start;
use coel_testnet::main_job::assigned::Assigned;

use crate::support::{
    Copy, QUESTION, add_members, coel_at, fixture, founded_by, guarded, is_down, json_at, lone_node, spec, turn, until,
    with_flags,
};

/// The bundled model with one expert changed. It shares all blobs except that expert's and the manifests.
fn variant() -> Copy {
    let copy = Copy::new();
    copy.edit_weights(|header, data| {
        let offsets = &header["model.layers.5.mlp.experts.0.down_proj.weight"]["data_offsets"];
        let [start, end] = [0, 1].map(|index| offsets[index].as_u64().unwrap() as usize);
        data[start..end].rotate_left(2);
    });
    copy
}

fn blob_path(data: &Path, id: &str) -> PathBuf {
    data.join("blobs").join(&id[..2]).join(id)
}

/// The names of a node's complete and partial blob files.
fn files(data: &Path) -> BTreeSet<String> {
    let entries = |folder: PathBuf| std::fs::read_dir(folder).unwrap().flatten();
    let folders = entries(data.join("blobs")).map(|folder| folder.path()).chain([data.join("partial")]);
    folders.flat_map(entries).map(|file| file.file_name().into_string().unwrap()).collect()
}

/// Imports a checkpoint, and returns the ids of all its blobs.
async fn import(data: &Path, dir: &Path, name: &str) -> BTreeSet<String> {
    let imported = coel_at(data, ["model", "import", dir.to_str().unwrap(), "--name", name]).await;
    let id = imported.printed().split_whitespace().last().unwrap();
    // `weights ls` waits until the slices have been made.
    coel_at(data, ["weights", "ls", "--model", name]).await.printed();
    let manifest = Assigned::read(data, id).unwrap().manifest().clone();
    manifest
        .blobs()
        .map(|blob| blob.id.to_string())
        .chain([id.to_owned(), manifest.encode().unwrap().1.to_string()])
        .collect()
}

async fn two_nodes() -> (Mesh, PathBuf, PathBuf) {
    let mut mesh = lone_node().await;
    add_members(&mut mesh, [spec("b")]).await;
    for node in [0, 1] {
        until(&mut mesh, node, "both are up", |status| status.nodes.iter().any(|node| node.liveness == "up")).await;
    }
    let [a, b] = [0, 1].map(|node| mesh.nodes()[node].data());
    (mesh, a, b)
}

async fn until_known(mesh: &mut Mesh, node: usize, models: usize) {
    until(mesh, node, "it knows the models", |status| status.models.len() == models).await;
}

#[tokio::test]
async fn a_removal_frees_every_disk_and_spares_shared_blobs_and_checkpoints() {
    let _turn = turn().await;
    let ((mut mesh, a, b), copy) = (two_nodes().await, variant());
    let first = import(&a, &fixture(), "first").await;
    let second = import(&a, &copy.dir(), "second").await;
    let own = &second - &first;
    assert_eq!(own.len(), 5, "an expert's three blobs and both manifests");
    until_known(&mut mesh, 1, 2).await;
    coel_at(&b, ["weights", "fetch", "--model", "second", "--expert", "5.0"]).await.printed();
    mesh.node(1).kill();

    // On a stopped node, `gc` of one model keeps the blobs of another.
    let on_b = &files(&b) & &own;
    assert!(on_b.len() >= 3, "{on_b:?}");
    coel_at(&b, ["weights", "gc", "--model", "first"]).await.printed();
    assert_eq!(&files(&b) & &own, on_b);
    coel_at(&b, ["weights", "gc"]).await.printed();
    assert!((&files(&b) & &own).len() >= 3, "the manifests and the last copy that it knows of");
    coel_at(&b, ["weights", "ls", "--model", "third"]).await.refused(1, &["unknown model", "first", "second"]);

    until(&mut mesh, 0, "b is down", |status| is_down(status, "b")).await;
    let (before, checkpoint) = (files(&a), std::fs::read(copy.weights()).unwrap());
    coel_at(&a, ["model", "rm", "second"]).await.printed();
    assert_eq!(files(&a), &before - &own);
    assert!(std::fs::read(copy.weights()).unwrap() == checkpoint);

    // The shared blobs were last imported from the removed model's checkpoint, and must not depend on it any more.
    let away = copy.weights().with_extension("away");
    std::fs::rename(copy.weights(), &away).unwrap();
    coel_at(&a, ["weights", "verify"]).await.printed();
    std::fs::rename(&away, copy.weights()).unwrap();

    mesh.node(1).start(&Start::Again).await.unwrap();
    until(&mut mesh, 1, "b has deleted it", |status| status.models.len() == 1 && files(&b).is_disjoint(&own)).await;

    assert_eq!(import(&a, &copy.dir(), "again").await, second);
    until(&mut mesh, 0, "b is up", |status| status.nodes.iter().any(|node| node.liveness == "up")).await;
    coel_at(&a, ["model", "rm", "first"]).await.printed();
    assert!(coel_at(&b, ["chat", QUESTION]).await.printed().contains("Paris"));
    coel_at(&a, ["model", "rm", "again"]).await.printed();
    assert_eq!((files(&a), files(&b)), Default::default());
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_leaving_node_hands_over_the_last_copy_of_an_unloaded_model() {
    let _turn = turn().await;
    let ((mut mesh, a, b), copy) = (two_nodes().await, variant());
    let first = import(&a, &fixture(), "first").await;
    let own = &import(&b, &copy.dir(), "second").await - &first;
    coel_at(&b, ["model", "unload", "second"]).await.printed();
    until_known(&mut mesh, 0, 2).await;
    // Node `a` may have loaded the model briefly, and so may have some of its blobs.
    let manifest = json_at(&a, "weights ls --model second").await["model"].clone();
    let model = Assigned::read(&a, manifest.as_str().unwrap()).unwrap();
    for id in own.iter().filter(|id| model.manifest().blob(&id.parse().unwrap()).is_some()) {
        let _ = std::fs::remove_file(blob_path(&a, id));
    }

    coel_at(&b, ["leave"]).await.printed();
    guarded(mesh.node(1).wait_end()).await;
    drop(copy);
    coel_at(&a, ["weights", "gc"]).await.printed();
    coel_at(&a, ["weights", "fetch", "--model", "second", "--all"]).await.printed();
    assert!(coel_at(&a, ["chat", "--model", "second", QUESTION]).await.printed().contains("Paris"));
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn models_take_turns_on_a_disk_that_holds_only_one_of_them() {
    let _turn = turn().await;
    let other = Copy::new();
    other.edit_weights(|header, data| {
        for offsets in header.values().filter_map(|tensor| tensor.get("data_offsets")) {
            data[offsets[0].as_u64().unwrap() as usize] ^= 1;
        }
    });
    let mut mesh = founded_by(with_flags("a", &["--store-only"])).await;
    add_members(&mut mesh, [with_flags("b", &["--disk", "36MiB", "--precision", "exact"])]).await;
    let [a, b] = [0, 1].map(|node| mesh.nodes()[node].data());
    import(&a, &fixture(), "first").await;
    import(&a, &other.dir(), "second").await;
    until_known(&mut mesh, 1, 2).await;
    for model in ["second", "first"] {
        assert!(coel_at(&b, ["chat", "--model", model, QUESTION]).await.printed().contains("Paris"));
        let sizes = files(&b).into_iter().filter_map(|id| blob_path(&b, &id).metadata().ok());
        assert!(sizes.map(|file| file.len()).sum::<u64>() <= 36 << 20);
    }
}
