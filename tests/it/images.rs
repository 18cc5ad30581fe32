//! Chats with images give the same tokens on one node, in both splits, from the prefix cache and across failures. Each
//! image is encoded once, and another image never hits its cached pages.

use std::fs;
use std::path::{Path, PathBuf};

use coel_image::test_png;
use coel_store::Split;
use coel_testnet::cluster::client::Client;
use coel_testnet::cluster::layout::Route;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::Start;
use coel_testnet::cluster::stages::{self, Goal, MODEL, spec};
use data_encoding::BASE64;
use serde_json::{Value, json};

use crate::stages::{ATTEMPTS, assert_same, client, compare, mesh, shares};
use crate::support::{eventually, turn};

/// Enough for a tiny model and its tower.
const MEMORY_BYTES: u64 = 256 << 20;
const PAGE_TOKENS: u64 = 32;

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/tests/vision").join(name)
}

fn image(file: &[u8]) -> Value {
    json!({"type": "image_url", "image_url": {"url": format!("data:image/png;base64,{}", BASE64.encode(file))}})
}

fn request(content: Value, max_tokens: usize) -> Value {
    json!({
        "model": MODEL, "messages": [{"role": "user", "content": content}], "max_tokens": max_tokens, "temperature": 0,
        "ignore_eos": true, "logprobs": true, "top_logprobs": 2,
    })
}

/// A question about an image that starts within the second page. All of these have the same tokens.
fn question(seed: u8, max_tokens: usize) -> Value {
    // Each digit is one token.
    let text = |digits: usize| json!({"type": "text", "text": "0123456789".repeat(digits / 10)});
    request(json!([text(40), image(&test_png(90, 60, seed)), text(250)]), max_tokens)
}

/// Continues a chat with a tool call whose result is an image.
fn next_turn(mut body: Value, seed: u8) -> Value {
    let call = json!({"id": "1", "type": "function", "function": {"name": "look", "arguments": "{}"}});
    body["messages"].as_array_mut().unwrap().extend([
        json!({"role": "assistant", "tool_calls": [call]}),
        json!({"role": "tool", "tool_call_id": "1", "content": [image(&test_png(50, 70, seed))]}),
    ]);
    body
}

async fn start(model: &Path, split: Split, memory: &[u64], goal: Goal) -> Mesh {
    let shares = shares(model);
    let nodes = memory.iter().zip('a'..).map(|(bytes, name)| spec(&name.to_string(), *bytes, &shares));
    mesh(model, split, nodes.collect(), goal).await.0
}

/// One node that does not speculate, and whose reply to the reference chat is that of transformers.
async fn alone(family: &str) -> (Mesh, Client) {
    let mut node = spec("alone", MEMORY_BYTES, &shares(&path(family)));
    node.flags.push("--speculate=off".into());
    let (mesh, _) = mesh(&path(family), Split::Auto, vec![node], Goal::SERVING.at_once()).await;
    let read = |name: &str| fs::read(path(name)).unwrap();
    let reference: Value = serde_json::from_slice(&read(&format!("references/{family}.json"))).unwrap();
    let (mut content, len) =
        (reference["messages"][0]["content"].clone(), |key| reference[key].as_array().unwrap().len());
    content[1] = image(&read("first.png"));
    content[3] = image(&read("second.png"));
    let client = client(&mesh, 0);
    let reply = client.complete(request(content, len("greedy"))).await.unwrap();
    assert_eq!(reply.usage["prompt_tokens"], len("tokens"), "{family}");
    assert_eq!(reply.text.trim(), reference["reply"].as_str().unwrap().trim(), "{family}");
    (mesh, client)
}

async fn total(mesh: &Mesh, metric: &str) -> u64 {
    let mut total = 0;
    for node in 0..mesh.nodes().len() {
        total += client(mesh, node).metrics().await.unwrap().get(metric).unwrap() as u64;
    }
    total
}

async fn encoded(mesh: &Mesh) -> u64 {
    total(mesh, "coel_images_encoded_total").await
}

/// Compares replies through `entry` with those of `alone`. The images are those of `seed` and the next two.
async fn check_chat(mesh: &Mesh, entry: usize, alone: &Client, seed: u8) -> Value {
    let (entry, before) = (client(mesh, entry), encoded(mesh).await);
    // `alone` gets the turns in the opposite order, so that it computes what the mesh finds in its cache.
    let second = next_turn(question(seed, 8), seed + 1);
    let expected = alone.complete(second.clone()).await.unwrap();
    let first = compare(&entry, alone, question(seed, 8)).await;
    let reply = entry.complete(second).await.unwrap();
    assert_same(&reply, &expected);
    assert!(reply.cached_tokens() >= 9 * PAGE_TOKENS, "{}", reply.usage);
    assert_eq!(encoded(mesh).await, before + 2);

    let other = compare(&entry, alone, question(seed + 2, 8)).await;
    assert_eq!(other.usage["prompt_tokens"], first.usage["prompt_tokens"]);
    assert!(other.cached_tokens() <= PAGE_TOKENS && other.tokens != first.tokens, "{}", other.usage);

    // Damage within the pixel data is found only by the node that encodes the image.
    let [whole, mut file] = [seed; 2].map(|seed| test_png(90, 60, seed));
    file[60..100].fill(0xff);
    let damaged = request(json!([image(&whole), image(&file)]), 8);
    let error = format!("{:#}", entry.complete(damaged.clone()).await.unwrap_err());
    assert!(error.contains("image 2 of 2"), "{error}");
    // It does not fail the next turn.
    compare(&entry, alone, next_turn(damaged, seed)).await;
    first.usage
}

/// Kills the other of two nodes during a reply.
async fn check_kill(mesh: &mut Mesh, entry: usize, alone: &Client, goal: Goal) {
    let mut body = question(100 + entry as u8, 600);
    // Without the disk cache, a restarted stage has to compute the image's positions again.
    body["cache_disk"] = false.into();
    let expected = alone.complete(body.clone()).await.unwrap();
    for attempt in 1.. {
        let mut reply = client(mesh, entry).start(body.clone());
        assert!(reply.receives(2).await);
        mesh.node(1 - entry).kill();
        mesh.node(1 - entry).start(&Start::Again).await.unwrap();
        let was_running = !reply.has_ended();
        assert_same(&reply.finish().await.unwrap(), &expected);
        stages::wait_for(mesh, goal).await.unwrap();
        if was_running {
            break;
        }
        assert!(attempt < ATTEMPTS, "no kill interrupted the request");
    }
}

/// Restarts all nodes, and continues the chat of `seed` from their disks.
async fn check_disk(mesh: &mut Mesh, alone: &Client, seed: u8, goal: Goal) {
    for node in 0..mesh.nodes().len() {
        assert!(mesh.node(node).stop().await);
    }
    for node in 0..mesh.nodes().len() {
        mesh.node(node).start(&Start::Again).await.unwrap();
    }
    stages::wait_for(mesh, goal).await.unwrap();
    let other = compare(&client(mesh, 0), alone, question(200, 8)).await;
    assert!(other.cached_tokens() <= PAGE_TOKENS, "{}", other.usage);
    let reply = compare(&client(mesh, 0), alone, next_turn(question(seed, 8), 200)).await;
    assert!(reply.usage["coel"]["cached_tokens_disk"].as_u64() >= Some(8 * PAGE_TOKENS), "{}", reply.usage);
    assert_eq!(encoded(mesh).await, 2, "only the new images are encoded");
}

/// Two stages, which have passed [`check_chat`] with either node as the entry.
async fn staged(family: &str) -> (Mesh, (Mesh, Client)) {
    let model = path(family);
    let (mesh, alone) =
        tokio::join!(start(&model, Split::Layers, &[MEMORY_BYTES; 2], Goal::STAGED.at_once()), alone(family));
    for entry in 0..2 {
        let usage = check_chat(&mesh, entry, &alone.1, 10 * entry as u8).await;
        assert_eq!(Route::of_usage(&usage).0.len(), 2, "{usage}");
    }
    (mesh, alone)
}

/// This family has M-RoPE, and deepstack rows that reach beyond the first stage.
#[tokio::test]
async fn stages_see_images_like_one_node_and_cache_them_in_memory_and_on_disk() {
    let _turn = turn().await;
    let (mut mesh, (_alone, alone)) = staged("qwen3-vl-moe").await;
    let reply = compare(&client(&mesh, 0), &alone, question(0, 200)).await;
    assert!(reply.usage["coel"]["accepted_tokens"].as_u64() > Some(0), "{}", reply.usage);
    // At least one of these prompts has a cached prefix that ends inside its image, whose rows another entry node lacks.
    for digits in [40, 51, 62] {
        let text = json!({"type": "text", "text": "7".repeat(digits)});
        let (body, before) = (request(json!([text, image(&test_png(90, 60, digits as u8))]), 1), encoded(&mesh).await);
        for entry in 0..2 {
            compare(&client(&mesh, entry), &alone, body.clone()).await;
        }
        assert_eq!(encoded(&mesh).await, before + 1);
    }
    check_disk(&mut mesh, &alone, 0, Goal::STAGED.at_once()).await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn every_family_survives_a_restart_and_the_loss_of_either_stage() {
    for family in ["qwen3.5-moe", "gemma4", "idefics3", "qwen3-vl", "qwen4-exp"] {
        let _turn = turn().await;
        println!("checking {family}");
        let ((mut mesh, (_alone, alone)), goal) = (staged(family).await, Goal::STAGED.at_once());
        check_disk(&mut mesh, &alone, 0, goal).await;
        for entry in 0..2 {
            check_kill(&mut mesh, entry, &alone, goal).await;
        }
    }
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_node_with_remote_experts_and_a_remote_tower_replies_like_one_node() {
    let _turn = turn().await;
    let (model, goal) = (path("qwen3.5-moe"), Goal::SERVING.at_once());
    let memory = [shares(&model).percent(50), MEMORY_BYTES];
    let (mut mesh, (_alone, alone)) = tokio::join!(start(&model, Split::Experts, &memory, goal), alone("qwen3.5-moe"));
    let usage = check_chat(&mesh, 0, &alone, 0).await;
    assert!(usage["coel"]["rows_remote"].as_u64() > Some(0), "{usage}");
    check_disk(&mut mesh, &alone, 0, goal).await;
    check_kill(&mut mesh, 0, &alone, goal).await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_standby_takes_over_a_bidirectional_image_without_encoding_it() {
    const ENTRY: usize = 4;
    let _turn = turn().await;
    let (model, mut memory) = (path("gemma4"), [MEMORY_BYTES; 5]);
    memory[ENTRY] = shares(&model).entry();
    let (mut mesh, (_alone, alone)) =
        tokio::join!(start(&model, Split::Layers, &memory, Goal::REPLICATED), alone("gemma4"));
    let entry = client(&mesh, ENTRY);
    let primed = async || entry.metrics().await.unwrap().get("coel_stage_positions_primed_total").unwrap();
    for attempt in 1.. {
        let (body, before, primed_before) = (question(attempt as u8, 1500), encoded(&mesh).await, primed().await);
        let expected = alone.complete(body.clone()).await.unwrap();
        let route = Route::of_usage(&entry.complete(question(attempt as u8, 1)).await.unwrap().usage);
        let (first, reply) = (mesh.index_of(&route.0[0].node).unwrap(), entry.start(body));
        eventually(async || primed().await >= primed_before + 512.0 || reply.has_ended()).await;
        assert_eq!(encoded(&mesh).await, before + 1);
        mesh.node(first).kill();
        let reply = reply.finish().await.unwrap();
        assert_same(&reply, &expected);
        if reply.failovers() > 0 {
            break;
        }
        assert!(attempt < ATTEMPTS, "no kill interrupted the request: {}", reply.usage);
        mesh.node(first).start(&Start::Again).await.unwrap();
        stages::wait_for(&mut mesh, Goal::REPLICATED).await.unwrap();
    }
}

/// The draft model gets an image's placeholders without their rows, and its positions differ under M-RoPE.
#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_draft_model_does_not_change_a_reply_about_images() {
    let _turn = turn().await;
    let model = path("qwen3-vl-moe");
    let mut node = spec("a", MEMORY_BYTES, &shares(&model));
    node.flags.extend(["--draft".into(), model.clone().into()]);
    let ((mesh, _), (_alone, alone)) =
        tokio::join!(mesh(&model, Split::Auto, vec![node], Goal::SERVING.at_once()), alone("qwen3-vl-moe"));
    let mut drafted = 0;
    for body in [question(0, 40), next_turn(question(0, 40), 1)] {
        drafted += compare(&client(&mesh, 0), &alone, body).await.usage["coel"]["drafted_tokens"].as_u64().unwrap_or(0);
    }
    assert!(drafted > 0);
    assert_eq!(encoded(&mesh).await, 2);
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn gemma_sees_all_280_tokens_of_an_image_alone_and_in_stages() {
    let _turn = turn().await;
    let model = tempfile::tempdir().unwrap();
    for file in fs::read_dir(path("gemma4")).unwrap().map(Result::unwrap) {
        fs::copy(file.path(), model.path().join(file.file_name())).unwrap();
    }
    // The default is the published processor's budget.
    fs::remove_file(model.path().join("processor_config.json")).unwrap();
    let (mesh, alone) = tokio::join!(
        start(model.path(), Split::Layers, &[MEMORY_BYTES; 2], Goal::STAGED.at_once()),
        start(model.path(), Split::Auto, &[MEMORY_BYTES], Goal::SERVING.at_once()),
    );
    let (entry, alone) = (client(&mesh, 0), client(&alone, 0));
    // Both images start beyond the sliding window, and at least one of them overlaps ten pages.
    for digits in [100, 116] {
        let text = json!({"type": "text", "text": "7".repeat(digits)});
        let without = alone.complete(request(json!([text]), 1)).await.unwrap().usage["prompt_tokens"].as_u64().unwrap();
        let reply = compare(&entry, &alone, request(json!([text, image(&test_png(120, 84, 0))]), 4)).await;
        assert_eq!(reply.usage["prompt_tokens"], without + 280 + 2, "an image has a marker at each end");
    }
}
