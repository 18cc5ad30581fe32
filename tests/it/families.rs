//! Tests model families that keep more state than a KV cache, on real nodes. Both splits must give the same tokens as
//! one node, including after a prefix cache hit and a node failure.

use std::{
    fs,
    path::{Path, PathBuf},
};

use coel_common::{CHUNK_ROWS, footprint::Footprint};
use coel_model::text::{chat::Message, model::TextModel};
use coel_store::{Precision, Split};
use coel_testnet::{
    Shares,
    cluster::{
        client::Client,
        layout::Route,
        mesh::Mesh,
        node::Start,
        stages::{self, Goal, MODEL, spec},
    },
};
use coel_weights::checkpoint::Checkpoint;
use serde_json::{Value, json};

use crate::stages::assert_same;
use crate::support::{setting, turn};

const KV_TOKENS: usize = 2048;
/// Attempts at killing a node while a request is still running.
const ATTEMPTS: usize = 5;

/// A copy of a family's tiny checkpoint, with a longer context.
pub fn model(folder: &Path, family: &str) -> PathBuf {
    let (families, copy) = (Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/tests/families"), folder.join(MODEL));
    coel_testnet::faults::fault::copy(&families.join(family), &copy, None).unwrap();
    let mut config: Value = serde_json::from_slice(&fs::read(copy.join("config.json")).unwrap()).unwrap();
    let text = if config.get("text_config").is_some() { &mut config["text_config"] } else { &mut config };
    text["max_position_embeddings"] = KV_TOKENS.into();
    fs::write(copy.join("config.json"), config.to_string()).unwrap();
    copy
}

async fn mesh(model: &Path, shares: &Shares, split: Split, memory: &[u64], goal: Goal) -> (Mesh, Client) {
    let nodes = ["a", "b"].into_iter().zip(memory).map(|(name, bytes)| spec(name, *bytes, shares));
    let (mesh, _) = crate::stages::mesh(model, split, nodes.collect(), goal.at_once()).await;
    let client = Client::of(&mesh.nodes()[0]).unwrap();
    (mesh, client)
}

/// A prompt of 400 tokens, of which those from `shared` on depend on `salt`.
fn request(shared: u32, salt: u32, max_tokens: usize) -> Value {
    let prompt = (0..400).map(|at| 3 + (at * at * 7 + at * 13 + if at < shared { 0 } else { salt }) % 250);
    json!({
        "model": MODEL, "prompt": Vec::from_iter(prompt), "max_tokens": max_tokens, "temperature": 0.9, "seed": 3,
        "ignore_eos": true, "logprobs": 2,
    })
}

/// The default family has recurrent layers, several residual streams, an indexer and n-grams.
#[tokio::test]
async fn both_splits_reply_like_one_node_and_survive_a_kill() {
    check_family(&setting::<String>("COEL_FAMILY").unwrap_or_else(|| "qwen4-exp".into())).await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn compressed_attention_and_hash_routing_work_in_both_splits() {
    check_family("deepseek-v4").await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn other_families_work_in_both_splits() {
    // The last layer of qwen4-exp-text has n-gram embeddings, so a later stage needs token ids wherever the model is
    // split.
    for family in [
        "qwen4-exp-text",
        "qwen3_5-moe",
        "qwen3_5",
        "qwen3-next",
        "qwen3-vl-moe",
        "kimi-k25",
        "minimax-m2",
        "qwen4",
        "qwen4-moe",
    ] {
        check_family(family).await;
    }
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn mamba_and_indexed_latent_attention_work_in_both_splits() {
    for family in ["nemotron-h", "nemotron-h-latent", "deepseek-v32", "glm5-next", "glm-moe-dsa"] {
        check_family(family).await;
    }
}

/// If an n-gram table's file changes, the engine refuses to read the table until it is loaded again.
#[tokio::test]
#[cfg_attr(windows, ignore = "changes a file that a node has mapped")]
async fn a_node_restarts_its_engines_after_a_table_read_error() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let model = model(folder.path(), "qwen4-exp");
    let shares = Shares::of(&model, Precision::Exact, KV_TOKENS).unwrap();
    let (mesh, client) = mesh(&model, &shares, Split::Auto, &[shares.whole()], Goal::SERVING).await;
    let expected = client.complete(request(0, 0, 8)).await.unwrap();
    fs::File::open(model.join("model.safetensors")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    let reply = client.complete(request(0, 0, 8)).await;
    let log = fs::read_to_string(mesh.nodes()[0].log()).unwrap();
    assert_eq!(log.matches("an n-gram table has changed").count(), 1, "{log}");
    assert_same(&reply.expect("the request waits for the restart"), &expected);

    // Damaged checksums are no damaged table. The reader writes them again.
    let sums = fs::read_dir(mesh.nodes()[0].data().join("sums")).unwrap();
    let sums = Vec::from_iter(sums.map(|file| file.unwrap().path()));
    for file in &sums {
        fs::write(file, "damaged").unwrap();
    }
    assert_same(&client.complete(request(0, 0, 8)).await.unwrap(), &expected);
    assert!(sums.iter().any(|file| fs::read(file).unwrap() != b"damaged"));
}

/// No earlier prompt ended or diverged at these positions, so each stage must find them from the chat template.
#[tokio::test]
async fn a_chat_resumes_after_its_system_prompt_and_its_last_user_message() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let model = model(folder.path(), "qwen4-exp");
    let template = include_str!("../../model/weights/src/gguf/ollama/qwen3_5.jinja");
    fs::write(model.join("chat_template.jinja"), template).unwrap();
    let text = TextModel::open(&Checkpoint::open(&model).unwrap()).unwrap();
    // Each digit is one token.
    let bodies = [["1", "2"], ["1", "3"], ["4", "2"]].map(|[user, reply]| {
        let messages = [("system", "0".repeat(340)), ("user", user.repeat(150)), ("assistant", reply.repeat(400))];
        let messages = Vec::from(messages.map(|(role, content)| Message::new(role, content)));
        let mut body = request(0, 0, 8);
        body["prompt"] = json!(text.chat_prompt(&messages.into()).unwrap());
        body
    });
    let shares = Shares::of(&model, Precision::Exact, KV_TOKENS).unwrap();
    let (_alone, alone) = mesh(&model, &shares, Split::Auto, &[shares.whole()], Goal::SERVING).await;
    let (_staged, staged) = mesh(&model, &shares, Split::Layers, &[stage_bytes(&shares); 2], Goal::STAGED).await;
    for (body, cached) in bodies.into_iter().zip([0, 480, 352]) {
        let (whole, split) = (alone.complete(body.clone()).await.unwrap(), staged.complete(body).await.unwrap());
        assert_same(&split, &whole);
        assert_eq!(whole.cached_tokens(), cached);
        // Stages may resume one page earlier, because they do not split a chunk after its first page.
        assert!(split.cached_tokens() + 32 >= cached, "{}", split.usage);
    }
}

/// The memory for one of two stages. The planner gives every stage the buffers of the model's widest layer.
pub fn stage_bytes(shares: &Shares) -> u64 {
    shares.stage(2) + Footprint::of(shares.sizes.spec()).buffer_bytes(CHUNK_ROWS).saturating_sub(shares.entry())
}

async fn check_family(family: &str) {
    let _turn = turn().await;
    println!("checking {family}");
    let folder = tempfile::tempdir().unwrap();
    let model = model(folder.path(), family);
    let shares = Shares::of(&model, Precision::Exact, KV_TOKENS).unwrap();
    let bodies = [request(397, 0, 8), request(397, 1, 8), request(0, 2, 600)];
    let mut expected = Vec::new();
    {
        let (_mesh, alone) = mesh(&model, &shares, Split::Auto, &[shares.whole()], Goal::SERVING).await;
        // Send the requests in reverse order. Two of them share a prefix, so the one that hits the prefix cache here
        // misses it in the split meshes, and vice versa.
        for body in bodies.iter().rev() {
            expected.insert(0, alone.complete(body.clone()).await.unwrap());
        }
    }
    let check = async |split, bytes, goal: Goal| {
        let (mut mesh, client) = mesh(&model, &shares, split, &[bytes; 2], goal).await;
        for (index, cached) in [0, 384].into_iter().enumerate() {
            let reply = client.complete(bodies[index].clone()).await.unwrap();
            assert_same(&reply, &expected[index]);
            let stages = Route::of_usage(&reply.usage).0.len();
            assert_eq!((reply.cached_tokens(), stages), (cached, goal.stages.max(1)), "{split:?}: {}", reply.usage);
        }
        for attempt in 1.. {
            let mut reply = client.start(bodies[2].clone());
            assert!(reply.receives(2).await);
            mesh.node(1).kill();
            // Every token needs layers or experts of the killed node, so a request that is still running was
            // interrupted by the kill.
            mesh.node(1).start(&Start::Again).await.unwrap();
            let was_running = !reply.has_ended();
            assert_same(&reply.finish().await.unwrap(), &expected[2]);
            if was_running {
                break;
            }
            assert!(attempt < ATTEMPTS, "{split:?}: no kill interrupted the request");
            stages::wait_for(&mut mesh, goal.at_once()).await.unwrap();
        }
    };
    let by_experts = async {
        if shares.sizes.spec().experts().next().is_some() {
            check(Split::Experts, shares.percent(70), Goal::SERVING).await;
        }
    };
    tokio::join!(check(Split::Layers, stage_bytes(&shares), Goal::STAGED), by_experts);
}
