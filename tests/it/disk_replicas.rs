//! Disk replicas of an unloaded model in a small mesh, on default settings.

use std::path::Path;

use coel_store::TEST_DISK_VARIABLE;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::{NodeSpec, Start};
use serde_json::{Value, json};

use crate::support::{
    Copy, QUESTION, add_members, coel_at, fixture, import_as, launcher, run, spec, turn, unloaded, until, until_json,
};
use crate::weights::{is_whole, ls};

/// Waits until the `single_copies` of a node's status satisfy `wanted`.
pub async fn until_single(data: &Path, wanted: impl Fn(&[Value]) -> bool) {
    until_json(data, "status", |status| wanted(status["single_copies"].as_array().unwrap())).await;
}

#[tokio::test]
async fn an_unloaded_model_is_copied_kept_by_gc_and_outlives_its_importer() {
    let _turn = turn().await;
    let other = Copy::new();
    other.edit_weights(|header, data| {
        for offsets in header.values().filter_map(|tensor| tensor.get("data_offsets")) {
            data[offsets[0].as_u64().unwrap() as usize] ^= 1;
        }
    });
    // Pad the tokenizer to a published model's size, so that the request after the restart arrives before the node has
    // read it.
    let tokenizer = other.dir().join("tokenizer.json");
    let padded = std::fs::read_to_string(&tokenizer).unwrap() + &" ".repeat(24 << 20);
    std::fs::remove_file(&tokenizer).unwrap();
    std::fs::write(tokenizer, padded).unwrap();
    let mut mesh = Mesh::new(launcher()).unwrap();
    let desk = mesh.create(spec("desk")).await.unwrap().data();
    import_as(&desk, &fixture(), "first").await;
    until_single(&desk, |single| single.len() == 1 && single[0]["held_by"] == json!(["desk"])).await;
    for command in [&["status"][..], &["doctor"], &["weights", "ls"]] {
        let said = coel_at(&desk, command).await.stdout.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(said.contains("model 'first'") && said.contains("exists only once, on desk"), "{said}");
    }

    // The second model is imported on an entry-only node, which stores no copy of the first.
    add_members(&mut mesh, [NodeSpec { memory_bytes: 0, ..spec("laptop") }]).await;
    let laptop = mesh.nodes()[1].data();
    until(&mut mesh, 1, "it knows the mesh", |status| status.readiness.ready).await;
    import_as(&laptop, &other.dir(), "second").await;
    until_single(&desk, |single| single.iter().any(|it| it["copying_to"] == json!(["desk"]))).await;
    let only_first =
        |single: &[Value]| single.len() == 1 && single[0]["name"] == "first" && single[0]["stalled"] == true;
    until_single(&desk, only_first).await;
    assert!(ls(&laptop, &[]).await.slices.iter().all(|row| !row.here || row.slice != "exact"));

    let (one, two) = tokio::join!(coel_at(&desk, ["weights", "gc"]), coel_at(&laptop, ["weights", "gc"]));
    assert!(one.printed().contains("stay on 2 disks") && two.printed().contains("dropped"), "{one:?} {two:?}");
    assert!(is_whole(&desk, &["--model", "second"]).await && is_whole(&laptop, &["--model", "second"]).await);

    // The copy on the laptop's disk still counts while the laptop is off, even after the desk node restarts.
    assert!(mesh.node(1).stop().await && mesh.node(0).stop().await);
    mesh.node(0).start(&Start::Again).await.unwrap();
    assert!(coel_at(&desk, ["chat", "--model", "second", QUESTION]).await.printed().contains("Paris"));
    until_single(&desk, only_first).await;
    coel_at(&desk, ["forget", "laptop"]).await.printed();
    until_single(&desk, |single| single.len() == 2).await;
}

#[tokio::test]
async fn commands_use_the_mocked_free_disk_space() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    for (reading, expected) in [(None, "✓ disk: 64"), (Some("524288000/1099511627776"), "✗ disk: 500")] {
        let mut doctor = unloaded(["doctor", "--device", "cpu", "--data"]);
        doctor.arg(folder.path()).envs(reading.map(|reading| (TEST_DISK_VARIABLE, reading)));
        let ended = run(doctor).await;
        assert!(ended.stdout.contains(expected), "{ended:#?}");
    }
}
