//! A running prefill is visible to its client and on every node, and status reports the prefix cache's hits and misses.

use std::path::Path;
use std::time::Duration;

use coel_store::Split;
use coel_testnet::ask::local_client;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::stages::{Goal, MODEL, spec};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::families::stage_bytes;
use crate::stages::{client, mesh, shares};
use crate::support::{coel_at, fixture, guarded, json_at, start, turn};

/// Prefills about 100 tokens of the bundled model a second, without using the CPU.
const SLOW_DEVICE: &str = "emulated:1000:1000";

/// A command's output, on one line.
async fn words(data: &Path, command: &str) -> String {
    let ended = coel_at(data, [command]).await;
    format!("{} {}", ended.printed(), ended.stderr).split_whitespace().collect::<Vec<_>>().join(" ")
}

async fn until_ps(data: &Path, wanted: impl Fn(&str) -> bool) {
    while !wanted(&words(data, "ps").await) {
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

fn has_estimate(text: &str) -> bool {
    text.contains("prefilling on a, ") && text.contains(" tokens, about ")
}

async fn until_dashboard_has_estimate(api: &str) {
    let request = local_client().build().unwrap().get(format!("{api}/v1/coel/mesh"));
    let (mut events, mut text) = (request.send().await.unwrap(), String::new());
    while !has_estimate(&text) {
        text += &String::from_utf8_lossy(&events.chunk().await.unwrap().expect("the stream stays open"));
    }
}

async fn check_progress(mesh: &Mesh) {
    let (a, b, api) = (mesh.nodes()[0].data(), mesh.nodes()[1].data(), mesh.nodes()[0].api().unwrap());
    let mut chat = start(&a, ["chat", "--max-tokens", "1", "the ".repeat(1900).as_str()]);
    let (mut stderr, mut seen) = (BufReader::new(chat.stderr.take().unwrap()), String::new());
    let in_chat = async {
        while !(seen.contains("Prefilling: ") && seen.contains(" tokens, about ")) {
            assert!(stderr.read_line(&mut seen).await.unwrap() > 0, "the chat showed no progress: {seen}");
        }
    };
    let everywhere = async { tokio::join!(in_chat, until_ps(&b, has_estimate), until_dashboard_has_estimate(&api)) };
    tokio::select! {
        biased;
        _ = guarded(everywhere) => {}
        status = chat.wait() => panic!("the chat ended before ps and the dashboard showed its progress: {status:?}"),
    }
    chat.kill().await.unwrap();
    guarded(until_ps(&b, |text| !text.contains("prefill"))).await;
}

async fn check_hits(mesh: &Mesh) {
    let (data, client) = (mesh.nodes()[0].data(), client(mesh, 0));
    let request = json!({ "model": MODEL, "prompt": (100..360).collect::<Vec<u32>>(), "max_tokens": 1 });
    for cached in [0, 256] {
        assert_eq!(client.complete(request.clone()).await.unwrap().cached_tokens(), cached);
    }
    coel_at(&data, ["model", "unload", MODEL]).await.printed();
    let restored = client.complete(request).await.unwrap();
    assert_eq!(restored.usage["coel"]["cached_tokens_disk"], 256, "{}", restored.usage);

    let status = words(&data, "status").await;
    for expected in ["256 from memory, 256 from disk, 268 computed", "last miss a prompt computed 260 of 260 tokens"] {
        assert!(status.contains(expected), "{status}");
    }
    let models = json_at(&data, "ps").await;
    assert_eq!(models[0]["prefix_cache"]["last_miss"]["reason"], "new", "{models}");
    let metrics = client.metrics().await.unwrap();
    for (name, value) in [
        ("hit_tokens_total{tier=\"memory\"}", 256.0),
        ("hit_tokens_total{tier=\"disk\"}", 256.0),
        ("hits_total{tier=\"disk\"}", 1.0),
        ("miss_tokens_total", 268.0),
        ("misses_total{reason=\"new\"}", 1.0),
        ("last_miss{reason=\"new\"}", 1.0),
        ("last_miss{reason=\"evicted\"}", 0.0),
    ] {
        assert_eq!(metrics.get(&format!("coel_prefix_cache_{name}")).unwrap(), value, "{name}");
    }
}

async fn check(split: Split) {
    let _turn = turn().await;
    let shares = shares(&fixture());
    let (bytes, goal) = match split {
        Split::Layers => (stage_bytes(&shares), Goal::STAGED),
        _ => (shares.percent(70), Goal::SERVING),
    };
    let nodes = ["a", "b"].map(|name| {
        let mut node = spec(name, bytes, &shares);
        node.flags.extend(["--device".into(), SLOW_DEVICE.into()]);
        node
    });
    let (mesh, _) = mesh(&fixture(), split, nodes.into(), goal.at_once()).await;
    check_hits(&mesh).await;
    check_progress(&mesh).await;
}

#[tokio::test]
async fn stages_show_progress_and_hits() {
    check(Split::Layers).await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn the_expert_split_shows_progress_and_hits() {
    check(Split::Experts).await;
}
