//! A model is registered first, and is sliced and calibrated afterwards in the background.

use coel_node::monitor::status::StatusDocument;
use coel_store::Precision;
use coel_testnet::cluster::node::{NodeSpec, Start};
use coel_testnet::main_job::assigned::Assigned;
use serde_json::json;

use crate::precision::is_settled;
use crate::support::{Copy, QUESTION, coel_at, json_at, lone_node, post, spec, turn, until};

/// The bundled model's id in release 8d6fda7.
const RELEASED_ID: &str = "b3993657012065bf772dae724487e9f0f6f1052e0b56e7ef49a5b2a9d9648644";

#[tokio::test]
async fn slicing_resumes_after_a_crash_and_the_sliced_manifest_id_selects_the_model() {
    let _turn = turn().await;
    let (mut mesh, copy) = (lone_node().await, Copy::new());
    let (data, dir) = (mesh.nodes()[0].data(), copy.dir());
    let import = ["model", "import", dir.to_str().unwrap(), "--name", "tiny"];
    let printed = coel_at(&data, import).await.printed().to_owned();
    mesh.node(0).kill();
    let id = printed.split_whitespace().last().unwrap();
    assert!(Assigned::read(&data, id).unwrap().manifest().slices().all(|slices| slices.base.is_none()));

    // A command that needs slices says why there are none.
    let away = copy.weights().with_extension("away");
    std::fs::rename(copy.weights(), &away).unwrap();
    mesh.node(0).start(&Start::Again).await.unwrap();
    let fetch = coel_at(&data, ["weights", "fetch", "--all", "--precision", "q4"]).await;
    fetch.refused(1, &["cannot slice 'tiny'", "model.safetensors"]);
    let status = json_at(&data, "status").await;
    assert_eq!(status["own"]["wire"]["kl_nats"], 0.0, "the field is set even before the calibration");
    std::fs::rename(&away, copy.weights()).unwrap();

    let (invite, flags) =
        (mesh.invite(1).await.unwrap(), ["--precision", "q4", "--trunk", "q8"].map(Into::into).into());
    coel_at(&data, ["model", "precision", "q4"]).await.printed();
    mesh.join(vec![NodeSpec { flags, ..spec("small") }], &invite).await.unwrap();
    let is_sliced =
        |status: &StatusDocument| status.placement.values().flatten().all(|replica| replica.precision == Precision::Q4);
    until(&mut mesh, 1, "slices serve", |status| status.readiness.ready && is_settled(status) && is_sliced(status))
        .await;

    let url = format!("{}/v1/completions", mesh.nodes()[1].api().unwrap());
    let (code, reply) =
        post(&url, json!({"model": RELEASED_ID, "prompt": QUESTION, "max_tokens": 1}).to_string()).await;
    assert_eq!(code, 200, "{reply}");
    coel_at(&data, ["status", "--model", &RELEASED_ID[..12]]).await.printed();
    assert_eq!(coel_at(&data, import).await.printed(), printed);
}
