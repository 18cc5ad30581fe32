//! The weight tools on real nodes: their reports match the disk, and exports equal the source byte for byte.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Permissions;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coel_node::weights::{Did, Listing, Report, SliceRow};
use coel_os::file::FileExt;
use coel_store::{BlobId, ExpertId};
use coel_testnet::cluster::node::NodeSpec;
use serde_json::Value;

use crate::precision::{all_serve, is_settled};
use crate::pull;
use crate::support::{
    Copy, Ended, MODEL, add_members, coel_at, eventually_every, expert_mesh, fixture, founded_by, guarded, interrupt,
    launcher, mesh, run, spec, start, turn, until, with_flags,
};

/// The parsed output of `coel weights ls`.
pub async fn ls(data: &Path, args: &[&str]) -> Listing {
    coel_at(data, ["weights", "ls", "--json"].iter().chain(args)).await.json()
}

/// Whether a node has all exact weights of the model that `args` select.
pub async fn is_whole(data: &Path, args: &[&str]) -> bool {
    ls(data, args).await.slices.iter().all(|row| row.here || row.slice != "exact")
}

/// Drops root's capabilities to bypass file permissions, for the next exec. Other users lack them anyway.
#[cfg(target_os = "linux")]
fn obey_permissions() -> std::io::Result<()> {
    const CAP_DAC_OVERRIDE: libc::c_ulong = 1;
    const CAP_DAC_READ_SEARCH: libc::c_ulong = 2;
    for capability in [CAP_DAC_OVERRIDE, CAP_DAC_READ_SEARCH] {
        // SAFETY: the call takes no pointers.
        unsafe { libc::prctl(libc::PR_CAPBSET_DROP, capability, 0, 0, 0) };
    }
    Ok(())
}

/// The step events and the final report of a command that ran with `--json`.
fn events(ended: &Ended) -> (Vec<Value>, Report) {
    let events: Vec<Value> = ended.stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let (steps, done): (Vec<_>, Vec<_>) =
        events.into_iter().filter(|event| event["event"] != "progress").partition(|event| event["event"] == "step");
    (steps, serde_json::from_value(done.into_iter().next().unwrap_or_else(|| panic!("{ended:#?}"))).unwrap())
}

pub fn is_expert(row: &SliceRow) -> bool {
    row.part.parse::<ExpertId>().is_ok()
}

fn path(data: &Path, row: &SliceRow) -> PathBuf {
    blob_path(data, &row.blob)
}

/// The file of a blob.
pub fn blob_path(data: &Path, blob: &BlobId) -> PathBuf {
    let name = blob.to_string();
    data.join("blobs").join(&name[..2]).join(name)
}

/// The hash of each file in a folder, by name.
pub fn hashes(dir: &Path) -> BTreeMap<String, blake3::Hash> {
    let files = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_file());
    files.map(|path| (path.file_name().unwrap().to_str().unwrap().into(), hash(&path))).collect()
}

fn hash(path: &Path) -> blake3::Hash {
    blake3::hash(&std::fs::read(path).unwrap())
}

/// The files of the bundled model that belong to a checkpoint.
pub fn source() -> BTreeMap<String, blake3::Hash> {
    let mut source = hashes(&fixture());
    source.remove("README.md");
    source
}

#[tokio::test]
async fn running_node_repairs_missing_blobs_and_those_a_peer_reports_damaged() {
    let _turn = turn().await;
    let (mut mesh, ..) = mesh(2, 100).await;
    add_members(&mut mesh, [NodeSpec { memory_bytes: 1 << 20, ..spec("node-3") }]).await;
    until(&mut mesh, 2, "a node without weights reaches both peers", |status| {
        status.readiness.ready && status.nodes.iter().filter(|node| node.liveness == "up").count() == 2
    })
    .await;
    let data = mesh.nodes()[1].data();
    // An expert that the third node lacks, and would fetch from this one.
    let is_here =
        |row: &SliceRow| row.here && row.slice == "exact" && is_expert(row) && !row.others.contains(&"node-3".into());
    let mut rows = ls(&data, &[]).await.slices.into_iter().filter(is_here);
    let (one, other) = (rows.next().unwrap(), rows.next().unwrap());
    let (damaged, gone) = (path(&data, &one), path(&data, &other));
    let before = [&damaged, &gone].map(|file| hash(file));
    let mut bytes = std::fs::read(&damaged).unwrap();
    bytes[0] ^= 1;
    std::fs::write(&damaged, bytes).unwrap();
    std::fs::remove_file(&gone).unwrap();
    let fetch = ["weights", "fetch", "--expert", &one.part, "--from", "node-2"];
    coel_at(&mesh.nodes()[2].data(), fetch).await.refused(1, &["node-2 sent wrong bytes"]);
    let is_restored = async || gone.exists() && damaged.exists() && [&damaged, &gone].map(|file| hash(file)) == before;
    eventually_every(Duration::from_millis(200), is_restored).await;
}

#[tokio::test]
async fn weights_are_listed_checked_repaired_and_exported() {
    let _turn = turn().await;
    let (mut mesh, ..) = expert_mesh(3, 70).await;
    // One joiner copies the whole model in the background. The other one's disk then stays as it is.
    let index = guarded(async {
        loop {
            for (keeper, other) in [(1, 2), (2, 1)] {
                if is_whole(&mesh.nodes()[keeper].data(), &[]).await {
                    return other;
                }
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    })
    .await;
    let name = mesh.nodes()[index].name().to_owned();
    let data = mesh.nodes()[index].data();
    let listing = ls(&data, &[]).await;
    let mine: Vec<_> = listing.slices.iter().filter(|row| row.here).cloned().collect();
    assert!(mine.iter().all(|row| path(&data, row).is_file() && row.verified_ms.is_some()), "{mine:#?}");
    // The importer has the whole model, and this node has everything that is assigned to it.
    assert!(listing.slices.iter().all(|row| row.others.contains(&"node-1".into()) && row.fetch_bytes.is_some()));
    assert_eq!(ls(&data, &["--missing"]).await.slices, []);
    assert_eq!(listing.slices.iter().filter(|row| is_expert(row)).count(), 3 * 144);
    assert_eq!(ls(&data, &["--node", &name]).await.slices, mine);
    assert_eq!(ls(&data, &["--expert", "0.1", "--layer", "5"]).await.slices.len(), 3 + 3 * 25);
    coel_at(&data, ["weights", "ls", "--expert", "0.99"]).await.refused(1, &["no expert 0.99"]);
    coel_at(&data, ["weights", "ls", "--node", "attic"]).await.refused(1, &["attic", "coel status"]);

    // Flip a bit in each of ten files, and delete three more.
    let files: Vec<_> = mine.iter().filter(|row| is_expert(row)).take(13).collect();
    let before: Vec<_> = files.iter().map(|row| hash(&path(&data, row))).collect();
    let flipped_files: Vec<_> = files[..10].iter().map(|row| path(&data, row)).collect();
    let flip = |files: &[PathBuf]| {
        for file in files {
            let mut bytes = std::fs::read(file).unwrap();
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            std::fs::write(file, bytes).unwrap();
        }
    };
    flip(&flipped_files);
    for row in &files[10..] {
        std::fs::remove_file(path(&data, row)).unwrap();
    }
    let found = coel_at(&data, ["weights", "verify", "--json"]).await;
    found.refused(1, &["of weights are damaged", "--repair"]);
    let (steps, report) = events(&found);
    let named = |steps: &[Value], did: &str| -> BTreeSet<String> {
        let steps = steps.iter().filter(|step| step["did"] == did);
        steps.map(|step| format!("{} {}", step["part"].as_str().unwrap(), step["slice"].as_str().unwrap())).collect()
    };
    // The node may already have restored the three deleted files.
    let slices = |rows: &[&SliceRow]| rows.iter().map(|row| format!("{} {}", row.part, row.slice)).collect();
    let (flipped, damaged): (BTreeSet<_>, BTreeSet<_>) = (slices(&files[..10]), slices(&files));
    let is_damaged = |found: BTreeSet<String>| found.is_superset(&flipped) && found.is_subset(&damaged);
    assert!(is_damaged(named(&steps, "damaged")), "{found:?}");
    assert_eq!(report.blobs(Did::Damaged) + report.blobs(Did::Verified), mine.len() as u64 + 2, "and the manifests");
    // The running node now knows of the damage, and repairs it in the background.
    let hashes_now = || -> Vec<_> {
        let found = files.iter().map(|row| path(&data, row));
        found.map(|file| file.exists().then(|| hash(&file))).collect()
    };
    let before: Vec<_> = before.into_iter().map(Some).collect();
    eventually_every(Duration::from_millis(200), async || hashes_now() == before).await;
    // `--repair` repairs the damage before it returns.
    flip(&flipped_files);
    let repaired = coel_at(&data, ["weights", "verify", "--repair", "--json"]).await;
    repaired.printed();
    assert_eq!(named(&events(&repaired).0, "repaired"), flipped, "{repaired:?}");
    assert_eq!(hashes_now(), before);
    let verified = coel_at(&data, ["weights", "verify", MODEL]).await;
    assert!(verified.printed().contains(&format!("{MODEL} (exact): ")), "{verified:#?}");
    assert!(coel_at(&data, ["weights", "ls"]).await.printed().starts_with(&format!("model     {MODEL}\n")));

    // This node has only some of the experts. The export fetches the others from peers, and discards them afterwards.
    let out = tempfile::tempdir().unwrap();
    let dir = out.path().join("again");
    let export = ["weights".as_ref(), "export".as_ref(), dir.as_os_str()];
    let exported = coel_at(&data, export).await;
    assert_eq!(hashes(&dir), source());
    let said = exported.printed();
    assert!(source().keys().all(|name| said.contains(&format!("wrote {}", dir.join(name).display()))), "{said}");
    assert!(said.contains(" came from node-"), "{said}");
    let refused = coel_at(&data, ["weights", "export", MODEL, out.path().join("no").to_str().unwrap(), "--gguf"]).await;
    refused.refused(1, &["not imported from a GGUF file"]);
    let here = |listing: Listing| listing.slices.into_iter().filter(|row| row.here).map(|row| row.blob).collect();
    let (now, then): (Vec<_>, Vec<_>) = (here(ls(&data, &[]).await), mine.iter().map(|row| row.blob).collect());
    assert_eq!(now, then);
    // Repeating the export succeeds. If the folder has an unrelated or modified file, the export is refused and changes
    // nothing.
    coel_at(&data, export).await.printed();
    std::fs::write(dir.join("notes.txt"), "mine").unwrap();
    coel_at(&data, export).await.refused(1, &["notes.txt", "choose a new folder"]);
    std::fs::remove_file(dir.join("notes.txt")).unwrap();
    std::fs::write(dir.join("config.json"), "{}").unwrap();
    coel_at(&data, export).await.refused(1, &["config.json", "choose a new folder"]);
    assert_eq!(std::fs::read(dir.join("config.json")).unwrap(), b"{}");

    // The listing is the same when the node is stopped.
    let own = |listing: Listing| -> Vec<_> {
        let rows = listing.slices.into_iter();
        rows.map(|row| (row.part, row.slice, row.blob, row.wanted, row.here, row.verified_ms)).collect()
    };
    let running = own(ls(&data, &[]).await);
    mesh.node(index).stop().await;
    let stopped = ls(&data, &[]).await;
    assert_eq!((stopped.node.clone(), own(stopped)), (name, running));
    coel_at(&data, ["weights", "verify"]).await.printed();
    coel_at(&data, ["weights", "fetch"]).await.refused(1, &["no node runs", "coel up"]);
    let rest = out.path().join("rest");
    coel_at(&data, ["weights".as_ref(), "export".as_ref(), rest.as_os_str()]).await.refused(1, &["start the node"]);
    // The node with the checkpoint has everything.
    mesh.node(0).stop().await;
    let first = mesh.nodes()[0].data();
    coel_at(&first, ["weights".as_ref(), "export".as_ref(), rest.as_os_str()]).await.printed();
    assert_eq!(hashes(&rest), source());
    // A data folder without read permission, such as another user's.
    #[cfg(target_os = "linux")]
    {
        use std::os::unix::fs::PermissionsExt;
        use std::os::unix::process::CommandExt;
        let closed = |mode| std::fs::set_permissions(&first, Permissions::from_mode(mode)).unwrap();
        closed(0o000);
        let mut command = launcher().coel(["weights".as_ref(), "ls".as_ref(), "--data".as_ref(), first.as_os_str()]);
        // SAFETY: the hook makes only system calls.
        unsafe { command.pre_exec(obey_permissions) };
        run(command).await.refused(1, &["Permission denied", "run this as the node's user"]);
        closed(0o700);
    }
    // Exporting onto the node's own checkpoint leaves it unchanged.
    let model = mesh.nodes()[0].folder().join("model");
    let before = hashes(&model);
    coel_at(&first, ["weights".as_ref(), "export".as_ref(), model.as_os_str()]).await;
    assert_eq!(hashes(&model), before);
    mesh.shut_down().await;
}

#[tokio::test]
async fn weights_are_fetched_through_an_interruption_pushed_and_cleaned_up() {
    let _turn = turn().await;
    // The upload limit makes the transfer take seconds.
    let slow = with_flags("a", &["--upload-limit", "12MB/s"]);
    let mut mesh = founded_by(slow).await;
    let (first, second) = (mesh.nodes()[0].data(), mesh.folder().join("b/data"));
    coel_at(&first, ["model", "precision", "q4"]).await.printed();
    let served = Copy::new();
    guarded(mesh.nodes()[0].import(served.dir(), Some(MODEL))).await.unwrap();
    let invite = mesh.invite(1).await.unwrap();
    mesh.join(vec![spec("b")], &invite).await.unwrap();
    until(&mut mesh, 1, "it serves", |status| all_serve(status, 2)).await;
    let pushed = coel_at(&first, ["weights", "push", "b", "--expert", "5.7", "--precision", "exact"]).await;
    let (size, _) = pushed.printed().lines().last().unwrap().split_once(" in all, verified on b").unwrap();
    assert!(pushed.stdout.contains(&format!("{size} fetched\n{size} came from a\n")), "{pushed:#?}");
    let before = mesh.nodes()[1].status().await.unwrap().own.bytes_fetched;

    // Interrupt the fetch with Ctrl-C after some data has arrived, and then resume it.
    let all = ["weights", "fetch", "--all", "--precision", "exact"];
    let fetching = start(&second, all);
    until(&mut mesh, 1, "the download has begun", |status| status.own.bytes_fetched > before + (4 << 20)).await;
    interrupt(fetching).await;
    let resumed = coel_at(&second, ["weights", "fetch", MODEL, "--all", "--precision", "exact", "--json"]).await;
    let done: Value = serde_json::from_str(resumed.printed().lines().last().unwrap()).unwrap();
    let sources = done["sources"].as_object().unwrap();
    assert!(done["model"] == MODEL && sources.keys().eq(["a"]), "{done}");
    let accounted = sources["a"].as_u64().unwrap() + done["resumed_bytes"].as_u64().unwrap_or(0);
    assert_eq!(done["did"]["fetched"]["bytes"], accounted, "{done}");
    let exact = |row: &&SliceRow| row.slice == "exact";
    let listing = ls(&second, &[]).await;
    assert!(listing.slices.iter().filter(exact).all(|row| row.here), "{listing:#?}");
    let bytes: u64 = listing.slices.iter().filter(exact).map(|row| row.bytes).sum();
    let came = mesh.nodes()[1].status().await.unwrap().own.bytes_fetched - before;
    assert!(came <= bytes + (8 << 20), "fetched {came} bytes of {bytes}");

    // Fetched weights stay until `gc`, which keeps the last copy of each.
    let only = ["weights", "gc", "--json"];
    let would = coel_at(&second, only.iter().chain(&["--dry-run"])).await;
    would.printed();
    let mut listed = 0;
    for data in [&first, &second] {
        let totals = coel_at(data, ["weights", "gc", "--dry-run"]).await;
        assert!(!totals.printed().is_empty() && !totals.stderr.contains("would go"), "{totals:#?}");
        listed += coel_at(data, ["weights", "gc", "--dry-run", "--verbose"]).await.stderr.matches("would go").count();
    }
    assert!(listed > 0, "--verbose lists the slices");
    // Replicas may have arrived meanwhile.
    let after = ls(&second, &[]).await.slices;
    assert!(
        after.len() == listing.slices.len() && listing.slices.iter().zip(&after).all(|(was, is)| is.here || !was.here)
    );
    let (one, other) = tokio::join!(coel_at(&first, only), coel_at(&second, only));
    let dropped = |ended: &Ended| -> BTreeSet<String> {
        let steps = events(ended).0.into_iter().filter(|step| step["did"] == "dropped");
        steps.map(|step| format!("{} {}", step["part"], step["slice"])).collect()
    };
    let (one, other) = (dropped(&one), dropped(&other));
    assert_eq!(one.intersection(&other).collect::<Vec<_>>(), Vec::<&String>::new(), "one of them keeps each copy");
    assert!(one.len() + other.len() > 100, "{one:?} {other:?}");
    let left = ls(&first, &[]).await;
    assert!(left.slices.iter().all(|row| row.fetch_bytes.is_some()), "every blob has a copy: {left:#?}");
    until(&mut mesh, 1, "it still serves", is_settled).await;
    for data in [&first, &second] {
        coel_at(data, all).await.printed();
    }

    // Push a few experts that the peer did not request.
    let push = ["weights", "push", "b", "--expert", "0.3", "--expert", "1.4", "--precision", "exact"];
    coel_at(&first, push).await.printed();
    let rows = ls(&second, &["--expert", "0.3", "--expert", "1.4"]).await.slices;
    assert!(rows.iter().filter(exact).all(|row| row.here), "{rows:#?}");
    coel_at(&first, ["weights", "push", "a"]).await.refused(1, &["to itself"]);

    // An export discards its temporary downloads, but not those of a concurrent `fetch`.
    let out = tempfile::tempdir().unwrap();
    let export = ["weights".as_ref(), "export".as_ref(), out.path().as_os_str()];
    let (exported, fetched) = tokio::join!(coel_at(&second, export), coel_at(&second, all));
    exported.printed();
    fetched.printed();
    assert!(ls(&second, &[]).await.slices.iter().filter(exact).all(|row| row.here));

    // A fetch that exceeds the disk budget is refused up front.
    let disk = ["--disk".into(), "24MB".into()];
    let tight = NodeSpec { flags: disk.into(), ..spec("c") };
    add_members(&mut mesh, [tight]).await;
    let third = mesh.nodes()[2].data();
    until(&mut mesh, 2, "it knows the model", |status| status.model.is_some()).await;
    let refused = coel_at(&third, ["weights", "fetch", "--all", "--precision", "exact"]).await;
    refused.refused(1, &["--disk", "coel weights gc"]);

    // The other copy has undetected corruption, so `gc` must treat this one as the last.
    let rows = ls(&first, &[]).await.slices;
    let files = rows.iter().filter(exact).map(|row| path(&first, row)).filter(|file| file.is_file());
    for file in files.chain([served.weights()]) {
        let file = std::fs::File::options().write(true).open(file).unwrap();
        for at in (0..file.metadata().unwrap().len()).step_by(64 << 10) {
            file.write_all_at(&[0x55; 8], at).unwrap();
        }
    }
    coel_at(&second, only).await.printed();
    let again = tempfile::tempdir().unwrap();
    coel_at(&second, ["weights".as_ref(), "export".as_ref(), again.path().as_os_str()]).await.printed();
    assert_eq!(hashes(again.path()), source(), "nothing is lost");
    mesh.shut_down().await;
}

#[tokio::test]
async fn a_fetch_tells_what_the_cloud_sent_from_what_was_quantized_here() {
    let _turn = turn().await;
    let hub = pull::hub().await;
    let mut mesh = pull::mesh(&hub, &["a"]).await;
    let data = mesh.nodes()[0].data();
    coel_at(&data, ["model", "pull", pull::REPOSITORY, "--wait"]).await.printed();
    until(&mut mesh, 0, "it serves", is_settled).await;
    let rows = ls(&data, &["--expert", "0.3"]).await.slices;
    for row in rows.iter().filter(|row| row.here) {
        std::fs::remove_file(path(&data, row)).unwrap();
    }

    let fetched = coel_at(&data, ["weights", "fetch", "--expert", "0.3", "--precision", "q8", "--json"]).await;
    let done: Value = serde_json::from_str(fetched.printed().lines().last().unwrap()).unwrap();
    let (exact, slices): (Vec<_>, Vec<_>) = rows.iter().partition(|row| row.slice == "exact");
    assert_eq!(done["did"]["fetched"]["bytes"], exact[0].bytes, "{done}");
    assert_eq!(done["did"]["made"]["bytes"], slices.iter().map(|row| row.bytes).sum::<u64>(), "{done}");
    let sources = Vec::from_iter(done["sources"].as_object().unwrap());
    let [(source, bytes)] = sources[..] else { panic!("{done}") };
    assert!(source.contains(pull::REPOSITORY) && *bytes == exact[0].bytes, "{done}");
}

#[tokio::test]
async fn shell_completions_list_the_commands() {
    for shell in ["bash", "zsh", "fish"] {
        let ended = crate::support::coel(["completions", shell]).await;
        assert!(["weights", "repair", "precision"].iter().all(|word| ended.printed().contains(word)), "{shell}");
    }
}
