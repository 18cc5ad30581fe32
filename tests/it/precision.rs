//! Quantized experts: when the model does not fit at exact precision, and when a user lowers or raises the precision
//! while the mesh serves.

use std::collections::BTreeMap;

use coel_node::monitor::status::{Counts, ReplicaStatus, StatusDocument};
use coel_store::{ExpertId, Manifest, Precision, Slices};
use coel_testnet::ask;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::{NodeSpec, Start};
use coel_testnet::main_job::assigned::Assigned;

use crate::golden::Alone;
use crate::support::{
    Copy, MODEL, QUESTION, add_members, coel_at, continue_tokens, eventually_some, expert_mesh, fixture, founded_by,
    get, guarded, json_at, launcher, mesh, sized, spec, turn, until, with_flags,
};

/// Long enough for the mesh to carry out a command well before the completion ends.
const LONG_TOKENS: usize = 120;

/// Whether every expert is covered and every placed replica is ready.
pub fn is_settled(status: &StatusDocument) -> bool {
    status.coverage == 1.0 && status.placement.values().flatten().all(|replica| replica.ready)
}

/// Whether the mesh has `nodes` members, each has experts, and all of these are ready.
pub fn all_serve(status: &StatusDocument, nodes: usize) -> bool {
    status.nodes.len() == nodes && status.nodes.iter().all(|node| node.experts > 0) && is_settled(status)
}

/// The manifest of the placed model, from the importer's folder.
pub fn manifest(mesh: &Mesh, status: &StatusDocument) -> Manifest {
    let id = &status.model.as_ref().unwrap().id;
    Assigned::read(&mesh.nodes()[0].data(), id).unwrap().manifest().clone()
}

/// The slices of every expert that the placement gives a node.
fn held<'a>(manifest: &'a Manifest, status: &StatusDocument, node: u64) -> BTreeMap<ExpertId, &'a Slices> {
    let placed = status.placement.iter().filter(|(_, replicas)| replicas.iter().any(|r| r.node.0 == node));
    let placed = placed.map(|(expert, _)| expert.parse::<ExpertId>().unwrap());
    placed.map(|expert| (expert, &manifest.experts[&expert])).collect()
}

#[tokio::test]
async fn a_mesh_too_small_for_exact_weights_serves_at_mixed_precision() {
    let _turn = turn().await;
    // Force the expert split: stages would divide the trunk, and so have room for exact experts.
    let (mut mesh, job, budget) = expert_mesh(2, 30).await;
    let report = job.ask(&mut mesh, |_| ()).await.unwrap();
    job.verify(&report, &budget).unwrap();
    let status = mesh.nodes()[1].status().await.unwrap();
    assert!(is_settled(&status), "{:?}", status.readiness);
    let manifest = manifest(&mesh, &status);
    let mut all = Counts::default();
    for node in &status.nodes {
        let Counts { q4, q8, exact } = node.precisions;
        (all.q4, all.q8, all.exact) = (all.q4 + q4, all.q8 + q8, all.exact + exact);
        assert_eq!(q4 + q8 + exact, node.experts);
        // The status reports the bytes of these experts at these precisions, and they are within the budget.
        let placed = status.placement.iter().filter_map(|(expert, replicas)| {
            let replica = replicas.iter().find(|replica| replica.node == node.node_id)?;
            manifest.experts[&expert.parse::<ExpertId>().unwrap()].bytes(replica.precision)
        });
        let bytes = placed.sum::<u64>();
        assert_eq!(node.expert_bytes, Some(bytes));
        assert!(
            bytes + budget.fixed_bytes <= node.memory_budget_bytes.unwrap() || node.trunk != Some(Precision::Exact)
        );
    }
    assert!(all.exact < 144 && all.q8 > 0, "{all:?}");

    // The usage names the precisions that took part, and the metrics count the experts at each.
    let api = mesh.nodes()[1].api().unwrap();
    let answer = ask::chat(&api, MODEL, QUESTION, |_| ()).await.unwrap();
    let classes = answer.usage["coel"]["other_classes"].to_string();
    assert!(classes.contains("q8") || classes.contains("q4"), "{}", answer.usage);
    let own = mesh.nodes()[1].status().await.unwrap().own;
    let (_, metrics) = get(&format!("{api}/metrics")).await;
    let line = format!("coel_experts{{precision=\"q8\"}} {}", own.precisions.q8);
    assert!(metrics.contains(&line), "{line} not in {metrics}");
    let printed = coel_at(&mesh.nodes()[0].data(), ["status"]).await;
    assert!(printed.printed().contains(" q8"), "{printed:#?}");

    // An expert that a user fetches at a higher precision is then served at that precision.
    let lowest = |replicas: &Vec<ReplicaStatus>| replicas.iter().filter_map(|replica| replica.serves).min();
    let (expert, low) = status
        .placement
        .iter()
        .map(|(expert, replicas)| (expert.clone(), lowest(replicas)))
        .min_by_key(|x| x.1)
        .unwrap();
    assert!(low < Some(Precision::Exact));
    let fetch = ["weights", "fetch", "--expert", &expert, "--precision", "exact"];
    let fetched = coel_at(&mesh.nodes()[1].data(), fetch).await;
    assert!(fetched.printed().contains("frees memory to serve 1"), "{fetched:#?}");
    let is_raised =
        |status: &StatusDocument| lowest(&status.placement[&expert]) == Some(Precision::Exact) && is_settled(status);
    until(&mut mesh, 1, "the expert is served at exact precision", is_raised).await;
    job.ask(&mut mesh, |_| ()).await.unwrap();
}

#[tokio::test]
async fn experts_are_raised_and_lowered_while_a_chat_runs() {
    let _turn = turn().await;
    let mut mesh = founded_by(spec("a")).await;
    let data = mesh.nodes()[0].data();
    // Set the precision before the import, so that the other node never fetches more than Q4.
    coel_at(&data, ["model", "precision", "q4"]).await.printed();
    assert_eq!(coel_at(&data, ["model", "precision"]).await.printed(), "q4");
    coel_at(&data, ["model", "precision", "q5"]).await.refused(2, &["q5", "q4, q8, exact"]);
    guarded(mesh.nodes()[0].import(fixture(), Some(MODEL))).await.unwrap();
    let invite = mesh.invite(1).await.unwrap();
    let q8_trunk = with_flags("b", &["--trunk", "q8"]);
    mesh.join(vec![q8_trunk], &invite).await.unwrap();
    let both = |precision: Precision| {
        let wanted = move |counts: Counts| match precision {
            Precision::Q4 => counts == Counts { q4: 144, ..Counts::default() },
            Precision::Q8 => counts == Counts { q8: 144, ..Counts::default() },
            Precision::Exact => false,
        };
        move |status: &StatusDocument| {
            is_settled(status) && status.nodes.len() == 2 && status.nodes.iter().all(|node| wanted(node.precisions))
        }
    };
    let low = until(&mut mesh, 1, "everything at Q4 on both", |status| {
        both(Precision::Q4)(status) && status.nodes.iter().all(|node| node.trunk.is_some())
    })
    .await;
    let manifest = manifest(&mesh, &low);
    let node = low.node_id.0;
    let fetched = |status: &StatusDocument| status.own.bytes_fetched;
    let sum = |of: fn(&Slices) -> u64| held(&manifest, &low, node).values().map(|slices| of(slices)).sum::<u64>();
    let files: u64 = manifest.files.iter().map(|file| file.blob.bytes).sum();
    let encoded = manifest.encode().unwrap().0.len() as u64;
    let base = sum(|slices| slices.base.as_ref().unwrap().bytes);
    // The second node also copies the first node's exact trunk in the background, as a disk replica.
    let sliced = manifest.trunk.iter().filter(|part| part.slices.base.is_some());
    let copy: u64 = sliced.map(|part| part.slices.exact.bytes).sum();
    let expected = encoded + files + manifest.trunk_bytes(Precision::Q8) + base + copy;
    let copied = until(&mut mesh, 1, "the trunk is on two disks", |status| fetched(status) >= expected).await;
    assert_eq!(fetched(&copied), expected);
    assert_eq!(
        low.nodes.iter().map(|node| node.trunk).collect::<Vec<_>>(),
        [Some(Precision::Exact), Some(Precision::Q8)]
    );

    // A user raises the precision in the middle of a long answer.
    let alone = Alone::new();
    let prompt = alone.story();
    let api = mesh.nodes()[1].api().unwrap();
    let (told, mut tell) = tokio::sync::mpsc::channel(1);
    let mut pieces = 0;
    let chat = continue_tokens(&api, &prompt, LONG_TOKENS, |_| {
        pieces += 1;
        if pieces == 5 {
            let _ = told.try_send(());
        }
    });
    let raise = async {
        tell.recv().await;
        coel_at(&data, ["model", "precision", "q8"]).await.printed();
    };
    let (answer, ()) = tokio::join!(chat, raise);
    let answer = answer.unwrap();
    assert!(answer.tokens.len() == LONG_TOKENS || answer.finish_reason.as_deref() == Some("stop"), "{answer:?}");
    let high = until(&mut mesh, 1, "everything at Q8 on both", both(Precision::Q8)).await;
    let refine = sum(|slices| slices.refine.as_ref().unwrap().bytes);
    assert_eq!(fetched(&high) - expected, refine, "a raise costs the refine slices and nothing else");
    assert!(high.epoch > low.epoch);
    assert_eq!(held(&manifest, &low, node).len(), held(&manifest, &high, node).len());

    // Lowering the precision fetches nothing, and neither does raising it again, because fetched slices stay on disk.
    for (word, precision) in [("q4", Precision::Q4), ("q8", Precision::Q8)] {
        coel_at(&data, ["model", "precision", word]).await.printed();
        let status = until(&mut mesh, 1, word, both(precision)).await;
        assert_eq!(fetched(&status), fetched(&high));
    }
    let text = ask::chat(&api, MODEL, QUESTION, |_| ()).await.unwrap().text;
    assert_eq!(text, "The capital of France is Paris.");
}

#[tokio::test]
async fn a_precision_that_does_not_fit_is_refused_unless_a_node_may_page() {
    let _turn = turn().await;
    let flags = ["--auto-paging", "false"].map(Into::into).into();
    let mut mesh = founded_by(NodeSpec { flags, ..sized("a", 60) }).await;
    guarded(mesh.nodes()[0].import(fixture(), Some(MODEL))).await.unwrap();
    let before = until(&mut mesh, 0, "serving", |status| status.readiness.ready && is_settled(status)).await;
    let data = mesh.nodes()[0].data();
    coel_at(&data, ["model", "precision", "exact"]).await.refused(1, &["at exact", "B is missing", "--memory"]);
    let after = mesh.nodes()[0].status().await.unwrap();
    assert_eq!((after.precisions, after.epoch), (before.precisions, before.epoch));
    until(&mut mesh, 0, "still serving", is_settled).await;

    mesh.node(0).stop().await;
    mesh.node(0).set_flags(["--auto-paging", "true"].map(Into::into).into());
    mesh.node(0).start(&Start::Again).await.unwrap();
    until(&mut mesh, 0, "serving again", |status| status.readiness.ready && status.leader.is_some()).await;
    coel_at(&data, ["model", "precision", "exact"]).await.refused(0, &["are paged from disk: expect about"]);
    let pages_exact = |status: &StatusDocument| status.own.paged > 0 && status.nodes[0].precisions.exact == 144;
    until(&mut mesh, 0, "exact experts are paged", |status| is_settled(status) && pages_exact(status)).await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn slices_are_derived_from_local_exact_weights() {
    let _turn = turn().await;
    let mut mesh = crate::support::lone_node().await;
    guarded(mesh.nodes()[0].import(fixture(), Some(MODEL))).await.unwrap();
    add_members(&mut mesh, [spec("b")]).await;
    let all = |wanted: Counts| {
        move |status: &StatusDocument| {
            let own = status.nodes.iter().find(|node| node.node_id == status.node_id);
            is_settled(status) && status.readiness.ready && own.is_some_and(|own| own.precisions == wanted)
        }
    };
    let exact =
        until(&mut mesh, 1, "everything at exact precision on both", all(Counts { exact: 144, ..Counts::default() }))
            .await;
    let manifest = manifest(&mesh, &exact);
    // Only the importer has slices, and it leaves. The other node has the exact weights.
    coel_at(&mesh.nodes()[0].data(), ["leave"]).await.printed();
    assert!(mesh.node(0).wait_end().await.is_some_and(|ended| ended.success()));
    let is_alone = |status: &StatusDocument| status.nodes.len() == 1 && is_settled(status) && status.leader.is_some();
    until(&mut mesh, 1, "alone", is_alone).await;
    let data = mesh.nodes()[1].data();
    // Delete any slices that the importer handed over.
    mesh.node(1).stop().await;
    for slice in manifest.experts.values().flat_map(|slices| slices.base.iter().chain(&slices.refine)) {
        let _ = std::fs::remove_file(crate::weights::blob_path(&data, &slice.id));
    }
    mesh.node(1).start(&Start::Again).await.unwrap();
    until(&mut mesh, 1, "alone again", is_alone).await;
    coel_at(&data, ["model", "precision", "q8"]).await.printed();
    let sliced = until(&mut mesh, 1, "everything at Q8", all(Counts { q8: 144, ..Counts::default() })).await;
    assert_eq!(sliced.own.bytes_fetched, 0, "sliced here");
    let api = mesh.nodes()[1].api().unwrap();
    assert_eq!(ask::chat(&api, MODEL, QUESTION, |_| ()).await.unwrap().text, "The capital of France is Paris.");

    // A corrupt slice is derived again, and the repair is counted.
    mesh.node(1).kill();
    let base = manifest.experts[&ExpertId::new(2, 7)].base.as_ref().unwrap().id.to_string();
    let path = data.join("blobs").join(&base[..2]).join(&base);
    let whole = std::fs::read(&path).unwrap();
    let mut corrupt = whole.clone();
    corrupt[whole.len() / 2] ^= 1;
    std::fs::write(&path, corrupt).unwrap();
    mesh.node(1).start(&Start::Again).await.unwrap();
    let again = until(&mut mesh, 1, "everything at Q8 again", all(Counts { q8: 144, ..Counts::default() })).await;
    assert_eq!(again.own.bytes_fetched, 0);
    assert!(std::fs::read(&path).unwrap() == whole);
    assert_eq!(again.own.blobs_repaired, 1, "{}", mesh.nodes()[1].tail());
}

#[tokio::test]
async fn a_precision_that_needs_missing_slices_is_refused_with_a_remedy() {
    let _turn = turn().await;
    let copy = Copy::new();
    copy.edit_weights(|header, data| {
        // Beyond the range of a slice's scale: 2^100 in BF16.
        let tensor = &header["model.layers.5.mlp.experts.23.down_proj.weight"];
        let at = tensor["data_offsets"][0].as_u64().unwrap() as usize;
        data[at..][..2].copy_from_slice(&[0x80, 0x71]);
    });
    let mut mesh = crate::support::lone_node().await;
    guarded(mesh.nodes()[0].import(copy.dir(), None)).await.unwrap();
    until(&mut mesh, 0, "serving", is_settled).await;
    let data = mesh.nodes()[0].data();
    let remedy = "coel model precision q4..";
    let refused = coel_at(&data, ["model", "precision", "q4"]).await;
    refused.refused(1, &["1 of the model's 144 experts", "5.23", "no slices", remedy]);
    coel_at(&data, ["model", "precision", "q4.."]).await.printed();
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn precision_that_is_lost_to_a_restart_with_less_memory_is_blamed_on_the_budget() {
    let _turn = turn().await;
    let (mut before, _, _) = mesh(1, 100).await;
    before.node(0).stop().await;
    let mut after = Mesh::new(launcher()).unwrap();
    let node = after.add(sized("node-1", 60)).unwrap();
    std::fs::rename(before.nodes()[0].data(), node.data()).unwrap();
    node.start(&Start::Again).await.unwrap();
    let lowering = eventually_some(async || {
        let status = json_at(&node.data(), "status").await;
        status["moves"].as_array()?.iter().find(|it| it["lowered"] != 0).cloned()
    })
    .await;
    assert_eq!(lowering["cause"], "budget", "{lowering}");
}
