//! The commands for several models, as real processes: `coel model`, `--model`, status, metrics and `coel leave`.

use std::path::PathBuf;

use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::{NodeSpec, Start};
use serde_json::json;

use crate::support::{
    Copy, QUESTION, coel_at, fixture, founded_by, get, import_as, json_at, spec, turn, until, until_json,
};

const PARIS: &str = "The capital of France is Paris.";
const MEMORY_BYTES: u64 = 256 << 20;

/// Two nodes with memory for several models, and their data folders. The mesh has the bundled model as `tiny`.
async fn two_nodes() -> (Mesh, PathBuf, PathBuf) {
    let roomy = |name| NodeSpec { memory_bytes: MEMORY_BYTES, ..spec(name) };
    let mut mesh = founded_by(roomy("a")).await;
    let (a, invite) = (mesh.nodes()[0].data(), mesh.invite(1).await.unwrap());
    assert_eq!(json_at(&a, "model ls").await, json!([]));
    coel_at(&a, ["model", "default"]).await.refused(1, &["no models"]);
    mesh.join(vec![roomy("b")], &invite).await.unwrap();
    import_as(&a, &fixture(), "tiny").await;
    until(&mut mesh, 1, "b serves", |status| status.readiness.ready).await;
    let b = mesh.nodes()[1].data();
    (mesh, a, b)
}

#[tokio::test]
async fn models_are_loaded_named_selected_and_removed() {
    let _turn = turn().await;
    let (mut mesh, a, b) = two_nodes().await;
    let other = Copy::new();
    other.edit("config.json", |config| config["max_position_embeddings"] = 4096.into());
    import_as(&a, &other.dir(), "other").await;
    for line in ["model load x", "model rm x", "status --model x", "plan --model x", "weights ls --model x"] {
        coel_at(&a, line.split(' ')).await.refused(1, &["'x'", "tiny", "other"]);
    }

    let loaded = json_at(&a, "model load other --pin").await;
    assert_eq!(
        (&loaded["state"], &loaded["pinned"], &loaded["default"]),
        (&json!("loaded"), &json!(true), &json!(false))
    );
    let status = json_at(&a, "status").await;
    assert_eq!((&status["model"]["name"], status["models"].as_array().unwrap().len()), (&json!("tiny"), 2));
    assert_eq!(status["own"]["memory_budget_bytes"], MEMORY_BYTES);
    for node in status["nodes"].as_array().unwrap() {
        let models = status["model_details"].as_array().unwrap();
        let shares = models.iter().flat_map(|model| model["shares"].as_array().unwrap());
        let shares = shares.filter(|share| share["node"] == node["node_id"]);
        assert_eq!(node["memory_budget_bytes"], MEMORY_BYTES);
        assert!(shares.map(|share| share["bytes"].as_u64().unwrap()).sum::<u64>() <= MEMORY_BYTES, "{models:?}");
    }
    let text = coel_at(&a, ["status"]).await;
    assert!(text.printed().contains("tiny (default)") && text.stdout.contains(", pinned"), "{text:#?}");

    assert_eq!(json_at(&a, "model alias small other").await, json!({"small": "other"}));
    coel_at(&a, ["model", "alias", "tiny", "other"]).await.refused(1, &["name of a model"]);
    coel_at(&a, ["model", "alias", "default", "other"]).await.refused(1, &["coel model default"]);
    coel_at(&a, ["model", "rm", "tiny", "small"]).await.refused(1, &["is an alias", "coel model rm other"]);
    coel_at(&a, ["model", "rm", "other", "default"]).await.refused(1, &["is an alias of the default model"]);
    assert_eq!(json_at(&a, "model ls").await.as_array().unwrap().len(), 2);
    assert_eq!(json_at(&a, "status --model small").await["selected_model"]["id"], loaded["id"]);
    assert_eq!(json_at(&a, "weights ls --model small").await["model"], loaded["id"]);
    assert_eq!(coel_at(&a, ["chat", "--model", "small", QUESTION]).await.printed(), PARIS);

    let set = json_at(&a, "model precision q8.. --model small").await["bounds"].clone();
    until_json(&b, "model precision --model other", |settings| settings["bounds"] == set).await;
    assert_ne!(json_at(&b, "model precision").await["bounds"], set);

    let unloaded = json_at(&a, "model unload other").await;
    assert_eq!((&unloaded["state"], &unloaded["pinned"]), (&json!("unloaded"), &json!(false)));
    // The load and the chat count as requests.
    let (_, metrics) = get(&format!("{}/metrics", mesh.nodes()[0].api().unwrap())).await;
    for line in [
        r#"coel_model_state{model="other",state="unloaded"} 1"#,
        r#"coel_model_memory_bytes{model="other"} 0"#,
        r#"coel_model_requests_total{model="other"} 2"#,
        r#"coel_model_requests_total{model="tiny"} 0"#,
        &format!("coel_memory_budget_bytes {MEMORY_BYTES}"),
    ] {
        assert!(metrics.lines().any(|own| own == line), "{line} not in\n{metrics}");
    }
    let plan = coel_at(&a, ["plan", "--model", "other"]).await;
    assert!(!plan.printed().is_empty() && plan.stderr.contains("not loaded"), "{plan:#?}");
    let run = coel_at(&a, ["run", "small", QUESTION]).await;
    assert!(run.printed() == PARIS && run.stderr.contains("name no model go to tiny"), "{run:#?}");

    assert_eq!(coel_at(&a, ["model", "default", "small"]).await.printed(), "other");
    until_json(&b, "model default", |model| model["name"] == "other").await;
    mesh.node(1).stop().await;
    let removed = json_at(&a, "model rm other").await;
    assert_eq!(removed, json!({"id": loaded["id"], "name": "other", "absent": ["b"], "new_default": "tiny"}));
    assert!(coel_at(&a, ["model", "ls"]).await.stderr.contains("other: still on the disk of b"));
    assert_eq!(json_at(&a, "model alias").await, json!({}));
    mesh.node(1).start(&Start::Again).await.unwrap();
    until_json(&a, "status", |status| status["removals"] == json!([])).await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_node_that_leaves_hands_over_loaded_and_unloaded_models() {
    let _turn = turn().await;
    let (_mesh, a, b) = two_nodes().await;
    // Flip the lowest bit of some weights, so that the copies share no blobs with any other model.
    let copies = [0, 2].map(|offset| {
        let copy = Copy::new();
        copy.edit_weights(|_, bytes| bytes.iter_mut().skip(2 * offset).step_by(256).for_each(|byte| *byte ^= 1));
        copy
    });
    for (copy, (name, action)) in copies.iter().zip([("busy", "load"), ("idle", "unload")]) {
        import_as(&b, &copy.dir(), name).await;
        json_at(&b, &format!("model {action} {name}")).await;
    }
    coel_at(&b, ["leave"]).await.printed();
    drop(copies);
    for name in ["tiny", "busy", "idle"] {
        assert_eq!(coel_at(&a, ["chat", "--model", name, QUESTION]).await.printed(), PARIS, "{name}");
    }
}
