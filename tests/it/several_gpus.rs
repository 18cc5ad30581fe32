//! A node with several GPUs runs a stage on each, and gives the same reply as a node with one. The GPUs are two
//! software Vulkan devices.

#[path = "../../model/tests/it/several_gpus/lavapipe.rs"]
pub mod lavapipe;

use coel_testnet::cluster::node::NodeSpec;
use coel_testnet::cluster::steps::import;
use coel_testnet::progress::Progress;
use serde_json::{Value, json};

use crate::support::{MODEL, coel, fixture, founded_by, post, report_skip, spec, turn, until};

/// A completion with log probabilities from a new mesh of one node with these flags.
async fn complete(environment: &[(String, String)], flags: &[&str]) -> Value {
    let exact = ["--precision", "exact", "--trunk", "exact"];
    let spec = NodeSpec {
        memory_bytes: 1 << 30,
        flags: flags.iter().chain(&exact).map(Into::into).collect(),
        env: environment.iter().map(|(name, value)| (name.into(), value.into())).collect(),
        ..spec("gpus")
    };
    let mut mesh = founded_by(spec).await;
    import(&mesh, fixture(), MODEL, &mut Progress::new()).await.unwrap();
    until(&mut mesh, 0, "ready", |status| status.readiness.ready).await;
    let body =
        json!({ "model": MODEL, "prompt": "Once upon a time", "max_tokens": 4, "temperature": 0, "logprobs": 2 });
    let (code, reply) = post(&format!("{}/v1/completions", mesh.nodes()[0].api().unwrap()), body.to_string()).await;
    assert_eq!(code, 200, "{reply}\n{}", mesh.last_words().await);
    reply
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn two_gpus_run_a_stage_each_and_answer_as_one() {
    let folder = tempfile::tempdir().unwrap();
    let Some(environment) = lavapipe::twice(folder.path()) else { return report_skip("no software Vulkan driver") };
    let _turn = turn().await;
    let (one, two) = tokio::join!(
        complete(&environment, &["--device", "vulkan:0"]),
        complete(&environment, &["--device", "vulkan:0,vulkan:1", "--split", "layers"]),
    );
    let devices = |reply: &Value| {
        let route = reply["usage"]["coel"]["route"].as_array().unwrap();
        let mut devices: Vec<_> = route.iter().map(|hop| hop["device"].as_u64().unwrap()).collect();
        devices.sort_unstable();
        devices
    };
    assert_eq!((devices(&one), devices(&two)), (vec![0], vec![0, 1]), "{two}");
    assert_eq!(two["choices"][0]["logprobs"]["token_logprobs"].as_array().unwrap().len(), 4, "{two}");
    assert_eq!(two["choices"], one["choices"]);
}

#[tokio::test]
async fn generate_refuses_a_list_of_devices() {
    let model = fixture();
    let arguments = ["generate", "--model", model.to_str().unwrap(), "--device", "cuda:0,cuda:1", "Hello"];
    coel(arguments).await.refused(2, &["--device cuda:0,cuda:1", "runs on one device"]);
}
