//! A node's ledger against the operating system's reading.

use coel_os::process::data_bytes;
use coel_testnet::cluster::node::Node;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::support::{Copy, MODEL, coel_at, eventually, json_at, lone_node, post, turn};

const MIB: u64 = 1 << 20;

/// The bundled model with as many merges as the largest published tokenizers. Repeating one keeps its vocabulary.
fn model_with_many_merges() -> Copy {
    let model = Copy::new();
    model.edit("tokenizer.json", |tokenizer| {
        let merges = tokenizer["model"]["merges"].as_array_mut().unwrap();
        let last = merges.last().unwrap().clone();
        merges.resize(500_000, last);
    });
    model
}

async fn own_status(node: &Node) -> Value {
    let status = json_at(&node.data(), "status").await;
    status["own"].clone()
}

async fn tokenizer_bytes(node: &Node) -> u64 {
    own_status(node).await["memory_by_use"]["tokenizers"].as_u64().unwrap()
}

async fn complete(node: &Node) -> Value {
    let body = json!({ "prompt": "The story of the", "max_tokens": 4, "temperature": 0 });
    let (code, reply) = post(&format!("{}/v1/completions", node.api().unwrap()), body.to_string()).await;
    assert_eq!(code, 200, "{reply}");
    reply["choices"][0]["text"].clone()
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn an_unloaded_model_frees_its_tokenizer_and_status_matches_the_system() {
    let _turn = turn().await;
    let model = model_with_many_merges();
    let mesh = lone_node().await;
    let node = &mesh.nodes()[0];
    coel_at(&node.data(), ["model", "import", model.dir().to_str().unwrap()]).await.printed();
    let text = complete(node).await;
    let built_bytes = tokenizer_bytes(node).await;

    coel_at(&node.data(), ["model", "unload", MODEL]).await.printed();
    eventually(async || tokenizer_bytes(node).await <= built_bytes / 2).await;
    let own = own_status(node).await;
    let shown_bytes = own["memory_total_bytes"].as_u64().unwrap() + own["data_before_bytes"].as_u64().unwrap();
    let measured_bytes = data_bytes(node.pid().unwrap()).unwrap();
    assert!(measured_bytes <= shown_bytes + 50 * MIB, "{measured_bytes}: {own}");
    assert_eq!(complete(node).await, text);
}

#[tokio::test]
async fn status_counts_the_memory_that_the_system_measures_during_an_upload() {
    const SENT: u64 = 40 * MIB;
    let _turn = turn().await;
    let mesh = lone_node().await;
    let node = &mesh.nodes()[0];
    let measured = || data_bytes(node.pid().unwrap()).unwrap();
    let counted = async || own_status(node).await["memory_total_bytes"].as_u64().unwrap();
    let counted_before = counted().await;
    let measured_before = measured();

    let host = node.api().unwrap().replace("http://", "");
    let mut upload = TcpStream::connect(&host).await.unwrap();
    let headers = format!("Host: {host}\r\nContent-Type: application/json\r\nContent-Length: {}", SENT + MIB);
    let prompt = "a".repeat(SENT as usize);
    let unfinished = format!("POST /v1/completions HTTP/1.1\r\n{headers}\r\n\r\n{{\"prompt\":\"{prompt}");
    upload.write_all(unfinished.as_bytes()).await.unwrap();
    eventually(async || measured() >= measured_before + SENT / 2).await;
    let growth = measured().saturating_sub(measured_before);
    assert!(counted().await >= counted_before + growth, "{growth}");

    drop(upload);
    eventually(async || counted().await <= counted_before).await;
}
