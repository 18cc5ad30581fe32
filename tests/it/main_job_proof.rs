//! The main job compares its reply with one local engine's, and fails if the mesh computes wrongly.

use std::process::Command;

use coel_cloud::testing::Hub;
use coel_store::Precision;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::main_job::proof::prove_reply;
use serde_json::{Value, json};

use crate::support::{Ended, coel_at, expert_mesh, fixture, program, run, testnet, turn, until};

const ANSWER: &str = "The capital of France is Paris.";
/// With these flags, two nodes hold Q8 and exact experts, and neither holds all.
const MIXED: [&str; 4] = ["--budget", "25", "--precision", "q8.."];

/// The main job on two nodes, whose sums for each other are multiplied by `factor`.
async fn with_wrong_sums(factor: &str, flags: &[&str]) -> Ended {
    let mut command = Command::new(program());
    command.args(["--once", "--nodes", "2"]).args(flags).env("TEST_SUM_FACTOR", factor);
    run(command).await
}

#[tokio::test]
async fn a_wrong_expert_sum_fails_the_run_even_if_the_text_is_right() {
    let _turn = turn().await;
    let ended = with_wrong_sums("1.01", &[]).await;
    ended.refused(1, &["the run failed its checks: the log-probabilities at token 0"]);
    assert_eq!(ended.stdout.trim(), ANSWER);
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn neither_near_ties_nor_a_repeated_request_excuse_wrong_sums() {
    let _turn = turn().await;
    with_wrong_sums("1.01", &MIXED).await.refused(1, &["asking again", "the log-probabilities at token"]);

    // Gibberish continues to the end of the context, so shorten that.
    let folder = tempfile::tempdir().unwrap();
    let model = folder.path().join("model");
    coel_testnet::faults::fault::copy(&fixture(), &model, None).unwrap();
    let path = model.join("config.json");
    let mut config: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    config["max_position_embeddings"] = 64.into();
    std::fs::remove_file(&path).unwrap();
    std::fs::write(&path, config.to_string()).unwrap();
    let ended = with_wrong_sums("-8", &["--wire", "bf16", "--model", model.to_str().unwrap()]).await;
    ended.refused(1, &["but one local engine chooses"]);
}

#[tokio::test]
async fn a_pulled_model_is_checked_without_a_second_download_and_reported_in_one_table() {
    let _turn = turn().await;
    let name = "an-organization/a-model-with-a-long-name-instruct";
    let hub = Hub::start(name, fixture()).await.unwrap();
    let cache = tempfile::tempdir().unwrap();
    let mut command = Command::new(program());
    command.args(["--once", "--nodes", "2", "--split", "layers", "--model", name]);
    command.env("HF_ENDPOINT", hub.endpoint()).env("HF_HUB_CACHE", cache.path()).env("HF_HUB_OFFLINE", "0");
    let ended = run(command).await;
    let report = ended.printed();
    assert!(report.starts_with(ANSWER) && report.contains("tokens equal one local engine's"), "{report}");
    let weight_bytes = fixture().join("model.safetensors").metadata().unwrap().len();
    assert!(hub.bytes_sent() < 2 * weight_bytes, "{} bytes for {weight_bytes}", hub.bytes_sent());

    assert_eq!(report.matches('┌').count(), 1, "{report}");
    assert!(report.replace(' ', "").contains("┆memory┆limit│"), "{report}");
    let (progress, advice) = ended.stderr.split_once("Try next").unwrap();
    for line in progress.lines().chain(report.lines()) {
        assert!(line.chars().count() <= 100, "{line}");
    }
    assert!(!advice.contains("__node"), "{advice}");
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn quantized_weights_are_reproduced_exactly_in_every_split() {
    let _turn = turn().await;
    for (split, flags) in
        [("experts", &MIXED[..]), ("layers", &["--precision", "q8"]), ("auto", &["--precision", "q4"])]
    {
        let ended = testnet(["--once", "--json", "--nodes", "2", "--split", split].iter().chain(flags)).await;
        let reference = &ended.json::<Value>()["reference"];
        assert_eq!(reference["result"], "equal", "{split}");
        assert_eq!(reference["tie_nats"], 0.0, "{split}");
        assert_ne!(reference["precisions"], json!(["exact"]), "{split}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_precision_repeats_the_request_instead_of_failing() {
    let _turn = turn().await;
    let (mut mesh, job, budget) = expert_mesh(1, 110).await;
    let lower = async |mesh: &mut Mesh| {
        coel_at(&mesh.nodes()[0].data(), ["model", "precision", "q4"]).await.printed();
        until(mesh, 0, "every expert at q4", |status| {
            status.placement.values().flatten().all(|replica| replica.serves == Some(Precision::Q4))
        })
        .await;
    };
    let reference = prove_reply(&mut mesh, &job, &budget, lower).await.unwrap();
    assert_eq!(reference["result"], "equal");
    assert_eq!(reference["repeated_answer"], ANSWER);
    assert_eq!(reference["precisions"], json!(["q4", "exact"]));
    // A mesh that is still frozen refuses new bounds.
    coel_at(&mesh.nodes()[0].data(), ["model", "precision", "auto"]).await.printed();
}
