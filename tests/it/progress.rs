//! A node reports the progress and remaining time of its peers' pulls and transfers.

use std::path::Path;

use coel_cloud::testing::Hub;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::NodeSpec;
use serde_json::{Value, json};

use crate::support::{
    add_members, coel_at, fixture, founded_by, get, guarded, launcher, post, spec, start, turn, until, until_json,
};

/// Waits until the `progress` in the node's status satisfies `wanted`.
async fn until_progress(data: &Path, wanted: impl Fn(&[Value]) -> bool) {
    until_json(data, "status", |status| wanted(status["progress"].as_array().unwrap())).await;
}

fn has_time_left(steps: &[Value], node: &str, phase: &str) -> bool {
    steps.iter().any(|step| step["name"] == node && step["phase"] == phase && step["seconds_left"].is_u64())
}

#[tokio::test]
async fn a_pull_and_a_transfer_are_shown_by_the_other_node() {
    let _turn = turn().await;
    let hub = Hub::start("coel/tiny", fixture()).await.unwrap();
    let mut mesh = Mesh::new(launcher()).unwrap();
    // Throttle the pull and the transfer, so that they last long enough to be observed.
    hub.limit(1 << 20);
    let flags = ["--upload-limit", "1MB/s"].map(Into::into).into();
    let env = vec![("HF_ENDPOINT".into(), hub.endpoint().into())];
    mesh.create(NodeSpec { flags, env: env.clone(), ..spec("a") }).await.unwrap();
    let a = mesh.nodes()[0].data();
    let mut pull = start(&a, ["model", "pull", "coel/tiny"]);
    until_progress(&a, |steps| steps.iter().any(|step| step["phase"] == "pulling weights")).await;

    // The second node joins too late to take part in the pull, and so learns of it only by gossip.
    add_members(&mut mesh, [NodeSpec { env, ..spec("b") }]).await;
    let (b, api) = (mesh.nodes()[1].data(), mesh.nodes()[1].api().unwrap());
    until_progress(&b, |steps| has_time_left(steps, "a", "pulling weights")).await;
    let request = json!({ "model": "coel/tiny", "prompt": "Hello" });
    let (code, refusal) = post(&format!("{api}/v1/completions"), request.to_string()).await;
    assert_eq!((code, &refusal["error"]["code"]), (503, &json!("not_ready")), "{refusal}");
    let mut texts = vec![refusal.to_string(), get(&format!("{api}/readyz")).await.1];
    texts.push(coel_at(&b, ["chat", "Hello"]).await.stderr);
    for command in ["status", "ls", "ps"] {
        let ended = coel_at(&b, [command]).await;
        let text = if command == "status" { ended.printed() } else { &ended.stderr };
        texts.push(text.split_whitespace().collect::<Vec<_>>().join(" "));
    }
    assert!(texts.iter().all(|text| text.contains("coel/tiny: pulling weights on a, ")), "{texts:#?}");

    hub.limit(0);
    assert!(guarded(pull.wait()).await.unwrap().success());
    until_progress(&a, |steps| has_time_left(steps, "b", "transferring weights")).await;
    mesh.node(1).kill();
    until_progress(&a, |steps| steps.iter().all(|step| step["name"] == "a" && step["kind"] != "import")).await;
}

#[tokio::test]
async fn status_shows_the_download_of_a_pending_layout() {
    let _turn = turn().await;
    let flags = ["--split", "layers", "--upload-limit", "1MB/s"].map(Into::into).into();
    let mut mesh = founded_by(NodeSpec { flags, ..spec("a") }).await;
    let a = mesh.nodes()[0].data();
    coel_at(&a, ["model", "import", fixture().to_str().unwrap(), "--wait"]).await.printed();
    until(&mut mesh, 0, "it serves", |status| status.readiness.ready).await;

    add_members(&mut mesh, [spec("b")]).await;
    until_progress(&a, |steps| has_time_left(steps, "b", "transferring weights")).await;
    let status = coel_at(&a, ["status"]).await.printed().split_whitespace().collect::<Vec<_>>().join(" ");
    for words in [", ready", "pending layers ", "waiting for b", "transferring weights in the background on b, "] {
        assert!(status.contains(words), "{words}: {status}");
    }
}
