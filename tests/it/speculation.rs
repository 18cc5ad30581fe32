//! Speculative decoding, which is on by default, does not change replies: in both splits, with offload, across a
//! failover and with a draft model.

use coel_store::{Precision, Split};
use coel_testnet::ask::Transcript;
use coel_testnet::cluster::client::Client;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::Start;
use coel_testnet::cluster::stages::{self, Goal, spec};
use serde_json::{Value, json};

use crate::stages::{ATTEMPTS, alone, assert_same, client, compare, mesh, shares};
use crate::support::{Copy, coel, coel_at, exclusive_turn, fixture, has_namespaces, testnet, turn};

/// A prompt that the bundled model continues by repeating one line. Prompt lookup drafts well for greedy decoding, and
/// badly for sampling.
const STORY: &str = "The story of the world,\nAnd, in the time of the world's son,\nAnd, in the sun of the sun of the sun\n\
                     Of the sun of the sun of the sun\nOf";
/// A prompt whose continuation is predictable for a draft model, but not for prompt lookup.
const CODE: &str = "def __init";

fn request(max_tokens: usize, changes: Value) -> Value {
    let mut body =
        json!({"prompt": STORY, "max_tokens": max_tokens, "temperature": 0, "ignore_eos": true, "logprobs": 2});
    body.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    body
}

/// Drafted and accepted tokens.
fn drafts(record: &Value) -> [u64; 2] {
    ["drafted_tokens", "accepted_tokens"].map(|name| record[name].as_u64().unwrap())
}

async fn counted(client: &Client) -> [u64; 2] {
    let metrics = client.metrics().await.unwrap();
    ["drafted", "accepted"].map(|name| metrics.get(&format!("coel_tokens_{name}_total")).unwrap() as u64)
}

/// Like [`compare`], but also checks that the usage record excludes the rows of rejected drafts.
async fn compare_rows(node: &Client, alone: &Client, body: Value) -> Transcript {
    let (reply, expected) = tokio::try_join!(node.complete(body.clone()), alone.complete(body)).unwrap();
    assert_same(&reply, &expected);
    let rows = |usage: &Value| usage["rows_local"].as_u64().unwrap() + usage["rows_remote"].as_u64().unwrap();
    assert_eq!(rows(&reply.usage["coel"]), rows(&expected.usage["coel"]), "{}\n{}", reply.usage, expected.usage);
    reply
}

/// Compares the replies, usage and metrics of a fresh speculating node with those of `alone`, which does not speculate.
async fn check(node: &Client, alone: &Client) {
    let reply = compare_rows(node, alone, request(80, json!({}))).await;
    let [drafted, accepted] = drafts(&reply.usage["coel"]);
    assert!(0 < accepted && accepted <= drafted, "{}", reply.usage);
    assert_eq!([counted(node).await, counted(alone).await], [[drafted, accepted], [0, 0]]);

    let follow_up = request(8, json!({"prompt": format!("{STORY}{}", reply.text)}));
    let reply = compare(node, alone, follow_up).await;
    assert!(reply.cached_tokens() >= 96, "accepted rows enter the prefix cache: {}", reply.usage);

    let schema =
        json!({"type": "array", "items": {"enum": ["the sun of the sun", "the sun of the king"]}, "minItems": 8});
    let bodies = [
        request(48, json!({"temperature": 0.6, "top_p": 0.9, "seed": 7})),
        request(48, json!({"frequency_penalty": 0.1, "repetition_penalty": 1.05})),
        request(48, json!({"stop": ["\nOf the sun of"]})),
        json!({
            "messages": [{"role": "user", "content": STORY}], "max_tokens": 48, "temperature": 0.7, "seed": 1, "logprobs": true,
            "response_format": {"type": "json_schema", "json_schema": {"name": "lines", "schema": schema}},
        }),
    ];
    for body in &bodies {
        compare_rows(node, alone, body.clone()).await;
    }
    let [drafted, accepted] = counted(node).await;
    assert!(accepted < drafted, "no draft was rejected");
    futures::future::join_all(bodies.map(|body| compare(node, alone, body))).await;
}

/// Kills the second node, which every token needs, in the middle of a reply, and starts it again.
async fn check_failover(mesh: &mut Mesh, alone: &Client, goal: Goal) {
    let body = request(600, json!({}));
    let expected = alone.complete(body.clone()).await.unwrap();
    for attempt in 1.. {
        let mut reply = client(mesh, 0).start(body.clone());
        assert!(reply.receives(16).await);
        mesh.node(1).kill();
        mesh.node(1).start(&Start::Again).await.unwrap();
        let was_running = !reply.has_ended();
        let reply = reply.finish().await.unwrap();
        assert_same(&reply, &expected);
        assert!(drafts(&reply.usage["coel"])[1] > 0, "{}", reply.usage);
        if was_running || reply.failovers() > 0 {
            break;
        }
        assert!(attempt < ATTEMPTS, "no kill interrupted the request");
        stages::wait_for(mesh, goal).await.unwrap();
    }
    assert_eq!(stages::leaks(mesh).await.unwrap(), [""; 0]);
}

async fn check_split(split: Split, memory_bytes: u64, goal: Goal) {
    let _turn = turn().await;
    let (model, shares) = (fixture(), shares(&fixture()));
    let nodes = ["a", "b"].map(|name| spec(name, memory_bytes, &shares)).into();
    let ((mut mesh, _), alone) = tokio::join!(mesh(&model, split, nodes, goal), alone(&model));
    check(&client(&mesh, 0), &client(&alone, 0)).await;
    check_failover(&mut mesh, &client(&alone, 0), goal).await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn stages_verify_drafts_through_a_failover() {
    check_split(Split::Layers, shares(&fixture()).stage(2), Goal::STAGED).await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn hosts_of_experts_verify_drafts_through_a_failover() {
    check_split(Split::Experts, shares(&fixture()).percent(60), Goal::SERVING).await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn drafts_are_verified_with_experts_on_disk() {
    let _turn = turn().await;
    let (model, shares) = (fixture(), shares(&fixture()));
    let mut node = spec("a", shares.percent(50), &shares);
    node.flags.push("--disk=200MiB".into());
    let ((mesh, _), alone) = tokio::join!(mesh(&model, Split::Auto, vec![node], Goal::SERVING), alone(&model));
    check(&client(&mesh, 0), &client(&alone, 0)).await;
    assert!(mesh.nodes()[0].status().await.unwrap().own.paged > 0);
}

#[tokio::test]
async fn a_node_drafts_with_a_model_within_its_budget() {
    let _turn = turn().await;
    let (model, shares) = (fixture(), shares(&fixture()));
    let mut node = spec("a", 3 * shares.whole(), &shares);
    node.flags.extend(["--draft".into(), model.clone().into()]);
    let ((mesh, _), alone) = tokio::join!(mesh(&model, Split::Auto, vec![node], Goal::SERVING), alone(&model));
    let (node, alone) = (client(&mesh, 0), client(&alone, 0));
    check(&node, &alone).await;
    let reply = compare(&node, &alone, request(4, json!({"prompt": CODE}))).await;
    assert_eq!(drafts(&reply.usage["coel"]), [1, 1]);
    let taken = 3 * shares.whole() - mesh.nodes()[0].status().await.unwrap().own.memory_budget_bytes;
    assert!(
        taken > shares.sizes.trunk_bytes(Precision::Exact) + shares.sizes.experts_bytes(Precision::Exact),
        "{taken}"
    );
}

#[tokio::test]
async fn generate_uses_the_drafters_that_its_flags_select() {
    let _turn = turn().await;
    let [model, draft] = ["model", "draft"].map(|flag| format!("--{flag}={}", fixture().display()));
    let generate = async |args: &[&str]| {
        let ended = coel([&["generate", "--json", "--device=cpu", &model], args].concat()).await;
        let reply: Value = ended.json();
        (reply["tokens"].clone(), drafts(&reply))
    };
    let (tokens, [_, accepted]) = generate(&[STORY, "--max-tokens=40"]).await;
    assert!(accepted > 0);
    assert_eq!(generate(&[STORY, "--max-tokens=40", "--speculate", "off"]).await, (tokens, [0, 0]));
    assert_eq!(generate(&[STORY, "--max-tokens=6", "--executor=burn"]).await.1, [0, 0]);
    let (tokens, by_lookup) = generate(&[CODE, "--max-tokens=4"]).await;
    assert_eq!((generate(&[CODE, "--max-tokens=4", &draft]).await, by_lookup), ((tokens, [1, 1]), [0, 0]));
}

#[tokio::test]
async fn an_unusable_draft_model_is_refused() {
    let _turn = turn().await;
    let (other, data) = (Copy::new(), tempfile::tempdir().unwrap());
    other.edit("tokenizer.json", |tokenizer| {
        for id in tokenizer["model"]["vocab"].as_object_mut().unwrap().values_mut() {
            if let Some(swapped @ 1000..2000) = id.as_u64() {
                *id = (swapped ^ 1).into();
            }
        }
    });
    let (model, draft) = (fixture().display().to_string(), format!("--draft={}", other.dir().display()));
    let generate = ["generate", "--device=cpu", "--model", &model, "Hello"];
    let node = ["--device=cpu", "--api=127.0.0.1:0", "--listen=/ip4/127.0.0.1/tcp/0", "--mdns=false"];
    let run = [&["run", &model, "Hello", "--max-tokens=2"][..], &node].concat();
    for (flags, code, cause) in [
        (&["--draft=/nowhere"][..], 1, "/nowhere"),
        (&[&draft, "--memory=20MiB"], 1, "--memory is 20.0 MiB"),
        (&[&draft], 2, "another vocabulary: token 1040"),
    ] {
        coel([&generate, flags].concat()).await.refused(code, &["--draft", cause]);
        coel_at(data.path(), [&run, flags].concat()).await.refused(code, &["--reset draft", cause]);
    }
    // A remembered `--draft` setting causes only a warning, because it may be meant for another model.
    let remembered = coel_at(data.path(), run).await;
    assert!(remembered.code == Some(0) && remembered.stderr.contains("another vocabulary"), "{remembered:?}");
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn the_benchmark_gives_every_figure() {
    let _turn = exclusive_turn().await;
    if has_namespaces("speculation::the_benchmark_gives_every_figure", &["--net", "--mount"]).await {
        let ended = testnet(["bench", "speculation", "--rounds=1", "--max-tokens=24", "--json"]).await;
        let report: Value = ended.json();
        assert_eq!(report["figures"].as_array().unwrap().len(), 16, "{report}");
    }
}
