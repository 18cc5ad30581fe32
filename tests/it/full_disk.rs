//! A disk that fills while its node runs, or is full at startup: no data is lost, and no reply is interrupted.
//!
//! The disk is a small tmpfs. Mounting it needs root in a mount namespace, so each test re-executes itself in a user
//! namespace, and is skipped if the system forbids that.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Once;

use coel_node::control::ControlRequest;
use coel_node::monitor::status::StatusDocument;
use coel_node::weights::{Report, Task};
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::{NodeSpec, Start};
use coel_testnet::faults::disk;

use crate::precision::all_serve;
use crate::support::{
    MODEL, add_members, coel, coel_at, continue_tokens, fixture, founded_by, guarded, has_namespaces, launcher,
    lone_node, spec, turn, until, with_flags,
};

const SIZE: &str = "size=256m";

/// Whether this process may mount. If not, `test` has already been rerun in a mount namespace, or skipped.
async fn may_mount(test: &str) -> bool {
    has_namespaces(&format!("full_disk::{test}"), &["--mount"]).await
}

#[tokio::test]
async fn a_full_disk_stops_writes_and_nothing_else() {
    let _turn = turn().await;
    if !may_mount("a_full_disk_stops_writes_and_nothing_else").await {
        return;
    }
    let mut mesh = Mesh::new(launcher()).unwrap();
    let data = mesh.add(spec("a")).unwrap().data();
    disk::mount(&data, SIZE).unwrap();
    mesh.node(0).start(&Start::New).await.unwrap();
    guarded(mesh.nodes()[0].import(fixture(), Some(MODEL))).await.unwrap();
    until(&mut mesh, 0, "it answers", |status| status.readiness.ready).await;
    let (api, prompt) = (mesh.nodes()[0].api().unwrap(), [5, 6, 7, 8]);
    let before = continue_tokens(&api, &prompt, 64, |_| ()).await.unwrap();

    // Write to the log in the middle of a reply.
    disk::fill(&data).unwrap();
    let (answer, refused) = tokio::join!(continue_tokens(&api, &prompt, 64, |_| ()), guarded(mesh.invite(1)));
    assert_eq!(answer.unwrap().text, before.text);
    let refused = format!("{:#}", refused.unwrap_err());
    let name = data.display().to_string();
    for part in [&*name, "is full", "B is free", "free some space"] {
        assert!(refused.contains(part), "no {part:?} in {refused}");
    }
    let warned = |warning: &String| warning.contains(&name) && warning.contains("log accepts no writes");
    until(&mut mesh, 0, "it warns", |status| status.warnings.iter().any(warned)).await;
    assert_eq!(continue_tokens(&api, &prompt, 64, |_| ()).await.unwrap().text, before.text);

    // The node recovers without a restart.
    disk::free(&data).unwrap();
    until(&mut mesh, 0, "it leads", |status| status.leader.is_some() && !status.warnings.iter().any(warned)).await;
    mesh.invite(1).await.unwrap();
    assert!(mesh.node(0).is_running());

    // It also starts and serves on a full disk, using its reserved space.
    mesh.node(0).kill();
    disk::fill(&data).unwrap();
    mesh.node(0).start(&Start::Again).await.unwrap();
    until(&mut mesh, 0, "it answers", |status| status.readiness.ready).await;
    let api = mesh.nodes()[0].api().unwrap();
    assert_eq!(continue_tokens(&api, &prompt, 64, |_| ()).await.unwrap().text, before.text);

    // With the reserve gone too, it fails to start, but reports no corruption and loses no data.
    mesh.node(0).kill();
    disk::fill(&data).unwrap();
    mesh.node(0).start(&Start::Again).await.unwrap_err();
    assert_eq!(mesh.node(0).wait_end().await.and_then(|ended| ended.code()), Some(1));
    let said = mesh.node(0).tail();
    assert!(said.contains(&name) && said.contains("is full") && !said.contains("damaged"), "{said}");
    disk::free(&data).unwrap();
    mesh.node(0).start(&Start::Again).await.unwrap();
    until(&mut mesh, 0, "it answers again", |status| status.readiness.ready).await;
    let api = mesh.nodes()[0].api().unwrap();
    assert_eq!(continue_tokens(&api, &prompt, 64, |_| ()).await.unwrap().text, before.text);
    mesh.shut_down().await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn leader_with_a_full_disk_is_replaced_and_recovers() {
    let _turn = turn().await;
    if !may_mount("leader_with_a_full_disk_is_replaced_and_recovers").await {
        return;
    }
    let mut mesh = Mesh::new(launcher()).unwrap();
    let data = mesh.add(spec("a")).unwrap().data();
    disk::mount(&data, SIZE).unwrap();
    mesh.node(0).start(&Start::New).await.unwrap();
    add_members(&mut mesh, [spec("b"), spec("c")]).await;
    let all_vote = |status: &StatusDocument| status.nodes.len() == 3 && status.nodes.iter().all(|node| node.voter);
    let leads = until(&mut mesh, 0, "three voters", all_vote).await.leader;
    let own = mesh.nodes()[0].status().await.unwrap().node_id;
    assert_eq!(leads, Some(own), "the first of them leads");

    disk::fill(&data).unwrap();
    guarded(mesh.invite(1)).await.unwrap_err();
    let is_other = |status: &StatusDocument| status.leader.is_some_and(|leader| leader != own);
    until(&mut mesh, 1, "another leads", is_other).await;
    let ask = ControlRequest::Invite { uses: 1, ttl_s: 600 };
    guarded(mesh.nodes()[1].ask::<String>(ask)).await.unwrap();

    disk::free(&data).unwrap();
    until(&mut mesh, 0, "it follows", is_other).await;
    guarded(mesh.invite(1)).await.unwrap();
    let applied = mesh.nodes()[0].status().await.unwrap().applied;
    let same = until(&mut mesh, 1, "they agree", |status| status.applied >= applied).await;
    until(&mut mesh, 0, "they agree", |status| status.applied >= same.applied).await;
    mesh.shut_down().await;
}

#[tokio::test]
async fn a_peer_is_told_that_the_disk_of_the_only_voter_is_full() {
    let _turn = turn().await;
    if !may_mount("a_peer_is_told_that_the_disk_of_the_only_voter_is_full").await {
        return;
    }
    let mut mesh = Mesh::new(launcher()).unwrap();
    let data = mesh.add(spec("a")).unwrap().data();
    disk::mount(&data, SIZE).unwrap();
    mesh.node(0).start(&Start::New).await.unwrap();
    add_members(&mut mesh, [spec("b")]).await;
    until(&mut mesh, 1, "two members", |status| status.nodes.len() == 2).await;
    let peer = mesh.nodes()[1].data();
    coel_at(&peer, ["invite"]).await.printed();

    // The first command fails on the write. The second fails because the leader already knows that its disk is full.
    disk::fill(&data).unwrap();
    for _ in 0..2 {
        coel_at(&peer, ["invite"]).await.refused(1, &[&data.display().to_string(), "is full", "free some space"]);
    }
    disk::free(&data).unwrap();
    until(&mut mesh, 0, "it leads again", |status| status.leader.is_some()).await;
    coel_at(&peer, ["invite"]).await.printed();
    mesh.shut_down().await;
}

#[tokio::test]
async fn export_to_a_full_or_read_only_disk_suggests_a_fix() {
    let _turn = turn().await;
    if !may_mount("export_to_a_full_or_read_only_disk_suggests_a_fix").await {
        return;
    }
    let mut mesh = lone_node().await;
    guarded(mesh.nodes()[0].import(fixture(), Some(MODEL))).await.unwrap();
    let data = mesh.nodes()[0].data();
    mesh.node(0).stop().await;
    let export = async |dir: &Path| coel_at(&data, ["weights".as_ref(), "export".as_ref(), dir.as_os_str()]).await;
    let (small, locked) = (mesh.folder().join("small"), mesh.folder().join("locked"));
    disk::mount(&small, "size=16m").unwrap();
    export(&small).await.refused(1, &["small", "free some space there"]);
    assert_eq!(
        fs::read_dir(&small).unwrap().filter(|file| file.as_ref().unwrap().file_name() == "config.json").count(),
        0
    );
    disk::mount(&locked, "ro").unwrap();
    export(&locked.join("model")).await.refused(1, &["locked", "Read-only", "may write"]);
    // Weights can still be verified and exported from a read-only data folder.
    let bind = |options: &str| {
        let bound = Command::new("mount").args(["-o", options]).args([&data, &data]).status();
        assert!(bound.unwrap().success());
    };
    bind("bind");
    bind("remount,bind,ro");
    coel_at(&data, ["weights", "verify"]).await.printed();
    export(&mesh.folder().join("rescued")).await.printed();
    assert!(Command::new("umount").arg(&data).status().unwrap().success());

    // With enough space, the same export resumes.
    let remount = Command::new("mount").args(["-o", "remount,size=64m"]).arg(&small).status();
    assert!(remount.unwrap().success());
    export(&small).await.printed();
    assert_eq!(
        fs::read(small.join("model.safetensors")).unwrap(),
        fs::read(fixture().join("model.safetensors")).unwrap()
    );
}

#[tokio::test]
async fn fetch_resumes_after_a_full_or_read_only_disk() {
    let _turn = turn().await;
    if !may_mount("fetch_resumes_after_a_full_or_read_only_disk").await {
        return;
    }
    let slow = with_flags("a", &["--upload-limit", "8MB/s"]);
    let mut mesh = founded_by(slow).await;
    coel_at(&mesh.nodes()[0].data(), ["model", "precision", "q4"]).await.printed();
    guarded(mesh.nodes()[0].import(fixture(), Some(MODEL))).await.unwrap();
    let invite = mesh.invite(1).await.unwrap();
    let data = mesh.add(spec("b")).unwrap().data();
    disk::mount(&data, SIZE).unwrap();
    mesh.node(1).start(&Start::Join(invite)).await.unwrap();
    until(&mut mesh, 1, "it serves", |status| all_serve(status, 2)).await;
    let fetch = || coel_at(&data, ["weights", "fetch", "--all", "--precision", "exact"]);

    // The disk fills during the fetch.
    let before = mesh.nodes()[1].status().await.unwrap().own.bytes_fetched;
    let filling = async {
        until(&mut mesh, 1, "the download has begun", |status| status.own.bytes_fetched > before + (4 << 20)).await;
        // On a loaded machine, filling the disk takes longer than the download.
        mesh.node(0).suspend();
        disk::fill(&data).unwrap();
        mesh.node(0).resume();
    };
    let (refused, ()) = tokio::join!(fetch(), filling);
    let name = data.display().to_string();
    refused.refused(1, &[&name, "is full", "B is free", "free some space", "to resume"]);
    disk::free(&data).unwrap();

    // The folder of partial downloads is read-only.
    let partial = data.join("partial");
    let bind = |options: &str| {
        let bound = Command::new("mount").args(["-o", options]).args([&partial, &partial]).status();
        assert!(bound.unwrap().success());
    };
    bind("bind");
    bind("remount,bind,ro");
    fetch().await.refused(1, &[&name, "Read-only", "check the folder"]);
    assert!(Command::new("umount").arg(&partial).status().unwrap().success());

    fetch().await.printed();
    coel_at(&data, ["weights", "verify"]).await.printed();
    let came = mesh.nodes()[1].status().await.unwrap().own.bytes_fetched - before;
    let whole = fs::metadata(fixture().join("model.safetensors")).unwrap().len();
    assert!(came <= whole, "fetched {came} bytes of {whole}");
    mesh.shut_down().await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn gc_does_not_wait_for_slices_on_a_full_disk() {
    let _turn = turn().await;
    if !may_mount("gc_does_not_wait_for_slices_on_a_full_disk").await {
        return;
    }
    let mut mesh = Mesh::new(launcher()).unwrap();
    // The disk fills before the slices are requested, or while they are made.
    for (index, name) in ["before", "during"].into_iter().enumerate() {
        let data = mesh.add(spec(name)).unwrap().data();
        disk::mount(&data, "size=160m").unwrap();
        mesh.node(index).start(&Start::New).await.unwrap();
        coel_at(&data, ["model", "import", fixture().to_str().unwrap()]).await.printed();
        let filled = Once::new();
        let fill = || filled.call_once(|| disk::fill(&data).unwrap());
        if name == "before" {
            fill();
        }
        let gc = ControlRequest::weights(Task::Gc { keep_bytes: 0, dry_run: false });
        let report: Report = guarded(mesh.nodes()[index].follow(gc, |_, _, _| fill())).await.unwrap();
        assert_eq!(report.fault, None, "{name}");
        mesh.node(index).kill();
    }
}

#[tokio::test]
#[ignore = "slow: waits until an idle node measures its disk again"]
async fn a_follower_without_space_for_a_table_says_so_and_loads_it_later() {
    let _turn = turn().await;
    if !may_mount("a_follower_without_space_for_a_table_says_so_and_loads_it_later").await {
        return;
    }
    // The table has 49 MiB.
    let family = Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/tests/families/qwen4-exp");
    let folder = tempfile::tempdir().unwrap();
    let (like, dir) = (folder.path(), folder.path().join(MODEL));
    disk::copy_folder(&family, like).unwrap();
    let config = fs::read_to_string(family.join("config.json")).unwrap();
    fs::write(like.join("config.json"), config.replace("size_base\": 50", "size_base\": 200000")).unwrap();
    coel(["model", "synth", "--like", like.to_str().unwrap(), dir.to_str().unwrap()]).await.printed();

    let mut mesh = Mesh::new(launcher()).unwrap();
    mesh.add(NodeSpec { memory_bytes: 0, ..spec("a") }).unwrap();
    mesh.node(0).start(&Start::New).await.unwrap();
    let (invite, data) = (mesh.invite(1).await.unwrap(), mesh.add(spec("b")).unwrap().data());
    disk::mount(&data, "size=120m").unwrap();
    mesh.node(1).start(&Start::Join(invite)).await.unwrap();
    guarded(mesh.nodes()[0].import(dir, Some(MODEL))).await.unwrap();

    let (api, cause) = (mesh.nodes()[1].api().unwrap(), "too little free disk space");
    until(&mut mesh, 1, "it names the cause", |status| status.readiness.to_string().contains(cause)).await;
    let refused = format!("{:?}", continue_tokens(&api, &[5, 6], 4, |_| ()).await.err());
    assert!(refused.contains(cause), "{refused}");

    disk::mount(&data, "remount,size=512m").unwrap();
    until(&mut mesh, 1, "it answers", |status| status.readiness.ready).await;
    continue_tokens(&api, &[5, 6], 4, |_| ()).await.unwrap();
    mesh.shut_down().await;
}
