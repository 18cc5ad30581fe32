//! Experts on disk: two nodes without enough memory for the model serve it from disk, until a third one joins.

use coel_node::control::ControlRequest;
use coel_node::monitor::status::{Counts, StatusDocument};
use coel_store::Split;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::NodeSpec;
use coel_testnet::main_job::checks::RSS_SLACK_BYTES;
use coel_testnet::{Budget, ask};
use coel_weights::checkpoint::Checkpoint;
use coel_weights::parts::parts;
use coel_weights::slices::Precision as Slices;
use coel_weights::slicing::part_slices::part_bytes;

use crate::disk_replicas::until_single;
use crate::golden::Alone;
use crate::model_update::SMALL;
use crate::precision::manifest;
use crate::pull::{self, REPOSITORY};
use crate::support::{
    Copy, MODEL, POLL, QUESTION, add_members, coel_at, fixture, founded_by, guarded, launcher, metric_at, sized, turn,
    until,
};
use crate::weights::blob_path;

const EXPERTS: usize = 144;
const ALL: Counts = Counts { q4: EXPERTS, q8: 0, exact: 0 };

/// Bytes of all experts as Q4 blobs, and of the largest expert as in the checkpoint.
fn expert_bytes() -> (u64, u64) {
    let checkpoint = Checkpoint::open(&fixture()).unwrap();
    let experts = parts(&checkpoint).into_iter().filter(|part| part.expert().is_some());
    experts.fold((0, 0), |(all, largest), part| {
        let exact = part.header().len() as u64 + part.data_bytes();
        (all + part_bytes(&part).unwrap().base, largest.max(exact))
    })
}

/// A node with memory for `percent` of the experts at Q4, plus one expert for swapping.
fn spec(name: &str, percent: u64, disk_bytes: Option<u64>) -> NodeSpec {
    let budget = Budget::of(&fixture()).unwrap();
    let (all, largest) = expert_bytes();
    let disk = disk_bytes.map(|bytes| ["--disk".to_owned(), bytes.to_string()]);
    let flags = ["--precision", "q4", "--trunk", "exact"].map(str::to_owned);
    NodeSpec {
        name: name.into(),
        memory_bytes: budget.fixed_bytes + all * percent / 100 + largest,
        kv_tokens: budget.kv_tokens,
        flags: flags.into_iter().chain(disk.into_iter().flatten()).map(Into::into).collect(),
        ..NodeSpec::default()
    }
}

/// Bytes of all files below a node's weight folders.
fn bytes_on_disk(data: &std::path::Path) -> u64 {
    let mut folders = vec![data.join("blobs"), data.join("partial")];
    let mut bytes = 0;
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).unwrap().flatten() {
            // A file may disappear during the walk.
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => folders.push(entry.path()),
                Ok(metadata) => bytes += metadata.len(),
                Err(_) => {}
            }
        }
    }
    bytes
}

fn is_settled(status: &StatusDocument, nodes: usize) -> bool {
    status.nodes.len() == nodes
        && status.coverage == 1.0
        && status.placement.values().flatten().all(|replica| replica.ready)
}

/// Returns every node's status, after checking its memory and disk budgets against both its own accounting and the
/// actual RSS and files.
async fn within_budgets(mesh: &mut Mesh) -> Vec<StatusDocument> {
    let statuses: Vec<StatusDocument> = mesh.statuses().await.into_iter().map(Result::unwrap).collect();
    for (node, status) in mesh.nodes().iter().zip(&statuses) {
        let own = &status.own;
        assert!(own.memory_bytes <= own.memory_budget_bytes, "{}: {own:?}", node.name());
        // As in the demo, this excludes the executable's pages, whose number depends on the build and the page cache.
        let data_bytes = coel_os::process::data_bytes(node.pid().unwrap()).unwrap();
        let grown = data_bytes.saturating_sub(own.data_before_bytes);
        assert!(grown <= own.memory_budget_bytes + RSS_SLACK_BYTES, "{} grew by {grown}: {own:?}", node.name());
        let me = status.nodes.iter().find(|other| other.node_id == status.node_id).unwrap();
        if let Some(disk) = me.disk_budget_bytes {
            assert_eq!(own.disk_bytes, bytes_on_disk(&node.data()), "{}", node.name());
            assert!(own.disk_bytes <= disk, "{}: {own:?}", node.name());
        }
    }
    statuses
}

#[tokio::test]
async fn experts_are_paged_from_disk_until_memory_suffices() {
    let _turn = turn().await;
    let (all, largest) = expert_bytes();
    // Force the expert split. The `stages` tests cover paging in a split by layers.
    let mut mesh = Mesh::new(launcher().with_split(Split::Experts)).unwrap();
    mesh.create(spec("a", 30, Some(64 << 20))).await.unwrap();
    guarded(mesh.nodes()[0].import(fixture(), Some(MODEL))).await.unwrap();
    until(&mut mesh, 0, "the importer pages all experts", |status| {
        is_settled(status, 1) && status.own.paged == EXPERTS && status.nodes[0].precisions == ALL
    })
    .await;
    within_budgets(&mut mesh).await;

    // The second node's disk holds two thirds of the experts, in addition to the blobs that every node stores.
    let invite = mesh.invite(2).await.unwrap();
    let files: u64 = std::fs::read_dir(fixture()).unwrap().map(|file| file.unwrap().metadata().unwrap().len()).sum();
    let exact: u64 = {
        let checkpoint = Checkpoint::open(&fixture()).unwrap();
        parts(&checkpoint).iter().filter(|part| part.expert().is_some()).map(|part| part.data_bytes()).sum()
    };
    // `files - exact` is the checkpoint without its experts: slightly more than the trunk, metadata files and manifest.
    let disk = files - exact + all * 2 / 3 + largest;
    mesh.join(vec![spec("b", 30, Some(disk))], &invite).await.unwrap();
    let shared = until(&mut mesh, 1, "each node pages half of the experts", |status| {
        let all_page = status.nodes.iter().all(|node| node.paged_bytes.is_some_and(|bytes| bytes > 0));
        is_settled(status, 2)
            && all_page
            && status.own.paged > 0
            && status.placement.values().all(|replicas| replicas.len() == 1)
    })
    .await;
    assert_eq!(shared.planner, None);
    let per_node: Vec<_> = shared.nodes.iter().map(|node| node.experts).collect();
    assert!(per_node.iter().all(|experts| (70..=74).contains(experts)), "{per_node:?}");
    let printed = coel_at(&mesh.nodes()[1].data(), ["status"]).await;
    assert!(printed.printed().contains(" pages"), "{printed:#?}");

    // The reply equals that of one machine with everything in memory at the same precisions.
    let expected = Alone::at(Slices::Q4).answer(QUESTION).text;
    let api = mesh.nodes()[1].api().unwrap();
    let answer = ask::chat(&api, MODEL, QUESTION, |_| ()).await.unwrap();
    assert_eq!(answer.text, expected);
    assert!(metric_at(&api, "coel_tier_misses_total").await > 0);
    assert!(metric_at(&api, "coel_tier_read_bytes_total").await > 0);
    assert!(metric_at(&api, "coel_tier_experts").await >= 70);
    within_budgets(&mut mesh).await;

    // A third node has memory for the rest. A request runs while the experts become resident.
    mesh.join(vec![spec("c", 70, None)], &invite).await.unwrap();
    let meanwhile = ask::chat(&api, MODEL, QUESTION, |_| ()).await.unwrap();
    assert_eq!(meanwhile.text, expected);
    for node in 0..3 {
        until(&mut mesh, node, "everything in memory", |status| {
            is_settled(status, 3)
                && status.own.paged == 0
                && status.nodes.iter().all(|node| node.paged_bytes == Some(0))
        })
        .await;
    }
    let ended = within_budgets(&mut mesh).await;
    for node in ended.iter().flat_map(|status| &status.nodes) {
        assert_eq!(node.paged_bytes, Some(0), "{node:?}");
    }
    let misses = metric_at(&api, "coel_tier_misses_total").await;
    let answer = ask::chat(&api, MODEL, QUESTION, |_| ()).await.unwrap();
    assert_eq!((answer.text, metric_at(&api, "coel_tier_misses_total").await), (expected, misses));
}

#[tokio::test]
async fn a_model_that_fits_in_no_other_way_is_paged_without_a_disk_budget() {
    let _turn = turn().await;
    let mut mesh = Mesh::new(launcher()).unwrap();
    let data = mesh.create(spec("a", 30, None)).await.unwrap().data();
    guarded(mesh.nodes()[0].import(fixture(), Some(MODEL))).await.unwrap();
    let status = until(&mut mesh, 0, "all experts are paged", |it| it.readiness.ready && it.own.paged == EXPERTS).await;
    assert_eq!(status.nodes[0].disk_budget_bytes, None);
    let engine_bytes = status.own.ledger.unwrap().total();
    assert!(engine_bytes < status.own.memory_budget_bytes, "the cache leaves nothing to other uses: {:?}", status.own);
    let plan = coel_at(&data, ["plan"]).await;
    assert!(plan.printed().contains("more memory would end that"), "{plan:#?}");
    let shown = coel_at(&data, ["status"]).await;
    assert!(shown.printed().contains("experts are paged from disk: expect about"), "{shown:#?}");
    within_budgets(&mut mesh).await;

    add_members(&mut mesh, [spec("b", 90, None)]).await;
    until(&mut mesh, 0, "paging has ended", |it| it.readiness.ready && is_settled(it, 2) && it.own.paged == 0).await;

    let left = coel_at(&mesh.nodes()[1].data(), ["leave"]).await;
    left.refused(0, &["are paged from disk: expect about", "Left the mesh"]);
    until(&mut mesh, 0, "it pages alone", |it| it.readiness.ready && is_settled(it, 1) && it.own.paged > 0).await;
}

#[tokio::test]
#[cfg_attr(windows, ignore = "moves a file that a node has mapped")]
async fn a_request_waits_while_a_moved_file_is_fetched_back_from_a_peer() {
    let _turn = turn().await;
    let copy = Copy::new();
    // Exact weights are paged from the imported file itself.
    let flags = ["--precision", "exact", "--trunk", "exact"].map(Into::into).into();
    let mut mesh = Mesh::new(launcher()).unwrap();
    let desk = mesh.create(NodeSpec { flags, ..spec("desk", 100, None) }).await.unwrap().data();
    add_members(&mut mesh, [NodeSpec { memory_bytes: 0, ..spec("laptop", 0, Some(1 << 30)) }]).await;
    guarded(mesh.nodes()[0].import(copy.dir(), Some(MODEL))).await.unwrap();
    until(&mut mesh, 0, "all experts are paged", |it| it.readiness.ready && it.own.paged == EXPERTS).await;
    until_single(&desk, <[_]>::is_empty).await;

    std::fs::rename(copy.weights(), copy.dir().join("elsewhere")).unwrap();
    let answer = ask::chat(&mesh.nodes()[0].api().unwrap(), MODEL, QUESTION, |_| ()).await.unwrap();
    assert_eq!(answer.text, Alone::new().answer(QUESTION).text);
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_failed_read_fails_over_to_another_replica() {
    const HOSTS: [usize; 2] = [1, 2];
    let _turn = turn().await;
    let mut mesh = Mesh::new(launcher().with_split(Split::Experts)).unwrap();
    mesh.create(sized("home", 100)).await.unwrap();
    guarded(mesh.nodes()[0].import(fixture(), Some(MODEL))).await.unwrap();
    // A forced placement is at exact precision, of which a host's memory holds less than a third.
    let flags = ["--precision", "exact", "--disk", "256MiB"];
    let host = |name: &str| NodeSpec { flags: flags.into_iter().map(Into::into).collect(), ..spec(name, 100, None) };
    add_members(&mut mesh, [host("b"), host("c")]).await;
    let status = until(&mut mesh, 0, "three members", |it| is_settled(it, 3) && it.leader == Some(it.node_id)).await;

    // Both hosts page every expert, and the home has none.
    let experts = manifest(&mesh, &status).experts;
    let hosts = Vec::from_iter(status.nodes.iter().map(|node| node.node_id).filter(|node| *node != status.node_id));
    let place = ControlRequest::Place { replicas: experts.keys().map(|expert| (*expert, hosts.clone())).collect() };
    guarded(async {
        // It is refused if the planner commits a change at the same time.
        while mesh.nodes()[0].ask::<()>(place.clone()).await.is_err() {
            tokio::time::sleep(POLL).await;
        }
    })
    .await;
    for index in HOSTS {
        until(&mut mesh, index, "it pages all experts", |it| is_settled(it, 3) && it.own.paged == EXPERTS).await;
    }
    until(&mut mesh, 0, "only the hosts have experts", |it| {
        is_settled(it, 3) && it.own.experts == 0 && it.placement.values().all(|replicas| replicas.len() == 2)
    })
    .await;

    // The hosts lose alternate layers, so reads fail whichever host the home prefers.
    let expected = Alone::new().answer(QUESTION).text;
    let api = mesh.nodes()[0].api().unwrap();
    for (expert, slices) in &experts {
        let data = mesh.nodes()[HOSTS[usize::from(expert.layer) % 2]].data();
        std::fs::remove_file(blob_path(&data, &slices.exact.id)).unwrap();
    }
    let answer = ask::chat(&api, MODEL, QUESTION, |_| ()).await.unwrap();
    assert_eq!(answer.text, expected);
    assert!(metric_at(&api, "coel_expert_calls_failed_total").await > 0);
    let said = std::fs::read_to_string(mesh.nodes()[0].log()).unwrap();
    assert!(said.lines().any(|line| line.contains("failing over") && line.contains("cannot be read")), "{said}");
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_pull_of_a_model_larger_than_memory_stops_and_its_command_goes_on() {
    let _turn = turn().await;
    let hub = pull::hub().await;
    let flags = vec!["--trunk".into(), "exact".into()];
    let node = NodeSpec { flags, env: pull::on(&hub, "a").env, ..spec("a", 30, None) };
    let mut mesh = Mesh::new(launcher()).unwrap();
    let data = mesh.create(node).await.unwrap().data();
    // A pull stops only in a mesh that can already serve a model.
    coel_at(&data, ["model", "import", SMALL]).await.printed();
    until(&mut mesh, 0, "the small model is served", |it| it.readiness.ready).await;

    let stopped = coel_at(&data, ["pull", REPOSITORY]).await;
    stopped.refused(1, &["does not fit the mesh's memory", "tokens/s", "more memory would end the paging"]);
    assert!(hub.bytes_sent() < pull::bytes().0 / 2, "{} bytes were downloaded", hub.bytes_sent());
    assert_eq!(mesh.nodes()[0].status().await.unwrap().models.len(), 1);

    let (_, advice) = stopped.stderr.split_once("To go on, run `coel ").unwrap();
    let (command, _) = advice.split_once('`').unwrap();
    coel_at(&data, command.split_whitespace()).await.printed();
    let answer = coel_at(&data, ["chat", "--model", REPOSITORY, QUESTION]).await;
    assert!(answer.printed().contains("Paris"), "{answer:#?}");
    let said = std::fs::read_to_string(mesh.nodes()[0].log()).unwrap();
    assert!(said.contains("its experts are paged from disk"), "{said}");
}

#[tokio::test]
async fn unusable_disk_and_vram_budgets_are_refused() {
    let _turn = turn().await;
    // The slices of the bundled model take some 20 MB: with a smaller disk budget the import is refused, and nothing is
    // registered.
    let mesh = founded_by(spec("a", 120, Some(4 << 20))).await;
    let data = mesh.nodes()[0].data();
    let dir = fixture().display().to_string();
    let import = coel_at(&data, ["model", "import", &dir]).await;
    import.refused(1, &["--disk", "4.0 MiB", "B is missing"]);
    let status = mesh.nodes()[0].status().await.unwrap();
    assert!(status.models.is_empty() && status.own.disk_bytes <= 4 << 20, "{:?}", status.own);

    let flags = ["up", "--new", "--device", "cpu", "--vram", "4GiB"];
    let folder = tempfile::tempdir().unwrap();
    coel_at(folder.path(), flags).await.refused(2, &["--vram 4.0 GiB", "--device cpu"]);
}
