//! A mesh may mix executors: a burn node and a tuned node each serve requests and host experts for the other, and the
//! usage record says that the reply is not batch-invariant.

use coel_model::serve::setup::ExecutorKind;
use coel_node::monitor::status::StatusDocument;
use coel_store::Split;
use coel_testnet::Budget;
use coel_testnet::ask::{self, Answer};
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::NodeSpec;
use coel_testnet::cluster::settle::Wanted;
use coel_testnet::cluster::steps::{import, settle};
use coel_testnet::progress::Progress;
use serde_json::{Value, json};

use crate::support::{MODEL, QUESTION, add_members, coel, fixture, launcher, turn};

/// The replies of a burn node and of a tuned node that hold experts at `precision`, with memory for `percent` of the
/// exact ones.
async fn replies(precision: &str, percent: u64) -> [(StatusDocument, Answer); 2] {
    let [burn, tuned] = [ExecutorKind::Burn, ExecutorKind::Tuned].map(|executor| {
        let budget = Budget::for_executor(&fixture(), executor).unwrap();
        NodeSpec {
            name: executor.to_string(),
            memory_bytes: budget.bytes(percent),
            kv_tokens: budget.kv_tokens,
            flags: ["--executor", executor.name(), "--precision", precision, "--trunk", "exact"].map(Into::into).into(),
            ..NodeSpec::default()
        }
    });
    let (mut mesh, progress) = (Mesh::new(launcher().with_split(Split::Experts)).unwrap(), &mut Progress::new());
    mesh.create(tuned).await.unwrap();
    add_members(&mut mesh, [burn]).await;
    import(&mesh, fixture(), MODEL, progress).await.unwrap();
    let wanted = Wanted { nodes: 2, experts: Budget::of(&fixture()).unwrap().experts, replicas: 1 };
    settle(&mut mesh, wanted, progress).await.unwrap();
    let ask = async |index: usize| {
        let node = &mesh.nodes()[index];
        (node.status().await.unwrap(), ask::chat(&node.api().unwrap(), MODEL, QUESTION, |_| ()).await.unwrap())
    };
    [ask(1).await, ask(0).await]
}

/// `coel generate --json` for the same question.
async fn alone(executor: &str, precision: &str) -> Value {
    let model = fixture();
    let flags = ["--executor", executor, "--precision", precision, "--trunk", "exact", "--device", "cpu"];
    let args = ["generate", "--json", "--chat", QUESTION, "--model", model.to_str().unwrap()];
    coel(args.into_iter().chain(flags)).await.json()
}

async fn check(precision: &str, percent: u64) {
    let _turn = turn().await;
    let (tuned, burn) = (alone("tuned", precision).await, alone("burn", precision).await);
    assert_eq!((&tuned["batch_invariant"], &burn["batch_invariant"]), (&json!(true), &json!(false)));
    assert_eq!((&burn["kernel_class"], &burn["tokens"]), (&json!("burn-cpu"), &tuned["tokens"]));

    let replies = replies(precision, percent).await;
    let classes = [&burn, &tuned].map(|alone| alone["kernel_class"].as_str().unwrap());
    for (home, (status, answer)) in replies.iter().enumerate() {
        let usage = &answer.usage["coel"];
        assert_eq!(status.device.as_deref(), Some(classes[home]));
        assert_eq!(answer.text, tuned["text"], "{usage}");
        assert!(usage["rows_local"].as_u64() > Some(0) && usage["rows_remote"].as_u64() > Some(0), "{usage}");
        assert!(usage["expert_hosts"][0].is_string(), "{usage}");
        let host = json!(format!("{}/{precision}", classes[1 - home]));
        assert!(usage["other_classes"].as_array().unwrap().contains(&host), "{usage}");
        assert_eq!(usage["batch_invariant"], false, "{usage}");
    }
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_burn_node_and_a_tuned_node_host_exact_experts_for_each_other() {
    check("exact", 60).await;
}

#[tokio::test]
async fn a_burn_node_and_a_tuned_node_host_sliced_experts_for_each_other() {
    check("q4", 18).await;
}
