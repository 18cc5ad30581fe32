//! `coel plan` uses each home's own routing counts, and plans for machines that are described in a file.

use std::collections::BTreeSet;
use std::path::Path;

use coel_placement::{JudgedBy, PipelinePlan, Proposal};
use serde_json::Value;

use crate::support::{coel, coel_at, continue_tokens, exclusive_turn, expert_mesh, fixture};

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn plan_uses_the_routing_counts_of_each_home() {
    let _turn = exclusive_turn().await;
    let (mesh, _, budget) = expert_mesh(3, 70).await;
    let data = mesh.nodes()[0].data();
    let plan = async || -> Proposal { coel_at(&data, ["plan", "--json"]).await.json() };
    let before = plan().await;
    assert_eq!((before.layers, before.problem, before.homes.len()), (6, None, 3));
    for home in &before.homes {
        // Four of six layers are complete on the home, and need no remote calls.
        assert!(
            home.judged_by == JudgedBy::ImportedText
                && home.now.remote_rounds < 3.0
                && home.now.experts < budget.experts,
            "{home:?}"
        );
        assert_eq!((home.planned, home.fetch_bytes), (home.now, 0), "it is placed as planned");
    }

    let api = mesh.nodes()[1].api().unwrap();
    for first in 100..110 {
        continue_tokens(&api, &[first, 6, 7], 200, |_| ()).await.unwrap();
        if plan().await.homes.iter().any(|home| home.judged_by == JudgedBy::OwnTokens) {
            break;
        }
    }
    let mut judged: Vec<_> = plan().await.homes.into_iter().map(|home| (home.name, home.judged_by)).collect();
    judged.sort_by(|a, b| a.0.cmp(&b.0));
    assert_eq!(
        judged,
        [("node-1", JudgedBy::ImportedText), ("node-2", JudgedBy::OwnTokens), ("node-3", JudgedBy::ImportedText)]
            .map(|(name, judged_by)| (name.to_owned(), judged_by))
    );
    let folder = tempfile::tempdir().unwrap();
    let trace = trace(folder.path()).await;
    let judged: Proposal = coel_at(&data, ["plan", "--json", "--trace", &trace]).await.json();
    assert!(judged.homes.iter().all(|home| home.judged_by == JudgedBy::Trace), "{judged:?}");
    coel_at(&data, ["plan", "--trace", "/nowhere"]).await.refused(1, &["/nowhere"]);

    let staged = coel_at(&data, ["plan", "--split", "layers"]).await;
    assert!(staged.printed().contains("split by layers (--split layers)"), "{}", staged.printed());

    let shown = coel_at(&data, ["plan"]).await;
    for plan in [&staged, &shown] {
        let mut rules = plan.printed().lines().filter(|line| line.starts_with('─')).peekable();
        assert!(rules.peek().is_some() && rules.all(|rule| rule.chars().count() <= 80), "{}", plan.printed());
    }
    let printed = shown.printed();
    assert!(
        ["node-2", "its own tokens", "the import's text", "of 6"].iter().all(|word| printed.contains(word)),
        "{printed}"
    );
}

/// Records the bundled model's expert routing on this source file.
async fn trace(folder: &Path) -> String {
    let (text, out) = (folder.join("text"), folder.join("trace").display().to_string());
    std::fs::write(&text, include_str!("planning.rs")).unwrap();
    let (model, text) = (fixture().display().to_string(), text.display().to_string());
    coel(["model", "trace", "--model", &model, "--text", &text, "--out", &out]).await.printed();
    out
}

#[tokio::test]
async fn plan_works_from_a_nodes_file() {
    let folder = tempfile::tempdir().unwrap();
    let (model, file) = (fixture().display().to_string(), folder.path().join("nodes.toml"));
    let nodes = file.display().to_string();
    let describe = |pi_memory: &str| {
        let desks = "[[node]]\nname = 'desk'\ncount = 2\nmemory = '40MiB'\nkv_tokens = 1024\nreads = '20GB/s'";
        let pi = "[[node]]\nname = 'pi'\nkv_tokens = 1024\nreads = '100MB/s'\nping_ms = 20";
        std::fs::write(&file, format!("{desks}\n{pi}\nmemory = '{pi_memory}'\n")).unwrap();
    };
    let plan = async |trace: &[&str]| -> Proposal {
        let args = ["plan", "--nodes", &nodes, "--model", &model, "--split", "experts", "--json"];
        coel(args.iter().chain(trace)).await.json()
    };
    describe("40MiB");
    let planned = plan(&[]).await;
    let names: Vec<_> = planned.homes.iter().map(|home| home.name.as_str()).collect();
    assert_eq!((names.as_slice(), planned.layers, &planned.problem), (&["desk-1", "desk-2", "pi"][..], 6, &None));
    let held = |home: usize| planned.homes[home].planned.experts;
    assert!(held(0) < 144 && held(1) < 144 && held(0) + held(1) >= 144, "{planned:#?}");
    assert_eq!(planned.left_out().map(|home| home.name.as_str()).collect::<Vec<_>>(), ["pi"]);
    assert!(planned.homes.iter().all(|home| home.judged_by == JudgedBy::Chance && home.now.experts == 0));

    let known = plan(&["--trace", &trace(folder.path()).await]).await;
    assert!(known.homes.iter().all(|home| home.judged_by == JudgedBy::Trace), "{known:#?}");
    let rounds = |plan: &Proposal| plan.homes[0].planned.remote_rounds;
    assert!(rounds(&known) < 6.0 && rounds(&known) != rounds(&planned));

    describe("10MiB");
    let staged = ["plan", "--nodes", &nodes, "--model", &model, "--split", "layers"];
    let json: Value = coel(staged.iter().chain(&["--json"])).await.json();
    let pipeline: PipelinePlan = serde_json::from_value(json["pipeline"].clone()).unwrap();
    let stages: BTreeSet<_> = pipeline.stages.iter().map(|stage| stage.name.as_str()).collect();
    assert_eq!((stages, pipeline.routes.len()), (["desk-1", "desk-2"].into(), 3), "{pipeline:#?}");
    let [desk, _, pi] = [0, 1, 2].map(|entry| 1.0 / pipeline.routes[entry].tokens_s);
    assert!((0.018..0.022).contains(&(pi - desk)), "the small node pays one round trip a token: {pipeline:#?}");
    let shown = coel(staged).await;
    assert!(["route", " → desk-", "split by layers"].iter().all(|word| shown.printed().contains(word)));

    let refused = coel(["plan", "--nodes", &nodes, "--model", &model, "--split", "experts"]).await;
    refused.refused(1, &["pi: ", "too small for the trunk", "need 13.8 MiB"]);
    coel(["plan", "--nodes", &nodes]).await.refused(2, &["--model"]);
}

#[tokio::test]
async fn plan_for_a_nodes_file_starts_with_a_verdict() {
    let folder = tempfile::tempdir().unwrap();
    let model = fixture().display().to_string();
    let nodes = folder.path().join("nodes.toml").display().to_string();
    let plan = async |memory: &str| {
        std::fs::write(&nodes, format!("[[node]]\nname = 'desk'\ncount = 2\nmemory = '{memory}'\n")).unwrap();
        coel(["plan", "--nodes", &nodes, "--model", &model]).await
    };

    let ample = plan("256MiB").await;
    let shown = ample.printed();
    assert!(shown.starts_with("The model fits in the memory of these machines."), "{shown}");
    assert!(shown.contains("This plan has higher precision"), "{shown}");
    assert!(shown.contains("set `trunk` and `precision` to the lowest precision on each node"), "{shown}");
    assert!(shown.matches("\nadvice ").count() == 1 && !shown.contains(" would "), "{shown}");

    let paged = plan("24MiB").await;
    let shown = paged.printed();
    assert!(shown.starts_with("The model runs on these machines only with experts paged from disk."), "{shown}");
    assert_eq!(shown.matches("more memory would end that").count(), 1, "{shown}");
    assert!(shown.contains("split by layers") && !shown.contains("prefill") && !shown.contains("prompt"), "{shown}");

    plan("12MiB").await.refused(1, &["--memory", "--kv-tokens", "--disk"]);
}
