//! A model that is split by layers gives the same tokens as one node, even across failures and changes of the split.

use std::path::Path;
use std::time::Duration;

use coel_store::{Precision, Split};
use coel_testnet::ask::Transcript;
use coel_testnet::cluster::client::Client;
use coel_testnet::cluster::layout::{Layout, Route};
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::{NodeSpec, Start};
use coel_testnet::cluster::stages::{self, Goal, MODEL, spec};
use coel_testnet::network::link::Shape;
use coel_testnet::progress::Progress;
use coel_testnet::{Prompts, Shares, network};
use serde_json::{Value, json};

use crate::support::{
    QUESTION, add_members, coel_at, fixture, guarded, has_namespaces, launcher, setting, synthesize, testnet, turn,
};

const KV_TOKENS: usize = 2048;
/// Attempts at a step that needs a request to be still running. On a busy machine, the request may end first.
pub const ATTEMPTS: usize = 5;

pub fn shares(model: &Path) -> Shares {
    Shares::of(model, Precision::Exact, KV_TOKENS).unwrap()
}

pub async fn mesh(model: &Path, split: Split, nodes: Vec<NodeSpec>, goal: Goal) -> (Mesh, Vec<Layout>) {
    let mut mesh = Mesh::new(launcher().with_split(split)).unwrap();
    nodes.into_iter().for_each(|node| _ = mesh.add(node).unwrap());
    let layouts = stages::assemble(&mut mesh, model, goal, &mut Progress::new()).await.unwrap();
    (mesh, layouts)
}

/// One node with the whole model, which does not speculate.
pub async fn alone(model: &Path) -> Mesh {
    let shares = shares(model);
    let mut node = spec("alone", shares.whole(), &shares);
    node.flags.push("--speculate=off".into());
    mesh(model, Split::Auto, vec![node], Goal::SERVING.at_once()).await.0
}

pub fn client(mesh: &Mesh, node: usize) -> Client {
    Client::of(&mesh.nodes()[node]).unwrap()
}

/// A greedy request with log-probabilities, with `changes` on top.
fn request(prompt: &[u32], max_tokens: usize, changes: Value) -> Value {
    let mut body = json!({
        "model": MODEL, "prompt": prompt, "max_tokens": max_tokens, "temperature": 0, "ignore_eos": true, "logprobs": 2,
    });
    body.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    body
}

#[track_caller]
pub fn assert_same(reply: &Transcript, expected: &Transcript) {
    assert!(reply.error.is_none() && !expected.tokens.is_empty(), "{reply:?}");
    assert_eq!(reply.first_difference(expected), None, "\n{reply:?}\n{expected:?}");
}

/// Sends the request to both, compares the replies, and returns the one from `split`.
pub async fn compare(split: &Client, alone: &Client, body: Value) -> Transcript {
    let (reply, expected) = tokio::join!(split.complete(body.clone()), alone.complete(body.clone()));
    let reply = reply.unwrap_or_else(|error| panic!("{error:#}: {body}"));
    assert_same(&reply, &expected.unwrap());
    reply
}

/// Checks that each node has loaded only the trunk of its own layers, and is within its budget.
async fn assert_own_trunks(mesh: &Mesh, shares: &Shares) {
    for node in mesh.nodes() {
        let (status, layout) = stages::view(node).await.unwrap();
        let needed = layout.stages_of(node.name()).map(|stage| shares.sizes.of_range(stage.range()));
        let needed: u64 = needed.map(|sizes| sizes.trunk_bytes(Precision::Exact)).sum();
        let loaded = status.own.ledger.map_or(0, |ledger| ledger.trunk_bytes);
        assert!(loaded.abs_diff(needed) <= needed / 20, "{} has {loaded} bytes instead of {needed}", node.name());
        assert!(loaded < shares.sizes.trunk_bytes(Precision::Exact) * 9 / 10, "{} has the whole trunk", node.name());
        assert!(status.own.memory_bytes <= status.own.memory_budget_bytes, "{:?}", status.own);
    }
}

#[tokio::test]
async fn two_stages_and_an_entry_node_reply_like_one_node() {
    const ENTRY: usize = 2;
    let _turn = turn().await;
    let (model, shares) = (fixture(), shares(&fixture()));
    let nodes = [("a", shares.stage(2)), ("b", shares.stage(2)), ("entry", shares.entry())];
    let nodes = nodes.map(|(name, bytes)| spec(name, bytes, &shares)).into();
    let ((mut mesh, layouts), alone) = tokio::join!(mesh(&model, Split::Layers, nodes, Goal::STAGED), alone(&model));
    let (alone, mut prompts) = (client(&alone, 0), Prompts::of(&model).unwrap());
    assert_eq!(layouts[ENTRY].stages_of("entry").count(), 0);
    assert_own_trunks(&mesh, &shares).await;

    let schema = json!({"type": "object", "properties": {"city": {"enum": ["Paris", "Rome"]}}, "required": ["city"]});
    let bodies = [
        request(&prompts.take(300), 12, json!({})),
        request(&prompts.take(3), 24, json!({"temperature": 1.1, "top_p": 0.9, "top_k": 50, "seed": 7})),
        request(
            &prompts.take(40),
            24,
            json!({"frequency_penalty": 0.8, "presence_penalty": 0.5, "repetition_penalty": 1.3}),
        ),
        request(&prompts.take(260), 2, json!({"echo": true})),
        json!({
            "model": MODEL, "messages": [{"role": "user", "content": QUESTION}], "max_tokens": 16, "temperature": 0.7, "seed": 1,
            "logprobs": true, "top_logprobs": 2,
            "response_format": {"type": "json_schema", "json_schema": {"name": "city", "schema": schema}},
        }),
    ];
    for node in 0..3 {
        for body in &bodies {
            let reply = compare(&client(&mesh, node), &alone, body.clone()).await;
            let route = Route::of_usage(&reply.usage);
            assert!(route.tiles(shares.layers()) && route.uses("a") && route.uses("b"), "{}", reply.usage);
        }
    }

    // The prefix cache spans the stages, whichever node takes the request.
    let mut prompt = prompts.take(200);
    assert_eq!(compare(&client(&mesh, 0), &alone, request(&prompt, 4, json!({}))).await.cached_tokens(), 0);
    prompt.extend(prompts.take(20));
    let cached = compare(&client(&mesh, ENTRY), &alone, request(&prompt, 4, json!({}))).await.cached_tokens();
    assert!((160..=200).contains(&cached), "{cached} tokens were cached");

    // A stage holds pages for a client, and frees them when it disconnects.
    let endless = request(&prompts.take(40), 2000, json!({}));
    assert_eq!(stages::leaks(&mut mesh).await.unwrap(), [""; 0]);
    for attempt in 1.. {
        let mut reply = client(&mesh, ENTRY).start(endless.clone());
        assert!(reply.receives(2).await);
        if client(&mesh, 1).metrics().await.unwrap().get("coel_stage_sessions").unwrap() > 0.0 {
            break;
        }
        assert!(attempt < ATTEMPTS, "the stage has no session for a running request");
    }
    assert_eq!(stages::leaks(&mut mesh).await.unwrap(), [""; 0]);

    // Without a replica, a request waits for its stage.
    let body = request(&prompts.take(40), 300, json!({"temperature": 0.9, "seed": 3}));
    let expected = alone.complete(body.clone()).await.unwrap();
    for attempt in 1.. {
        let mut reply = client(&mesh, ENTRY).start(body.clone());
        assert!(reply.receives(2).await);
        mesh.node(1).kill();
        mesh.node(1).start(&Start::Again).await.unwrap();
        let reply = reply.finish().await.unwrap();
        assert_same(&reply, &expected);
        stages::wait_for(&mut mesh, Goal::STAGED.at_once()).await.unwrap();
        if reply.failovers() > 0 {
            let id = reply.usage["coel"]["request_id"].as_str().unwrap();
            let timeline = coel_at(&mesh.nodes()[ENTRY].data(), ["requests", id]).await;
            for row in ["  failover  ", "  ! layer", "  link a -> "] {
                assert!(timeline.printed().contains(row), "{row}: {timeline:?}");
            }
            break;
        }
        assert!(attempt < ATTEMPTS, "no kill interrupted the request: {}", reply.usage);
    }

    // When the entry node dies, the stages free the KV pages of its requests.
    let mut reply = client(&mesh, ENTRY).start(endless);
    assert!(reply.receives(2).await);
    mesh.node(ENTRY).kill();
    assert_eq!(stages::leaks(&mut mesh).await.unwrap(), [""; 0]);
}

/// Splits the bundled model over `nodes`, and checks a reply from its two stages against one node.
async fn compare_two_stages(nodes: Vec<NodeSpec>) -> Mesh {
    let model = fixture();
    let ((mesh, _), alone) = tokio::join!(mesh(&model, Split::Layers, nodes, Goal::STAGED.at_once()), alone(&model));
    // With `echo`, every position needs the experts of the last layer too.
    let body = request(&Prompts::of(&model).unwrap().take(300), 12, json!({"echo": true}));
    let reply = compare(&client(&mesh, 0), &client(&alone, 0), body).await;
    let route = Route::of_usage(&reply.usage);
    assert!(route.0.len() == 2 && route.uses("a") && route.uses("b"), "{}", reply.usage);
    mesh
}

#[tokio::test]
async fn stages_page_the_experts_that_their_memory_does_not_hold() {
    let _turn = turn().await;
    let shares = shares(&fixture());
    // Each node has memory for about half of its stage's experts.
    let bytes = shares.stage(2) - shares.sizes.experts_bytes(Precision::Exact) / 4;
    let nodes = ["a", "b"].map(|name| {
        let mut node = spec(name, bytes, &shares);
        node.flags.extend(["--disk".into(), "200MiB".into()]);
        node
    });
    let mesh = compare_two_stages(nodes.into()).await;
    let mut paged = 0;
    for node in mesh.nodes() {
        let own = node.status().await.unwrap().own;
        assert!(own.memory_bytes <= own.memory_budget_bytes, "{own:?}");
        paged += own.paged;
    }
    assert!(paged > 0, "no expert is paged");
}

#[tokio::test]
async fn a_stage_calls_experts_on_a_peer_without_a_stage() {
    let _turn = turn().await;
    let (model, shares) = (fixture(), shares(&fixture()));
    // Each budget is a few experts too small for a two-stage split. One stage plus a node that only hosts experts fits.
    let bytes = shares.stage(2) - 7 * shares.sizes.largest_expert_bytes(Precision::Exact);
    // Two stages that page would fit too, and are faster if the round trip is long.
    let nodes = ["a", "b"].map(|name| {
        let mut node = spec(name, bytes, &shares);
        node.flags.push("--auto-paging=false".into());
        node
    });
    let split = mesh(&model, Split::Auto, nodes.into(), Goal::SERVING.at_once());
    let ((mesh, _), alone) = tokio::join!(split, alone(&model));
    let body = request(&Prompts::of(&model).unwrap().take(100), 12, json!({"echo": true}));
    let mut served_without_a_stage = 0;
    for (index, node) in mesh.nodes().iter().enumerate() {
        compare(&client(&mesh, index), &client(&alone, 0), body.clone()).await;
        let (status, layout) = stages::view(node).await.unwrap();
        assert!(!layout.stages.is_empty());
        if layout.stages_of(node.name()).next().is_none() {
            served_without_a_stage += status.own.rows_served;
        }
    }
    assert!(served_without_a_stage > 0, "{:?}", stages::view(&mesh.nodes()[0]).await.unwrap().1);
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn kills_with_and_without_a_replica_change_no_token() {
    let _turn = turn().await;
    let kills = setting("COEL_STAGE_KILLS").unwrap_or(2);
    let report: Value = testnet(["bench", "kills", &(2 * kills).to_string(), "--json"]).await.json();
    for (mesh, replicated) in report["meshes"].as_array().unwrap().iter().zip([false, true]) {
        assert_eq!(json!([mesh["replicated"], mesh["kills"], mesh["failures"]]), json!([replicated, kills, []]));
    }
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_dense_model_that_fits_no_node_is_split() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let model = folder.path().join("dense");
    synthesize(&model, 1, |config| {
        *config = json!({
            "model_type": "qwen2", "dtype": "bfloat16", "vocab_size": 4096, "hidden_size": 128, "intermediate_size": 4096,
            "num_hidden_layers": 4, "num_attention_heads": 4, "num_key_value_heads": 2, "max_position_embeddings": 1024,
            "use_sliding_window": true, "sliding_window": 8, "max_window_layers": 3, "eos_token_id": 2,
            "tie_word_embeddings": true,
        });
    });
    let shares = shares(&model);
    let nodes = ["a", "b"].map(|name| spec(name, shares.stage(2), &shares)).into();
    let ((mesh, _), alone) = tokio::join!(mesh(&model, Split::Auto, nodes, Goal::STAGED.at_once()), alone(&model));
    assert_own_trunks(&mesh, &shares).await;
    let mut prompts = Prompts::of(&model).unwrap();
    for node in 0..2 {
        let reply = compare(&client(&mesh, node), &client(&alone, 0), request(&prompts.take(70), 12, json!({}))).await;
        assert_eq!(Route::of_usage(&reply.usage).0.len(), 2, "{}", reply.usage);
    }
}

#[tokio::test]
async fn requests_continue_while_the_split_changes_from_experts_to_layers() {
    let _turn = turn().await;
    let (model, shares) = (fixture(), shares(&fixture()));
    let nodes = ["a", "b"].map(|name| spec(name, shares.percent(70), &shares)).into();
    let (mut mesh, _) = mesh(&model, Split::Experts, nodes, Goal::SERVING.at_once()).await;
    let body = request(&Prompts::of(&model).unwrap().take(30), 150, json!({"temperature": 0.9, "seed": 5}));
    let expected = client(&mesh, 0).complete(body.clone()).await.unwrap();
    assert_eq!(Route::of_usage(&expected.usage).0.len(), 1);
    // Send requests to each node back to back until the split has changed. The change may fall between two requests.
    let ask_until_staged = async |client: Client| {
        loop {
            let reply = client.start(body.clone()).finish().await.unwrap();
            assert_same(&reply, &expected);
            if Route::of_usage(&reply.usage).0.len() > 1 {
                return;
            }
        }
    };
    let asking = [0, 1].map(|node| ask_until_staged(client(&mesh, node)));
    let mut newcomer = spec("c", shares.entry(), &shares);
    newcomer.flags.extend(["--split".into(), "layers".into()]);
    let change = add_members(&mut mesh, [newcomer]);
    guarded(async { tokio::join!(futures::future::join_all(asking), change) }).await;
    stages::wait_for(&mut mesh, Goal::STAGED.at_once()).await.unwrap();
    assert_own_trunks(&mesh, &shares).await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn nodes_with_room_read_no_weights_during_the_pause_of_a_join_or_a_leave() {
    let _turn = turn().await;
    let (model, shares) = (fixture(), shares(&fixture()));
    let [first, second] = ["a", "b"].map(|name| spec(name, 2 * shares.whole(), &shares));
    let (mut mesh, _) = mesh(&model, Split::Layers, vec![first], Goal::SERVING.at_once()).await;
    let mut prompts = Prompts::of(&model).unwrap();
    let mut ask_once = async |client: Client| {
        let body = request(&prompts.take(200), 150, json!({"temperature": 0.9, "seed": 5}));
        (client.complete(body.clone()).await.unwrap(), body)
    };
    let repeat_until = async |client: Client, (expected, body): (Transcript, Value), stages: usize| {
        loop {
            let reply = client.start(body.clone()).finish().await.unwrap();
            assert_same(&reply, &expected);
            if Route::of_usage(&reply.usage).0.len() == stages {
                return;
            }
        }
    };
    let assert_reads_nothing = |log: &Path| {
        let log = std::fs::read_to_string(log).unwrap();
        let change = log.lines().rfind(|line| line.contains("changing this node's layers")).unwrap();
        assert!(change.contains("to_read=0 B"), "{change}");
    };

    let asking = repeat_until(client(&mesh, 0), ask_once(client(&mesh, 0)).await, 2);
    let join = add_members(&mut mesh, [second]);
    guarded(async { tokio::join!(asking, join) }).await;
    for node in mesh.nodes() {
        assert_reads_nothing(&node.log());
    }

    let data = mesh.nodes()[1].data();
    // Only the leaving node has its layers' pages of this prompt.
    let asking = repeat_until(client(&mesh, 0), ask_once(client(&mesh, 0)).await, 1);
    guarded(async { tokio::join!(asking, coel_at(&data, ["leave"])) }).await;
    assert_reads_nothing(&mesh.nodes()[0].log());
    let log = std::fs::read_to_string(mesh.nodes()[0].log()).unwrap();
    let (_, since_leave) = log.rsplit_once("changing this node's layers").unwrap();
    assert!(since_leave.contains("copied a cached prefix from peers"), "{since_leave}");
}

#[tokio::test]
async fn auto_chooses_stages_on_a_slow_link() {
    let _turn = turn().await;
    if !has_namespaces("stages::auto_chooses_stages_on_a_slow_link", &["--net", "--mount"]).await {
        return;
    }
    let (mut mesh, shares) = (Mesh::new(launcher()).unwrap(), shares(&fixture()));
    let (links, hosts) = network::hosts(2, 0, mesh.folder()).await.unwrap();
    for (node, (name, host)) in ["a", "b"].into_iter().zip(hosts).enumerate() {
        // The budget allows both the layer split and the expert split.
        mesh.add(spec(name, shares.percent(70), &shares)).unwrap().place(host);
        links.lock().link(node, 1 - node).reshape(Shape { delay: Duration::from_millis(5), ..Shape::default() });
    }
    stages::assemble(&mut mesh, &fixture(), Goal::STAGED.at_once(), &mut Progress::new()).await.unwrap();
    let reply = client(&mesh, 0).complete(request(&[10, 20, 30], 8, json!({}))).await.unwrap();
    assert_eq!(Route::of_usage(&reply.usage).0.len(), 2, "{}", reply.usage);

    // The other node shows the request too, with a row for each machine and link.
    let id = reply.usage["coel"]["request_id"].as_str().unwrap();
    let data = mesh.nodes()[1].data();
    let list = coel_at(&data, ["requests"]).await;
    assert!(list.printed().lines().skip(1).all(|line| line.starts_with(char::is_alphanumeric)), "{}", list.printed());
    assert!(list.printed().contains(&id[..8]));
    let timeline = coel_at(&data, ["requests", id]).await;
    for row in ["  a (layer", "  b (layer", "  link a -> b ", "  link b -> a "] {
        let (_, rows) = timeline.printed().split_once("per step").unwrap();
        assert!(rows.contains(row), "{row}: {timeline:?}");
    }
}
