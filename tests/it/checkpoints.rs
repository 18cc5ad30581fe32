//! A checkpoint's extra tokenizer and chat template files reach every node without changing the model's id.

use std::fs;
use std::path::PathBuf;

use coel_api::service::ModelInfo;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::Start;
use serde_json::json;

use crate::support::{Copy, MODEL, add_members, coel_at, fixture, guarded, lone_node, post, spec, turn, until};

const EXTRA_FILES: [(&str, &str); 2] = [
    ("special_tokens_map.json", r#"{"sep_token": "<|im_end|>"}"#),
    ("additional_chat_templates/rag.jinja", "{% for document in documents %}{{ sep_token }}{% endfor %}"),
];

async fn import(mesh: &Mesh, dir: PathBuf) -> Result<ModelInfo, String> {
    let imported = guarded(mesh.nodes()[0].import(dir, Some(MODEL))).await;
    imported.map_err(|error| format!("{error:#}"))
}

/// Counts the prompt tokens of a chat that needs both extra files. Each of its three documents renders as one token.
/// `None` if it is refused.
async fn prompt_tokens(mesh: &mut Mesh, index: usize) -> Option<u64> {
    until(mesh, index, "service", |status| status.readiness.ready).await;
    let body = json!({"messages": [{"role": "user", "content": "Hi"}], "max_tokens": 1, "chat_template": "rag",
        "documents": [{"text": "a"}, {"text": "b"}, {"text": "c"}]});
    let url = format!("{}/v1/chat/completions", mesh.nodes()[index].api().unwrap());
    post(&url, body.to_string()).await.1["usage"]["prompt_tokens"].as_u64()
}

#[tokio::test]
async fn extra_files_reach_every_node_and_keep_the_models_id() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    let broken = Copy::new();
    fs::write(broken.dir().join("chat_template.jinja"), "{{ messages | unheard_of }}").unwrap();
    let refusal = import(&mesh, broken.dir()).await.unwrap_err();
    assert!(refusal.contains("cannot render any trial chat") && refusal.contains("unheard_of"), "{refusal}");

    let without = import(&mesh, fixture()).await.unwrap();
    assert_eq!(prompt_tokens(&mut mesh, 0).await, None);
    let copy = Copy::new();
    fs::create_dir(copy.dir().join("additional_chat_templates")).unwrap();
    for (name, text) in EXTRA_FILES {
        fs::write(copy.dir().join(name), text).unwrap();
    }
    assert_eq!(import(&mesh, copy.dir()).await.unwrap(), without);
    assert_eq!(prompt_tokens(&mut mesh, 0).await, Some(3), "after importing again");

    let data = mesh.nodes()[0].data();
    let other = Copy::new();
    let tuned = other.dir().with_file_name("tuned");
    fs::rename(other.dir(), &tuned).unwrap();
    fs::write(tuned.join("special_tokens_map.json"), "{}").unwrap();
    coel_at(&data, ["model", "import", tuned.to_str().unwrap()]).await.printed();
    coel_at(&data, ["rm", "tuned"]).await.printed();
    assert_eq!(prompt_tokens(&mut mesh, 0).await, Some(3), "after importing other files");

    mesh.node(0).stop().await;
    fs::rename(data.join("log"), data.join("lost")).unwrap();
    mesh.node(0).start(&Start::New).await.unwrap();
    coel_at(&data, ["model", "restore", "--name", MODEL]).await.printed();
    assert_eq!(prompt_tokens(&mut mesh, 0).await, Some(3), "after a restore");

    add_members(&mut mesh, [spec("b")]).await;
    assert_eq!(prompt_tokens(&mut mesh, 1).await, Some(3), "on a node that joined later");

    let exported = mesh.folder().join("exported");
    coel_at(&mesh.nodes()[1].data(), ["weights".as_ref(), "export".as_ref(), exported.as_os_str()]).await.printed();
    for (name, text) in EXTRA_FILES {
        assert_eq!(fs::read_to_string(exported.join(name)).unwrap(), text);
    }
    mesh.shut_down().await;
}
