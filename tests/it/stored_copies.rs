//! Only verified weights count as a copy, and files that belong to no model can be freed.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use coel_store::Blobs;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::{NodeSpec, Start};

use crate::support::{
    Copy, QUESTION, add_members, coel_at, eventually, fixture, import_as, launcher, lone_node, spec, turn, until,
};
use crate::weights::ls;

#[tokio::test]
async fn a_touched_checkpoint_counts_again_and_leave_does_not_rely_on_a_damaged_one() {
    let _turn = turn().await;
    let (checkpoint, mut mesh) = (Copy::new(), Mesh::new(launcher()).unwrap());
    checkpoint.edit_weights(|_, _| ());
    let backdate = || {
        let file = File::options().write(true).open(checkpoint.weights()).unwrap();
        file.set_modified(UNIX_EPOCH + Duration::from_secs(1 << 30)).unwrap();
    };
    let desk = mesh.create(spec("desk")).await.unwrap().data();
    coel_at(&desk, ["model", "import", checkpoint.dir().to_str().unwrap(), "--name", "old", "--wait"]).await.printed();
    coel_at(&desk, ["model", "unload", "old"]).await.printed();
    assert!(mesh.node(0).stop().await);
    backdate();
    mesh.node(0).start(&Start::Again).await.unwrap();
    eventually(async || ls(&desk, &[]).await.slices.iter().all(|row| row.here)).await;

    add_members(&mut mesh, [spec("laptop")]).await;
    until(&mut mesh, 1, "it knows the model", |status| !status.models.is_empty()).await;
    let laptop = mesh.nodes()[1].data();
    coel_at(&laptop, ["weights", "fetch", "--all"]).await.printed();
    // Size, time and inode stay the same, so only hashing finds this damage.
    let mut bytes = fs::read(checkpoint.weights()).unwrap();
    bytes.iter_mut().rev().take(1 << 20).for_each(|byte| *byte ^= 1);
    fs::write(checkpoint.weights(), bytes).unwrap();
    backdate();
    coel_at(&laptop, ["leave"]).await.printed();
    // The former member's weights can be freed, and the mesh keeps its own.
    let kept = coel_at(&laptop, ["weights", "gc"]).await;
    assert!(kept.printed().contains("`coel rm old`") && !kept.stdout.contains("no other node"), "{kept:#?}");
    coel_at(&laptop, ["rm", "old", "other"]).await.refused(1, &["unknown model 'other'", "keeps old"]);
    coel_at(&laptop, ["rm", "old"]).await.printed();
    assert_eq!(Blobs::open(&laptop).unwrap().usage().used_bytes, 0);
    coel_at(&desk, ["weights", "verify"]).await.printed();
    assert!(coel_at(&desk, ["chat", "--model", "old", QUESTION]).await.printed().contains("Paris"));
}

#[tokio::test]
async fn leftovers_are_shown_and_freed_with_or_without_a_model() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    let data = mesh.nodes()[0].data();
    for (has_model, is_running) in [(false, false), (false, true), (true, true)] {
        if has_model {
            coel_at(&data, ["model", "import", fixture().to_str().unwrap(), "--wait"]).await.printed();
        }
        assert!(mesh.node(0).stop().await);
        {
            let blobs = Blobs::open(&data).unwrap();
            blobs.put(&vec![1; 1 << 20]).unwrap();
            blobs.draft_of(&[7; 32]).unwrap().write_all(&vec![2; 2 << 20]).unwrap();
        }
        if is_running {
            mesh.node(0).start(&Start::Again).await.unwrap();
        }
        for (gc, is_left) in [(&["weights", "gc", "--dry-run"][..], true), (&["weights", "gc"][..], false)] {
            coel_at(&data, gc).await.printed();
            let said = format!("{:?}", coel_at(&data, ["weights", "ls"]).await);
            assert_eq!([said.contains("3.0 MiB on this disk"), said.contains("gc` frees")], [is_left; 2], "{said}");
            assert_eq!(fs::read_dir(data.join("partial")).unwrap().next().is_some(), is_left);
        }
        if !is_running {
            mesh.node(0).start(&Start::Again).await.unwrap();
        }
    }
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn gc_without_a_quorum_keeps_unknown_weights() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    add_members(&mut mesh, [spec("laptop")]).await;
    until(&mut mesh, 1, "it knows the mesh", |status| status.nodes.len() == 2).await;
    assert!(mesh.node(1).stop().await && mesh.node(0).stop().await);
    let data = mesh.nodes()[1].data();
    let id = Blobs::open(&data).unwrap().put(b"a pulled part").unwrap().id;
    let stopped = coel_at(&data, ["weights", "gc"]).await;
    assert!(stopped.printed().contains("unknown weights kept"), "{stopped:?}");
    mesh.node(1).start(&Start::Again).await.unwrap();
    let ended = coel_at(&data, ["weights", "gc"]).await;
    assert!(ended.printed().contains("unknown weights kept"), "{ended:?}");
    assert!(mesh.node(1).stop().await && Blobs::open(&data).unwrap().has(&id));
}

/// The models' records in a data folder, as lossy text. A node writes them in the background, after a command returns.
pub fn records(data: &Path) -> String {
    let mut text = String::new();
    for file in fs::read_dir(data).unwrap().flatten() {
        let name = file.file_name().to_string_lossy().into_owned();
        if name.starts_with("model-record-") && name.ends_with(".cbor") {
            let bytes = fs::read(file.path()).unwrap_or_default();
            text.push_str(&String::from_utf8_lossy(&bytes));
        }
    }
    text
}

#[tokio::test]
async fn gc_keeps_a_model_of_a_lost_log_until_it_is_restored() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    let data = mesh.nodes()[0].data();
    let hub = crate::pull::hub().await;
    coel_at(&data, ["pull", &hub.web()]).await.printed();
    drop(hub);
    until(&mut mesh, 0, "the model has a record", |_| !records(&data).is_empty()).await;
    assert!(mesh.node(0).stop().await);
    fs::remove_dir_all(data.join("log")).unwrap();
    mesh.node(0).start(&Start::New).await.unwrap();
    let other = Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/tests/gguf/granite-moe.gguf");
    coel_at(&data, ["model", "import", other.to_str().unwrap()]).await.printed();
    assert!(coel_at(&data, ["weights", "gc"]).await.printed().contains("coel model restore"));
    coel_at(&data, ["model", "restore", "--name", "old"]).await.printed();
    assert!(coel_at(&data, ["chat", "--model", "old", QUESTION]).await.printed().contains("Paris"));
}

#[tokio::test]
async fn a_joiner_restores_its_model_by_name_and_kicking_it_names_the_loss() {
    let _turn = turn().await;
    let mut home = lone_node().await;
    let laptop = home.nodes()[0].data();
    import_as(&laptop, &fixture(), "favourite").await;
    coel_at(&laptop, ["model", "alias", "best", "favourite"]).await.printed();
    assert!(home.node(0).stop().await);
    let mut mesh = Mesh::new(launcher()).unwrap();
    let router = mesh.create(NodeSpec { memory_bytes: 0, ..spec("router") }).await.unwrap().data();
    coel_at(&router, ["model", "replicas", "1"]).await.printed();
    home.node(0).start(&Start::Join(mesh.invite(1).await.unwrap())).await.unwrap();
    let log = home.nodes()[0].log();
    until(&mut home, 0, "it names its model", |_| fs::read_to_string(&log).unwrap().contains("not list: favourite"))
        .await;
    assert!(coel_at(&laptop, ["model", "restore"]).await.printed().starts_with("favourite"));
    assert!(coel_at(&router, ["chat", "--model", "best", QUESTION]).await.printed().contains("Paris"));
    let kicked = coel_at(&router, ["kick", "2"]).await;
    assert!(kicked.stderr.contains("no remaining member has these parts of 'favourite'"), "{kicked:?}");
}

#[tokio::test]
async fn a_tombstone_alone_deletes_a_model_from_a_disk_that_missed_its_removal() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    let data = mesh.nodes()[0].data();
    coel_at(&data, ["model", "import", fixture().to_str().unwrap(), "--name", "old", "--wait"]).await.printed();
    let below = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    until(&mut mesh, 0, "the model has a record", |_| !records(&data).is_empty()).await;
    assert!(mesh.node(0).stop().await);
    let stale = mesh.folder().join("stale");
    assert!(std::process::Command::new("cp").arg("-R").args([&data, &stale]).status().unwrap().success());
    mesh.node(0).start(&Start::Again).await.unwrap();
    coel_at(&data, ["rm", "old"]).await.printed();
    until(&mut mesh, 0, "the model is purged", |_| records(&data).is_empty()).await;
    assert!(mesh.node(0).stop().await);

    // The folder as before the removal, with a log in which the removal is closed.
    fs::remove_dir_all(stale.join("log")).unwrap();
    fs::rename(data.join("log"), stale.join("log")).unwrap();
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&stale, &data).unwrap();
    let blobs = || below(data.join("blobs")).flat_map(below).count();
    assert!(blobs() > 1);
    mesh.node(0).start(&Start::Again).await.unwrap();
    until(&mut mesh, 0, "its files are gone again", |_| blobs() == 0).await;
}
