//! Plans respect free disk space.

use std::fs;
use std::path::Path;

use coel_node::monitor::status::StatusDocument;
use coel_store::{Blobs, free_disk_bytes};
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::{NodeSpec, Start};
use coel_testnet::faults::disk;

use crate::support::{
    MODEL, coel_at, continue_tokens, fixture, founded_by, has_namespaces, sized, spec, turn, until, with_flags,
};

/// A mesh of `first` and of node `b`, which has memory for the whole model and a disk of its own.
async fn pair(first: NodeSpec) -> Mesh {
    let mut mesh = founded_by(first).await;
    let (invite, data) = (mesh.invite(1).await.unwrap(), mesh.add(spec("b")).unwrap().data());
    disk::mount(&data, "size=256m").unwrap();
    mesh.node(1).start(&Start::Join(invite)).await.unwrap();
    let has_ballast = |_: &StatusDocument| fs::metadata(data.join("ballast")).is_ok_and(|file| file.len() >= 32 << 20);
    until(&mut mesh, 1, "b has reserved its ballast", has_ballast).await;
    mesh
}

/// Leaves room for the log and the model's files, but not for its trunk.
fn crowd(data: &Path) {
    let bytes = free_disk_bytes(data).unwrap() - Blobs::RESERVE_BYTES - (2560 << 10);
    fs::write(data.join("photos"), vec![0; bytes as usize]).unwrap();
}

async fn import(mesh: &Mesh) {
    coel_at(&mesh.nodes()[0].data(), ["model", "import", fixture().to_str().unwrap(), "--name", MODEL]).await.printed();
}

fn warns(status: &StatusDocument) -> bool {
    status.warnings.iter().any(|warning| warning.contains("free disk space limits") && warning.contains(" on b;"))
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_disk_that_fills_during_the_download_is_planned_around() {
    let _turn = turn().await;
    if !has_namespaces("small_disks::a_disk_that_fills_during_the_download_is_planned_around", &["--mount"]).await {
        return;
    }
    let mut mesh = pair(NodeSpec { flags: vec!["--upload-limit".into(), "2MB/s".into()], ..sized("a", 60) }).await;
    import(&mesh).await;
    until(&mut mesh, 1, "b downloads its part", |status| status.readiness.bytes_assigned > 8 << 20).await;
    crowd(&mesh.nodes()[1].data());
    let is_settled =
        |status: &StatusDocument| warns(status) && status.readiness.ready && status.readiness.problem.is_none();
    until(&mut mesh, 1, "the plan fits b's disk", is_settled).await;
    continue_tokens(&mesh.nodes()[1].api().unwrap(), &[5, 6], 4, |_| ()).await.unwrap();
    mesh.shut_down().await;
}

#[tokio::test]
async fn a_node_without_space_forwards_requests_and_takes_experts_once_it_has_some() {
    let _turn = turn().await;
    let test = "small_disks::a_node_without_space_forwards_requests_and_takes_experts_once_it_has_some";
    if !has_namespaces(test, &["--mount"]).await {
        return;
    }
    let mut mesh = pair(with_flags("a", &["--split", "experts"])).await;
    let data = mesh.nodes()[1].data();
    crowd(&data);
    fs::write(data.join("film"), vec![0; 8 << 20]).unwrap();
    import(&mesh).await;
    until(&mut mesh, 0, "b has no room even for the manifest", |status| warns(status) && status.readiness.ready).await;

    fs::remove_file(data.join("film")).unwrap();
    let holds =
        |status: &StatusDocument| status.placement.values().flatten().any(|it| it.node == status.node_id && it.ready);
    assert!(!holds(&until(&mut mesh, 1, "b forwards", |status| warns(status) && status.readiness.ready).await));
    continue_tokens(&mesh.nodes()[1].api().unwrap(), &[5, 6], 4, |_| ()).await.unwrap();

    fs::remove_file(data.join("photos")).unwrap();
    until(&mut mesh, 1, "b holds experts", |status| !warns(status) && holds(status)).await;
    mesh.shut_down().await;
}
