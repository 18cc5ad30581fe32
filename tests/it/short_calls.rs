//! The cost of decode's expert calls between real nodes, in wakeups and bytes.

use coel_store::{Precision, Split};
use coel_testnet::Shares;
use coel_testnet::cluster::client::Client;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::NodeSpec;
use coel_testnet::cluster::stages::{self, Goal, MODEL};
use coel_testnet::progress::Progress;
use coel_weights::checkpoint::Checkpoint;
use coel_weights::packed::Encoding;
use serde_json::json;

use crate::support::{fixture, guarded, launcher, turn};

const TOKENS: u64 = 100;

/// The times that the mesh threads of all nodes have gone to sleep.
fn mesh_sleeps(mesh: &Mesh) -> u64 {
    let of_thread = |thread: std::fs::DirEntry| {
        let status = std::fs::read_to_string(thread.path().join("status")).ok()?;
        let field = |name: &str| status.lines().find_map(|line| Some(line.strip_prefix(name)?.trim()));
        field("voluntary_ctxt_switches:").filter(|_| field("Name:") == Some("coel-mesh"))?.parse::<u64>().ok()
    };
    let pids = mesh.nodes().iter().map(|node| node.pid().unwrap());
    pids.flat_map(|pid| std::fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten()).filter_map(of_thread).sum()
}

#[tokio::test]
async fn calls_to_gguf_experts_carry_int8_rows_and_wake_no_mesh_thread() {
    let _turn = turn().await;
    let mut mesh = Mesh::new(launcher().with_split(Split::Experts)).unwrap();
    let file = mesh.folder().join("tiny.gguf");
    let encoding =
        |name: &str, shape: &[usize]| (shape.len() > 1 && !name.contains("ffn_gate_inp")).then_some(Encoding::Q4_0);
    Checkpoint::open(&fixture()).unwrap().to_gguf(encoding).unwrap().write(&file).unwrap();
    let shares = Shares::of(&file, Precision::Exact, 256).unwrap();
    // With drafts, a token would make fewer calls.
    let node = |name, memory_bytes| NodeSpec {
        flags: vec!["--speculate".into(), "off".into()],
        ..stages::spec(name, memory_bytes, &shares)
    };
    mesh.add(node("home", shares.percent(1))).unwrap();
    mesh.add(node("host", shares.whole())).unwrap();
    stages::assemble(&mut mesh, &file, Goal::SERVING.at_once(), &mut Progress::new()).await.unwrap();

    let client = Client::of(&mesh.nodes()[0]).unwrap();
    let body = json!({"model": MODEL, "prompt": "The", "max_tokens": TOKENS, "temperature": 0, "ignore_eos": true});
    let calls = TOKENS * shares.layers() as u64;
    // On multiplexed streams, which the first calls take, each wakes the mesh threads four times.
    let until_quiet = async {
        loop {
            let before = mesh_sleeps(&mesh);
            let reply = client.complete(body.clone()).await.unwrap();
            if mesh_sleeps(&mesh).saturating_sub(before) < calls / 2 {
                return reply;
            }
        }
    };
    let reply = guarded(until_quiet).await;
    let alone = Client::of(&mesh.nodes()[1]).unwrap().complete(body.clone()).await.unwrap();
    assert_eq!(reply.text, alone.text);

    // A value takes 9 bits as int8, about 24 in a sum, and 32 as f32.
    let metrics = client.metrics().await.unwrap();
    let sent = metrics.get("coel_expert_calls_sent_bytes_total").unwrap();
    let received = metrics.get("coel_expert_calls_received_bytes_total").unwrap();
    assert!(sent > 256.0 * calls as f64 && sent < 0.6 * received, "{sent} bytes out, {received} back");
}
