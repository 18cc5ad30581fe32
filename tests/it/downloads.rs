//! Weight downloads with slow or suspended sources and killed nodes: each byte is fetched once, and problem reports
//! clear afterwards.

use std::collections::BTreeSet;

use coel_cloud::testing::Hub;
use coel_node::monitor::status::StatusDocument;
use coel_os::file::FileExt;
use coel_testnet::cluster::node::{NodeSpec, Start};

use crate::precision::{all_serve, is_settled};
use crate::support::{
    Copy, MODEL, add_members, coel_at, fixture, founded_by, guarded, is_down, spec, turn, until, with_flags,
};
use crate::weights::{blob_path, is_expert, is_whole, ls};

const FETCH: [&str; 5] = ["weights", "fetch", "--all", "--precision", "exact"];

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn download_resumes_after_a_kill() {
    let _turn = turn().await;
    // At this rate, the model takes about 10 s to download.
    let mut mesh = founded_by(with_flags("a", &["--upload-limit", "3MB/s"])).await;
    guarded(mesh.nodes()[0].import(fixture(), Some(MODEL))).await.unwrap();
    add_members(&mut mesh, [spec("b")]).await;
    let has_begun = |status: &StatusDocument| {
        assert!(!status.readiness.to_string().contains("0 B of 0 B"), "{:?}", status.readiness);
        status.own.bytes_fetched > 5 << 20
    };
    let before = until(&mut mesh, 1, "part of the model has arrived", has_begun).await;
    mesh.node(1).kill();
    mesh.node(1).start(&Start::Again).await.unwrap();

    let more = until(&mut mesh, 1, "the download has resumed", |status| status.own.bytes_fetched > 2 << 20).await;
    assert!(more.readiness.bytes_held < more.readiness.bytes_assigned, "{:?}", more.readiness);
    mesh.node(0).suspend();
    until(&mut mesh, 1, "the only source is down", |status| is_down(status, "a")).await;
    mesh.node(0).resume();

    let done = until(&mut mesh, 1, "everything is here", |status| status.readiness.ready && is_settled(status)).await;
    let assigned = done.readiness.bytes_assigned;
    assert_eq!((done.readiness.bytes_held, &done.readiness.problem), (assigned, &None));
    let (first, second) = (before.own.bytes_fetched, done.own.bytes_fetched);
    assert!(first + second <= assigned, "{first} and then {second} bytes were fetched of {assigned}");
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn download_survives_losing_one_of_two_sources() {
    let _turn = turn().await;
    let slow = |name| with_flags(name, &["--upload-limit", "12MB/s"]);
    let mut mesh = founded_by(slow("a")).await;
    coel_at(&mesh.nodes()[0].data(), ["model", "precision", "q4"]).await.printed();
    guarded(mesh.nodes()[0].import(fixture(), Some(MODEL))).await.unwrap();
    add_members(&mut mesh, [slow("b"), spec("c")]).await;
    for node in [1, 2] {
        until(&mut mesh, node, "it serves", |status| all_serve(status, 3)).await;
    }
    coel_at(&mesh.nodes()[1].data(), FETCH).await.printed();

    let (data, before) = (mesh.nodes()[2].data(), mesh.nodes()[2].status().await.unwrap().own.bytes_fetched);
    let killing = async {
        until(&mut mesh, 2, "the download has begun", |status| status.own.bytes_fetched > before + (8 << 20)).await;
        mesh.node(1).kill();
    };
    let (fetched, ()) = tokio::join!(coel_at(&data, FETCH), killing);
    fetched.printed();
    assert!(is_whole(&data, &[]).await);
    coel_at(&data, ["weights", "verify"]).await.printed();
}

#[tokio::test]
async fn download_waits_for_a_suspended_source_and_reports_corrupt_data() {
    let _turn = turn().await;
    let checkpoint = Copy::new();
    let mut mesh = founded_by(with_flags("a", &["--upload-limit", "12MB/s"])).await;
    coel_at(&mesh.nodes()[0].data(), ["model", "precision", "q4"]).await.printed();
    guarded(mesh.nodes()[0].import(checkpoint.dir(), Some(MODEL))).await.unwrap();
    add_members(&mut mesh, [spec("b")]).await;
    until(&mut mesh, 1, "it serves", |status| all_serve(status, 2)).await;

    let (data, before) = (mesh.nodes()[1].data(), mesh.nodes()[1].status().await.unwrap().own.bytes_fetched);
    let stopping = async {
        until(&mut mesh, 1, "the download has begun", |status| status.own.bytes_fetched > before + (8 << 20)).await;
        mesh.node(0).suspend();
        let is_dead = |status: &StatusDocument| status.nodes.iter().any(|node| node.liveness == "down");
        until(&mut mesh, 1, "its source is marked down", is_dead).await;
        mesh.node(0).resume();
    };
    let (fetched, ()) = tokio::join!(coel_at(&data, FETCH), stopping);
    fetched.printed();
    assert!(is_whole(&data, &[]).await);

    // Delete one expert on this node, and corrupt its only source.
    let lost = ls(&data, &["--expert", "0.3"]).await.slices.into_iter().find(|row| row.slice == "exact").unwrap();
    std::fs::remove_file(blob_path(&data, &lost.blob)).unwrap();
    let file = std::fs::File::options().write(true).open(checkpoint.weights()).unwrap();
    file.write_all_at(&vec![7; file.metadata().unwrap().len() as usize], 0).unwrap();
    let fetch = ["weights", "fetch", "--expert", "0.3", "--precision", "exact"];
    coel_at(&data, fetch).await.refused(1, &["0.3", "a sent wrong bytes"]);
    let status = mesh.nodes()[1].status().await.unwrap();
    assert!(status.warnings.iter().any(|warning| warning.contains("a sent wrong weights")), "{:?}", status.warnings);
}

#[tokio::test]
async fn cloud_flags_select_the_download_source() {
    let _turn = turn().await;
    let (known, other) = tokio::join!(Hub::start("coel/tiny", fixture()), Hub::start("coel/tiny", fixture()));
    let (known, other) = (known.unwrap(), other.unwrap());
    let env = vec![("HF_ENDPOINT".into(), known.endpoint().into())];
    let mut mesh = founded_by(NodeSpec { env, ..spec("a") }).await;
    let data = mesh.nodes()[0].data();
    coel_at(&data, ["model", "precision", "q4"]).await.printed();
    coel_at(&data, ["model", "pull", "coel/tiny"]).await.printed();
    until(&mut mesh, 0, "it serves", is_settled).await;
    // Deletes the only exact copies of a layer's experts.
    let lose = async |layer: &str| {
        // Only experts, because the node would restore the trunk by itself.
        let rows = ls(&data, &["--layer", layer]).await.slices.into_iter();
        let rows = rows.filter(|row| row.slice == "exact" && row.here && is_expert(row));
        let lost: Vec<_> = rows.map(|row| (blob_path(&data, &row.blob), row.bytes)).collect();
        lost.iter().for_each(|(path, _)| std::fs::remove_file(path).unwrap());
        lost.iter().map(|(_, bytes)| bytes).sum::<u64>()
    };
    coel_at(&data, FETCH).await.printed();
    let bytes = lose("1").await;
    assert!(bytes > 0);

    let sent = || (known.bytes_sent(), other.bytes_sent());
    let before = sent();
    let fetch = async |more: &[&str]| coel_at(&data, FETCH.iter().chain(more)).await;
    fetch(&["--no-cloud"]).await.refused(1, &["could not be fetched", "peer"]);
    assert_eq!(sent(), before);
    fetch(&["--cloud", &other.web()]).await.printed();
    assert!(known.bytes_sent() == before.0 && other.bytes_sent() >= bytes, "{before:?} {:?} {bytes}", sent());
    assert_eq!(lose("1").await, bytes);
    let before = sent();
    fetch(&[]).await.printed();
    assert!(
        known.bytes_sent() >= before.0 + bytes && other.bytes_sent() == before.1,
        "{before:?} {:?} {bytes}",
        sent()
    );
    // Two concurrent fetches from different locations.
    let bytes = lose("1").await.min(lose("2").await) * 9 / 10;
    let before = sent();
    let from = async |layer, hub: &Hub| {
        let place = hub.web();
        let more = ["weights", "fetch", "--layer", layer, "--precision", "exact", "--cloud", &place];
        coel_at(&data, more).await
    };
    let (one, two) = tokio::join!(from("1", &known), from("2", &other));
    one.printed();
    two.printed();
    let (now, before) = (sent(), (before.0 + bytes, before.1 + bytes));
    assert!(now.0 >= before.0 && now.1 >= before.1, "{now:?} {before:?}");
    coel_at(&data, ["weights", "verify"]).await.printed();
}

#[tokio::test]
async fn concurrent_fetches_download_from_the_cloud_once() {
    let _turn = turn().await;
    let hub = Hub::start("coel/tiny", fixture()).await.unwrap();
    let on_hub = |name| NodeSpec { env: vec![("HF_ENDPOINT".into(), hub.endpoint().into())], ..spec(name) };
    let mut mesh = founded_by(on_hub("a")).await;
    add_members(&mut mesh, [on_hub("b")]).await;
    let data = [0, 1].map(|node| mesh.nodes()[node].data());
    coel_at(&data[0], ["model", "precision", "q4"]).await.printed();
    coel_at(&data[0], ["model", "pull", "coel/tiny"]).await.printed();
    for node in [0, 1] {
        until(&mut mesh, node, "it serves", |status| all_serve(status, 2)).await;
    }
    let (mut lost, mut bytes) = (BTreeSet::new(), 0);
    for data in &data {
        for row in ls(data, &["--layer", "1", "--layer", "2"]).await.slices.iter().filter(|row| row.slice == "exact") {
            let _ = std::fs::remove_file(blob_path(data, &row.blob));
            bytes += if lost.insert(row.blob) { row.bytes } else { 0 };
        }
    }
    let before = hub.bytes_sent();
    let fetch = ["weights", "fetch", "--layer", "1", "--layer", "2", "--precision", "exact"];
    let (one, two) = tokio::join!(coel_at(&data[0], fetch), coel_at(&data[1], fetch));
    one.printed();
    two.printed();
    // Both read the checkpoint's metadata, and may repair a missing file on their own.
    let sent = hub.bytes_sent() - before;
    assert!(sent <= bytes * 5 / 4 + (2 << 20), "{sent} bytes for {bytes}");
}
