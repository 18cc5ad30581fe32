//! Tests that an import loads and sends a model's weights in the pass that hashes them.

use std::time::Duration;

use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::NodeSpec;
use tempfile::TempDir;

use crate::support::{CALIBRATIONS, add_members, founded_by, guarded, interrupt, spec, start, synthesize, turn, until};

/// Holds three of the six layers, so that measured speeds cannot move the cut.
const HALF_BYTES: u64 = 184 << 20;
/// The experts of a layer. There are enough that a probe of the disk reads only a small share of them.
const EXPERTS: u64 = 96;
/// Puts the peer's downloads before the registration. On a busy machine, loopback would count as a slow link.
const WAIT_FOR_PEERS: &str = "TEST_WAIT_FOR_PEERS";

/// A folder with a model of 280 MiB, and the model's path.
fn wide_model() -> (TempDir, String) {
    let folder = tempfile::tempdir().unwrap();
    let model = folder.path().join("wide");
    synthesize(&model, 1, |config| {
        config["num_experts"] = EXPERTS.into();
        config["moe_intermediate_size"] = 320.into();
    });
    (folder, model.to_str().unwrap().into())
}

async fn mesh_of(nodes: usize, memory_bytes: u64) -> Mesh {
    // Without the calibration cache, `import --wait` keeps running long after the peer's downloads.
    let env = || vec![(CALIBRATIONS.into(), "".into()), (WAIT_FOR_PEERS.into(), "1".into())];
    // Only exact weights load from the checkpoint. By default, a copy at Q8 wins if it is twice as fast as the stages.
    let flags = || vec!["--precision=exact".into()];
    let node = |name| NodeSpec { memory_bytes, env: env(), flags: flags(), ..spec(name) };
    let mut mesh = founded_by(node("desk")).await;
    if nodes > 1 {
        add_members(&mut mesh, [node("laptop")]).await;
    }
    until(&mut mesh, 0, "it knows all budgets", |status| {
        status.nodes.iter().filter(|node| node.memory_budget_bytes.is_some()).count() == nodes
    })
    .await;
    mesh
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn the_mesh_reads_a_checkpoint_once_before_it_serves() {
    use coel_model::offload::disk::probe::PROBED_EXPERTS_MAX;

    use crate::support::{MODEL, coel_at, continue_tokens};

    const LAYERS: u64 = 6;

    let read_bytes = |mesh: &Mesh| -> Vec<u64> {
        let each = mesh.nodes().iter().map(|node| std::fs::read_to_string(format!("/proc/{}/io", node.pid().unwrap())));
        each.map(|io| io.unwrap().split_whitespace().nth(1).unwrap().parse::<u64>().unwrap()).collect()
    };
    let (_turn, (_folder, model), mut replies) = (turn().await, wide_model(), Vec::new());
    let bytes: u64 = std::fs::read_dir(&model).unwrap().map(|file| file.unwrap().metadata().unwrap().len()).sum();
    for (nodes, memory_bytes) in [(1, 2 * HALF_BYTES), (2, HALF_BYTES)] {
        let mut mesh = mesh_of(nodes, memory_bytes).await;
        let before = read_bytes(&mesh);
        coel_at(&mesh.nodes()[0].data(), ["model", "import", &model, "--name", MODEL]).await.printed();
        until(&mut mesh, 0, "it serves", |status| status.readiness.ready).await;
        let part_bytes = bytes / nodes as u64;
        // A node that cannot hold the model alone measures its disk once its part is loaded.
        let probe_bytes = if nodes > 1 { PROBED_EXPERTS_MAX as u64 * bytes / (LAYERS * EXPERTS) } else { 0 };
        // Slicing, which follows the load, may just have begun.
        let later_bytes = probe_bytes + part_bytes / 4;
        assert!(later_bytes < part_bytes, "a second read of a node's part would go unnoticed");
        for (node, (after, before)) in read_bytes(&mesh).into_iter().zip(before).enumerate() {
            let needed = if node == 0 { bytes } else { 0 };
            let read = after - before;
            let is_once = (needed / 100 * 99..needed + later_bytes).contains(&read);
            assert!(is_once, "node {node} of {nodes} read {read} of {bytes} bytes\n{}", mesh.last_words().await);
        }
        replies.push(continue_tokens(&mesh.nodes()[0].api().unwrap(), &[5, 6, 7], 4, |_| ()).await.unwrap().text);
    }
    assert_eq!(replies[0], replies[1]);
}

#[tokio::test]
async fn a_peer_downloads_before_the_registration_and_keeps_nothing_of_an_interrupted_import() {
    let _turn = turn().await;
    let ((_folder, model), mesh) = (wide_model(), mesh_of(2, HALF_BYTES).await);
    let (importer, peer) = (mesh.nodes()[0].data(), &mesh.nodes()[1]);
    let blobs = peer.data().join("blobs");
    let has_blobs = || blobs.read_dir().unwrap().any(|folder| folder.unwrap().path().read_dir().unwrap().count() > 0);
    let has_partial = || blobs.with_file_name("partial").read_dir().unwrap().count() > 0;
    let until_blobs = async |wanted: bool| {
        while (!wanted && has_partial()) || has_blobs() != wanted {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let (idle_bytes, margin_bytes) = (peer.rss_bytes(), HALF_BYTES / 2);
    let until_preloaded = async |wanted: bool| {
        while idle_bytes.zip(peer.rss_bytes()).is_some_and(|(idle, now)| (now > idle + margin_bytes) != wanted) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let import = start(&importer, ["model", "import", &model, "--wait"]);
    guarded(until_blobs(true)).await;
    guarded(until_preloaded(true)).await;
    interrupt(import).await;
    guarded(until_blobs(false)).await;
    guarded(until_preloaded(false)).await;
}
