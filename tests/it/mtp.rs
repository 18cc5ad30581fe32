//! Tests the multi-token prediction (MTP) layer on real nodes: its download, its loading on the stage with the output
//! head, and its removal.

use std::fs;
use std::path::{Path, PathBuf};

use coel_cloud::testing::Hub;
use coel_store::{Precision, Split};
use coel_testnet::Shares;
use coel_testnet::cluster::client::Client;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::{Node, NodeSpec};
use coel_testnet::cluster::stages::{self, Goal, MODEL};
use coel_weights::checkpoint::Checkpoint;
use serde_json::json;

use crate::support::{add_members, coel_at, eventually, launcher, spec, turn};

fn model() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/tests/mtp/qwen3_5-moe")
}

fn has_loaded(node: &Node) -> bool {
    fs::read_to_string(node.log()).unwrap().contains("loaded the multi-token prediction layer")
}

#[tokio::test]
async fn the_last_stage_drafts_with_the_mtp_layer_without_changing_the_reply() {
    let _turn = turn().await;
    let shares = Shares::of(&model(), Precision::Exact, 2048).unwrap();
    let reply = async |split, memory: &[u64], goal: Goal, loads| {
        let nodes = ["a", "b"].into_iter().zip(memory).map(|(name, bytes)| stages::spec(name, *bytes, &shares));
        let (mesh, _) = crate::stages::mesh(&model(), split, nodes.collect(), goal.at_once()).await;
        eventually(async || mesh.nodes().iter().any(has_loaded) == loads).await;
        let body = json!({
            "model": MODEL, "prompt": Vec::from_iter(3..43), "max_tokens": 80, "temperature": 0.9, "seed": 3,
            "ignore_eos": true, "logprobs": 2,
        });
        let reply = Client::of(&mesh.nodes()[0]).unwrap().complete(body).await.unwrap();
        assert!(reply.error.is_none() && mesh.nodes().iter().any(has_loaded) == loads, "{reply:?}");
        // A five-token reply is too short for prompt lookup, and allows one MTP draft. That draft is always sent,
        // because the node has no timings of speculative windows yet.
        let mut drafted = 0;
        for seed in 0..6 {
            let body = json!({
                "model": MODEL, "prompt": [50 + seed, 60], "max_tokens": 5, "temperature": 2, "seed": seed, "ignore_eos": true,
            });
            let short = Client::of(&mesh.nodes()[0]).unwrap().complete(body).await.unwrap();
            drafted += short.usage["coel"]["drafted_tokens"].as_u64().unwrap();
        }
        assert_eq!(drafted > 0, loads, "{drafted} drafts");
        reply
    };
    let plain = reply(Split::Auto, &[shares.percent(100)], Goal::SERVING, false).await;
    let drafted = reply(Split::Layers, &[2 * shares.whole(); 2], Goal::STAGED, true).await;
    assert_eq!(drafted.first_difference(&plain), None);
}

#[tokio::test]
async fn a_pulled_layer_reaches_a_peer_and_stays_until_its_model_is_removed() {
    let _turn = turn().await;
    let hub = Hub::start("coel/tiny", model()).await.unwrap();
    let on_hub = |name| NodeSpec { env: vec![("HF_ENDPOINT".into(), hub.endpoint().into())], ..spec(name) };
    let mut mesh = Mesh::new(launcher().with_split(Split::Experts)).unwrap();
    let data = mesh.create(on_hub("a")).await.unwrap().data();
    coel_at(&data, ["model", "pull", "coel/tiny", "--name", "tiny", "--wait"]).await.printed();
    coel_at(&data, ["weights", "gc"]).await.printed();
    add_members(&mut mesh, [on_hub("b")]).await;
    eventually(async || mesh.nodes().iter().all(has_loaded)).await;

    let header = Checkpoint::open(&model()).unwrap().mtp_part().unwrap().header();
    let entries = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let has_blob = |node: &Node| {
        let mut files = entries(node.data().join("blobs")).flat_map(entries);
        files.any(|file| fs::read(file).is_ok_and(|bytes| bytes.starts_with(&header)))
    };
    assert!(mesh.nodes().iter().all(has_blob));
    coel_at(&data, ["model", "rm", "tiny"]).await.printed();
    eventually(async || !mesh.nodes().iter().any(has_blob)).await;
}
