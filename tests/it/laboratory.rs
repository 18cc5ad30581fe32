//! Runs scenario files end to end, with real nodes, shaped links and faults, and checks their reports.

use std::path::Path;

use serde_json::Value;

use crate::support::{has_namespaces, testnet, turn};

#[tokio::test]
async fn scenario_reports_requests_events_and_link_latency() {
    let _turn = turn().await;
    let test = "laboratory::scenario_reports_requests_events_and_link_latency";
    if !has_namespaces(test, &["--net", "--mount"]).await {
        return;
    }
    let plots = tempfile::tempdir().unwrap();
    let scenario = Path::new(env!("CARGO_MANIFEST_DIR")).join("../testnet/scenarios/short.toml");
    let ended = testnet([
        "run".as_ref(),
        scenario.as_os_str(),
        "--json".as_ref(),
        "--plots".as_ref(),
        plots.path().as_os_str(),
    ])
    .await;
    let report: Value = ended.json();
    for run in ["undisturbed", "disturbed"] {
        assert_eq!((&report[run]["asked"], &report[run]["answered"]), (&8.into(), &8.into()), "{report:#}");
    }
    let events: Vec<_> =
        report["events"].as_array().unwrap().iter().map(|event| event["what"].as_str().unwrap()).collect();
    assert_eq!(events, ["attic is killed", "attic starts"]);
    assert_eq!(report["passed"], true);
    // Two directions, each with a delay of 1 ms, and no packet is early.
    let links = report["links"].as_array().unwrap();
    assert!(links.len() == 2 && links.iter().all(|link| link["round_trip_s"].as_f64().unwrap() >= 0.002), "{links:#?}");
    for plot in ["links.svg", "answers.svg"] {
        assert!(std::fs::read_to_string(plots.path().join(plot)).unwrap().ends_with("</svg>\n"));
    }
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_node_joins_late_and_another_leaves() {
    let _turn = turn().await;
    if !has_namespaces("laboratory::a_node_joins_late_and_another_leaves", &["--net", "--mount"]).await {
        return;
    }
    let ended = testnet(["run", "join-and-leave"]).await;
    let report = ended.printed();
    for line in ["laptop begins to join", "laptop has joined", "attic begins to leave", "attic has left"] {
        assert!(report.contains(line), "no {line:?} in {report}");
    }
    assert!(report.ends_with("Passed: the run met all its expectations."), "{report}");
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_refused_departure_fails_the_run() {
    let _turn = turn().await;
    if !has_namespaces("laboratory::a_refused_departure_fails_the_run", &["--net", "--mount"]).await {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let scenario = folder.path().join("last.toml");
    let text = "
        nodes = [{ name = 'a', memory = '100%' }]
        events = [{ at = '1ms', leave = 'a' }]
        workload.requests = 0";
    std::fs::write(&scenario, text).unwrap();
    let ended = testnet(["run".as_ref(), scenario.as_os_str(), "--json".as_ref()]).await;
    ended.refused(1, &["a could not leave", "last node"]);
    let report: Value = serde_json::from_str(&ended.stdout).unwrap();
    assert_eq!(report["passed"], false);
    assert!(report["failures"][0].as_str().unwrap().starts_with("a could not leave"), "{report:#}");
}

async fn loses_no_command(scenario: &str, test: &str) {
    let _turn = turn().await;
    if has_namespaces(test, &["--net", "--mount"]).await {
        let ended = testnet(["run", scenario, "--json", "--split", "auto"]).await;
        let report: Value = ended.json();
        let agreement = &report["agreement"];
        assert!(agreement["acknowledged"].as_u64().unwrap() > 0 && agreement["lost"] == 0, "{report:#}");
    }
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn power_cuts_lose_no_acknowledged_command() {
    loses_no_command("power-cuts", "laboratory::power_cuts_lose_no_acknowledged_command").await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn bad_disks_lose_no_acknowledged_command() {
    loses_no_command("bad-disks", "laboratory::bad_disks_lose_no_acknowledged_command").await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_competing_process_makes_a_node_return_memory_and_the_transcript_says_why() {
    let _turn = turn().await;
    let test = "laboratory::a_competing_process_makes_a_node_return_memory_and_the_transcript_says_why";
    if !has_namespaces(test, &["--net", "--mount"]).await {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let scenario = folder.path().join("load.toml");
    // The load overcommits the machine, so the node frees memory at once instead of waiting for lasting pressure.
    let text = "
        nodes = [{ name = 'desk', memory = '100%' }, { name = 'laptop', memory = '100%', shed = true }]
        events = [{ at = '1s', memory_load = { node = 'laptop', size = '20%' } }, { at = '13s', end_load = 'laptop' }]
        workload = { ask = ['desk'], requests = 2, max_tokens = 8 }";
    std::fs::write(&scenario, text).unwrap();
    let plots = folder.path().as_os_str();
    let ended = testnet(["run".as_ref(), scenario.as_os_str(), "--json".as_ref(), "--plots".as_ref(), plots]).await;
    let report: Value = ended.json();
    let (load, events) = (&report["load"][0], report["events"].as_array().unwrap());
    let is_cause = |event: &Value| event["what"].as_str().unwrap().starts_with("laptop: memory pressure, ");
    assert!(events.iter().any(is_cause), "{events:#?}");
    assert!(load["visible_s"].is_number() && load["memory_returned_s"].is_number(), "{load:#}");
    assert!(load["requests"].as_u64().unwrap() > 2 && load["failed_requests"] == 0, "{load:#}");
    assert!(std::fs::read_to_string(folder.path().join("load.svg")).unwrap().contains("experts served"));
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_distant_site_gets_stages_for_the_requests_that_enter_there() {
    let _turn = turn().await;
    let test = "laboratory::a_distant_site_gets_stages_for_the_requests_that_enter_there";
    if !has_namespaces(test, &["--net", "--mount"]).await {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let scenario = folder.path().join("sites.toml");
    // Across the link, the first run takes two minutes. The leader reads the nodes' token counts within 90 s.
    let text = "
        split = 'auto'
        nodes = [{ name = 'a' }, { name = 'b' }, { name = 'c' }, { name = 'branch', memory = '256MiB' }]
        links = [{ from = 'branch', delay = '40ms' }, { to = 'branch', delay = '40ms' }]
        workload = { ask = ['branch'], domains = ['plays'], requests = 100, concurrency = 4, prompt_words = 4 }
        expect.work = [{ node = 'a', until = '1s', used = false }, { node = 'b', until = '1s', used = false }]
    ";
    std::fs::write(&scenario, text).unwrap();
    let ended = testnet(["run".as_ref(), scenario.as_os_str(), "--json".as_ref()]).await;
    let report: Value = ended.json();
    let route = report["events"][0]["what"].as_str().unwrap();
    assert!(route.starts_with("route from branch: branch "), "{route}");
}
