//! A store-only node computes no experts, and restores the weights that others lose.

use coel_node::weights::SliceRow;
use coel_store::ExpertId;
use coel_testnet::cluster::node::{NodeSpec, Start};

use crate::precision::is_settled;
use crate::support::{Copy, QUESTION, coel_at, guarded, lone_node, spec, turn, until};
use crate::weights::ls;

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn store_only_node_restores_lost_weights() {
    let _turn = turn().await;
    let (mut mesh, checkpoint) = (lone_node().await, Copy::new());
    let invite = mesh.invite(1).await.unwrap();
    let flags = ["--store-only", "--disk", "200MiB"].map(Into::into).into();
    mesh.join(vec![NodeSpec { flags, ..spec("nas") }], &invite).await.unwrap();
    guarded(mesh.nodes()[0].import(checkpoint.dir(), None)).await.unwrap();
    until(&mut mesh, 0, "one node serves everything", is_settled).await;
    let stored = until(&mut mesh, 1, "everything is stored", |status| {
        status.readiness.bytes_held > 0 && status.readiness.bytes_held == status.readiness.bytes_assigned
    })
    .await;
    assert_eq!((stored.own.experts, stored.device.as_deref()), (0, None));
    assert!(stored.placement.values().flatten().all(|replica| replica.node != stored.node_id), "{stored:#?}");
    assert!(stored.readiness.waiting_for.is_some_and(|why| why.contains("only stores weights")));
    // `gc` keeps the stored weights.
    let nas = mesh.nodes()[1].data();
    let kept = ls(&nas, &["--node", "nas"]).await.slices;
    coel_at(&nas, ["weights", "gc"]).await.printed();
    assert_eq!(ls(&nas, &["--node", "nas"]).await.slices, kept);

    // Deleting the checkpoint removes all exact weights of the first node.
    mesh.node(0).kill();
    drop(checkpoint);
    mesh.node(0).start(&Start::Again).await.unwrap();
    until(&mut mesh, 0, "serving again", |status| is_settled(status) && status.readiness.ready).await;
    let answer = coel_at(&mesh.nodes()[0].data(), ["chat", QUESTION]).await;
    assert!(answer.printed().contains("Paris"), "{answer:?}");
}

#[tokio::test]
async fn store_only_node_derives_slices_from_exact_weights() {
    let _turn = turn().await;
    let (mut mesh, checkpoint) = (lone_node().await, Copy::new());
    let first = mesh.nodes()[0].data();
    coel_at(&first, ["model", "precision", "q8"]).await.printed();
    let invite = mesh.invite(1).await.unwrap();
    let flags = ["--store-only", "--disk", "200MiB"].map(Into::into).into();
    mesh.join(vec![NodeSpec { flags, ..spec("nas") }], &invite).await.unwrap();
    guarded(mesh.nodes()[0].import(checkpoint.dir(), None)).await.unwrap();
    until(&mut mesh, 0, "one node serves everything", is_settled).await;
    until(&mut mesh, 1, "everything is stored", |status| {
        status.readiness.bytes_held > 0 && status.readiness.bytes_held == status.readiness.bytes_assigned
    })
    .await;
    let is_expert = |row: &&SliceRow| row.part.parse::<ExpertId>().is_ok();
    let stored = ls(&mesh.nodes()[1].data(), &["--node", "nas"]).await;
    assert!(stored.slices.iter().all(|row| !["base", "refine"].contains(&row.slice.as_str())), "{stored:#?}");

    // Delete all weights of the only node that has slices, and keep its log.
    assert!(mesh.node(0).stop().await);
    drop(checkpoint);
    for folder in ["blobs", "partial", "index"] {
        std::fs::remove_dir_all(first.join(folder)).unwrap();
    }
    mesh.node(0).start(&Start::Again).await.unwrap();
    let status = until(&mut mesh, 0, "serving again", |status| is_settled(status) && status.readiness.ready).await;
    let here: Vec<_> = ls(&first, &[]).await.slices.into_iter().filter(|row| row.here).collect();
    let experts = || here.iter().filter(is_expert);
    assert!(experts().count() > 200 && experts().all(|row| row.slice != "exact"), "{here:#?}");
    let bytes: u64 = here.iter().map(|row| row.bytes).sum();
    let came = status.own.bytes_fetched;
    assert!(came >= bytes && came < bytes + (1 << 20), "fetched {came} bytes of {bytes} plus the manifest");
}
