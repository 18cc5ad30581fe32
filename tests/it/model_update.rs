//! A model whose file has changed is replaced while it serves.

use std::cell::Cell;

use coel_adapters::{Adapter, Target, peft};
use coel_model::weights::checkpoint::Checkpoint;
use serde_json::{Value, json};

use crate::support::{QUESTION, coel_at, fixture, lone_node, post, turn, until};

#[tokio::test]
async fn a_file_that_was_overwritten_replaces_its_model_without_a_failed_request() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    let (data, url) = (mesh.nodes()[0].data(), format!("{}/v1/chat/completions", mesh.nodes()[0].api().unwrap()));
    let [path, other, facts] = ["tiny.gguf", "other.gguf", "facts"].map(|name| mesh.folder().join(name));
    let checkpoint = Checkpoint::open(&fixture()).unwrap();
    let (spec, mut file) = (checkpoint.spec(), checkpoint.to_gguf(|_, _| None).unwrap());
    let mut adapter = Adapter::new(spec);
    adapter.layers.entry(0).or_default().initialize(spec, 0, Target::ATTENTION, 2, 2.0, 1).unwrap();
    peft::export(&adapter, spec, &facts, false).unwrap();
    file.write(&path).unwrap();
    let import = ["model", "import", path.to_str().unwrap()];
    let first = coel_at(&data, [&import[..], &["--name", "mine", "--wait"]].concat()).await;
    coel_at(&data, ["model", "alias", "daily", "mine"]).await.printed();
    coel_at(&data, ["model", "load", "mine", "--pin"]).await.printed();
    coel_at(&data, ["adapter", "import", facts.to_str().unwrap()]).await.printed();
    let ask = async |model: &str| {
        let body = json!({"model": model, "messages": [{"role": "user", "content": QUESTION}], "max_tokens": 4});
        let (code, reply) = post(&url, body.to_string()).await;
        assert_eq!(code, 200, "{model}: {reply}");
    };

    // One weight changes, and a longer header moves all the others.
    file.tensors.iter_mut().find(|tensor| tensor.shape.len() == 3).unwrap().bytes[0] ^= 1;
    file.metadata.insert("general.description", "corrected ".repeat(20).as_str());
    for path in [&path, &other] {
        std::fs::write(path, file.to_bytes()).unwrap();
    }
    coel_at(&data, ["model", "import", other.to_str().unwrap(), "--name", "mine"]).await.refused(1, &["another name"]);
    std::fs::remove_file(other).unwrap();
    let is_done = Cell::new(false);
    let keep_asking = async |model| {
        while !is_done.get() {
            ask(model).await;
        }
        ask(model).await;
    };
    let update = async {
        let second = coel_at(&data, import).await;
        assert_ne!(second.printed(), first.printed());
        until(&mut mesh, 0, "the new version serves", |it| it.models.len() == 1 && it.readiness.ready).await;
        is_done.set(true);
    };
    tokio::join!(keep_asking("daily"), keep_asking("mine:facts"), update);
    let models: Value = serde_json::from_str(coel_at(&data, ["model", "ls", "--json"]).await.printed()).unwrap();
    assert_eq!(json!([models[0]["name"], models[0]["pinned"], models[0]["default"]]), json!(["mine", true, true]));

    let unlike = concat!(env!("CARGO_MANIFEST_DIR"), "/../model/tests/gguf/granite-moe.gguf");
    std::fs::copy(unlike, &path).unwrap();
    coel_at(&data, import).await.refused(1, &["'mine' was not updated", "adapters (facts)"]);
    assert!(coel_at(&data, ["adapter", "ls"]).await.printed().contains("facts"));
}
