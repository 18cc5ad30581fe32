//! Memory pressure: a node returns memory while it serves, and takes its experts back afterwards.

use std::sync::atomic::{AtomicBool, Ordering};

use coel_node::monitor::status::{OwnFigures, StatusDocument};
use coel_store::Split;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::NodeSpec;
use coel_testnet::{Budget, ask};
use serde_json::json;

use crate::precision::is_settled;
use crate::support::{MODEL, QUESTION, add_members, fixture, guarded, launcher, mesh, turn, until};

/// The file of mock load readings in a node's data folder.
const LOAD_FILE: &str = "load.json";

/// A node without `--disk` that has memory for 70 % of the experts.
fn spec(name: &str, budget: &Budget) -> NodeSpec {
    NodeSpec {
        name: name.into(),
        memory_bytes: budget.bytes(70),
        kv_tokens: budget.kv_tokens,
        flags: ["--precision", "exact", "--trunk", "exact"].map(Into::into).into(),
        ..NodeSpec::default()
    }
}

fn kv_bytes(own: &OwnFigures) -> u64 {
    own.ledger.unwrap().kv_bytes_reserved
}

#[tokio::test]
async fn a_node_under_memory_pressure_sheds_experts_while_serving_and_takes_them_back() {
    let _turn = turn().await;
    let budget = Budget::of(&fixture()).unwrap();
    let mut mesh = Mesh::new(launcher().with_split(Split::Experts)).unwrap();
    mesh.create(spec("desk", &budget)).await.unwrap();
    add_members(&mut mesh, [spec("laptop", &budget)]).await;
    guarded(mesh.nodes()[0].import(fixture(), Some(MODEL))).await.unwrap();
    until(&mut mesh, 0, "serving", is_settled).await;
    let before = until(&mut mesh, 1, "serving", is_settled).await.own;
    let apis = [0, 1].map(|node| mesh.nodes()[node].api().unwrap());
    let expected = ask::chat(&apis[0], MODEL, QUESTION, |_| ()).await.unwrap().text;

    let is_done = AtomicBool::new(false);
    let chat = async |api: &str| {
        loop {
            let is_last = is_done.load(Ordering::Relaxed);
            assert_eq!(ask::chat(api, MODEL, QUESTION, |_| ()).await.unwrap().text, expected);
            if is_last {
                break;
            }
        }
    };
    let load = async {
        // The mock load leaves the laptop with memory for 20 % of the experts, although it is the only host of 30 % of
        // them.
        let (file, allowed) = (mesh.nodes()[1].data().join(LOAD_FILE), budget.bytes(20));
        let readings = json!({"memory": allowed as f64 / budget.bytes(70) as f64, "critical": true});
        std::fs::write(&file, readings.to_string()).unwrap();
        let allowed = allowed + budget.bytes(70) / 255;
        let shed =
            until(&mut mesh, 1, "spare replicas are dropped and the rest is paged", |status: &StatusDocument| {
                let own = &status.own;
                own.experts <= budget.experts / 3 && own.paged > 0 && own.memory_bytes <= allowed && is_settled(status)
            })
            .await;
        assert_eq!(kv_bytes(&shed.own), kv_bytes(&before));

        std::fs::remove_file(&file).unwrap();
        let back = until(&mut mesh, 1, "the experts are back in memory", |status| {
            status.own.experts >= before.experts && status.own.paged == 0 && is_settled(status)
        })
        .await;
        assert_eq!(kv_bytes(&back.own), kv_bytes(&before));
        is_done.store(true, Ordering::Relaxed);
    };
    tokio::join!(load, chat(&apis[0]), chat(&apis[1]));
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_node_without_memory_for_the_trunk_gives_up_its_spare_copy_and_serves_through_its_peer() {
    let _turn = turn().await;
    let (mut mesh, _, _) = mesh(2, 120).await;
    let has_copy = |status: &StatusDocument| status.replicas_min == 2 && status.readiness.ready && is_settled(status);
    let before = until(&mut mesh, 1, "both hold the model", has_copy).await;
    let chat = async || ask::chat(&before.api, MODEL, QUESTION, |_| ()).await.unwrap().text;
    let expected = chat().await;

    let file = mesh.nodes()[1].data().join(LOAD_FILE);
    std::fs::write(&file, json!({"memory": 0.05, "critical": true}).to_string()).unwrap();
    until(&mut mesh, 1, "the copy is unloaded", |status| status.own.memory_bytes <= before.own.memory_bytes / 20).await;
    std::fs::remove_file(&file).unwrap();
    assert_eq!(chat().await, expected);

    until(&mut mesh, 1, "the copy is back", |status| status.own.experts == before.own.experts && has_copy(status))
        .await;
    assert_eq!(chat().await, expected);
}
