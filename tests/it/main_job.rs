//! Runs the main job as a user does, and verifies the figures that it prints.
//!
//! The figures are recomputed independently of the nodes' counters: fetched bytes from the checkpoint and the
//! placement, and remote rows from the model's routing in one process.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Stdio;

use coel_node::monitor::status::StatusDocument;
use coel_store::Manifest;
use coel_testnet::ask;
use coel_testnet::main_job::assigned::Assigned;
use coel_testnet::main_job::checks::RSS_SLACK_BYTES;
use coel_testnet::main_job::report::{NodeReport, Report};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::golden::Alone;
use crate::support::{
    CALIBRATIONS, MODEL, QUESTION, coel_at, eventually, exclusive_turn, expert_mesh, get, guarded, lone_node, mesh,
    post, program, run, testnet, turn, until,
};

#[tokio::test]
async fn one_command_answers_and_leaves_nothing_behind() {
    let _turn = exclusive_turn().await;
    let folder = tempfile::Builder::new().prefix("c").tempdir_in("/tmp").unwrap();
    let mut command = std::process::Command::new(program());
    command.args(["--once", "--json"]).env("TMPDIR", folder.path()).env(CALIBRATIONS, "");
    let ended = run(command).await;
    let document: Value = ended.json();
    assert_eq!(document["answer"], "The capital of France is Paris.");
    assert_eq!(document["reference"]["result"], "equal");
    assert_eq!(document["reference"]["tokens"], document["completion_tokens"]);
    assert!(document["tokens_per_s"].as_f64().unwrap() > 0.0);
    assert!(document["epoch"].as_u64().unwrap() > 0);
    assert_eq!((document["coverage"].as_f64(), document["replicas_min"].as_u64()), (Some(1.0), Some(2)));

    let report: Report = serde_json::from_value(document).unwrap();
    let names: Vec<_> = report.nodes.iter().map(|node| node.name.as_str()).collect();
    assert_eq!(names, ["node-1", "node-2", "node-3"]);
    assert!(names.contains(&report.leader.as_deref().unwrap()));
    let peers: BTreeSet<_> = report.nodes.iter().map(|node| node.peer_id.as_str()).collect();
    assert_eq!(peers.len(), 3);
    for node in &report.nodes {
        assert!(node.api.starts_with("http://127.0.0.1:"), "{}", node.api);
        assert!((1..144).contains(&node.experts), "{} holds {} of 144 experts", node.name, node.experts);
        assert!(node.memory_bytes > 0 && node.memory_bytes <= node.memory_budget_bytes);
        assert!(
            node.rss_bytes > 0 && node.rss_bytes - node.rss_before_bytes <= node.memory_budget_bytes + RSS_SLACK_BYTES
        );
        assert!(!runs(node), "{} still runs", node.name);
        assert_eq!((node.applied, &node.state_hash), (report.nodes[0].applied, &report.nodes[0].state_hash));
    }
    let fetched: Vec<_> = report.nodes.iter().map(|node| node.bytes_fetched > 0).collect();
    assert_eq!(fetched, [false, true, true], "the importer fetches nothing, the others what they were assigned");
    let asked = &report.nodes[2];
    assert!(asked.rows_remote > 0 && asked.rows_local > 0);
    let left: Vec<_> = std::fs::read_dir(folder.path()).unwrap().collect();
    assert!(left.is_empty(), "{left:?}");
}

#[tokio::test]
async fn reported_bytes_and_rows_match_placement_and_routing() {
    let _turn = exclusive_turn().await;
    let (mut mesh, job, budget) = expert_mesh(3, 70).await;
    let before = statuses(&mut mesh).await;
    let report = job.ask(&mut mesh, |_| ()).await.unwrap();
    job.verify(&report, &budget).unwrap();
    let after = statuses(&mut mesh).await;

    // Bytes: the manifest, the files, the trunk, and the experts that the placement gives a node. One node may
    // also have begun a disk replica, and must then end with exactly one whole copy.
    let alone = Alone::new();
    let assigned = Assigned::read(&mesh.nodes()[0].data(), &report.model).unwrap();
    let manifest_bytes = assigned.manifest().encode().unwrap().0.len() as u64;
    let mut keepers = 0;
    for (index, status) in before.iter().enumerate().skip(1) {
        let held = held_by(status, status.node_id.0);
        assert_eq!(held.len(), status.own.experts);
        if status.own.bytes_fetched != manifest_bytes + alone.blob_bytes(&held) {
            keepers += 1;
            let data = mesh.nodes()[index].data();
            until(&mut mesh, index, "a disk replica explains every further byte", |now| {
                let stored = stored_in(&data, assigned.manifest());
                stored.len() == budget.experts && now.own.bytes_fetched == manifest_bytes + alone.blob_bytes(&stored)
            })
            .await;
        }
    }
    assert!(keepers <= 1, "both nodes fetched more than was placed on them");
    assert_eq!(before[0].own.bytes_fetched, 0);

    // Rows: every token except the last one generated goes through every layer; of the prompt, only the last token
    // needs experts of the last layer.
    let home = &before[2];
    assert_eq!((home.own.rows_local, home.own.rows_remote), (0, 0), "nothing was asked before");
    let held = held_by(home, home.node_id.0);
    let answer = alone.answer(QUESTION);
    assert_eq!((&answer.text, answer.tokens.len() as u64), (&report.answer, report.completion_tokens));
    let prompt = alone.prompt(QUESTION);
    let tokens = [prompt.clone(), answer.tokens].concat();
    let routes = alone.routes(&tokens[..tokens.len() - 1], prompt.len() - 1);
    let remote = routes.iter().filter(|expert| !held.contains(*expert)).count() as u64;
    let own = &after[2].own;
    assert_eq!((own.rows_local, own.rows_remote), (routes.len() as u64 - remote, remote));

    // The log: all nodes have the same state, whether or not the question changed it.
    let states: BTreeSet<_> = after.iter().map(|status| (status.applied, &status.state_hash)).collect();
    assert_eq!(states.len(), 1, "{states:?}");

    // Every node gives the same reply.
    for node in mesh.nodes() {
        let answer = ask::chat(&node.api().unwrap(), MODEL, QUESTION, |_| ()).await.unwrap();
        assert_eq!(answer.text, report.answer, "{}", node.name());
    }
    let apis = [0, 1].map(|node| mesh.nodes()[node].api().unwrap());
    second_turn_hits_the_prefix_cache(&apis).await;
    check_cli_and_metrics(&mesh.nodes()[1].data(), &report.answer).await;
}

#[tokio::test]
async fn unauthenticated_peers_are_refused() {
    let _turn = turn().await;
    crate::strangers::check_refused(&mut mesh(2, 100).await.0).await;
}

#[tokio::test]
async fn a_split_model_gives_the_golden_tokens_and_withstands_floods_and_bad_requests() {
    let _turn = turn().await;
    let (mut mesh, ..) = mesh(3, 70).await;
    let alone = Alone::new();
    crate::golden::continuations_are_equal(&mesh.nodes()[1].api().unwrap(), &alone).await;
    crate::hostile::requests_survive_floods(&mut mesh, &alone.answer(QUESTION).text).await;
    crate::bad_input::http_is_refused(&mesh.nodes()[0].api().unwrap()).await;
    assert_eq!(mesh.shut_down().await, Vec::<String>::new());
}

fn runs(node: &NodeReport) -> bool {
    coel_os::process::cpu_time(node.pid).is_some()
}

#[cfg(unix)]
#[tokio::test]
async fn ctrl_c_and_even_a_kill_leave_no_process() {
    let _turn = turn().await;
    let folder = tempfile::Builder::new().prefix("c").tempdir_in("/tmp").unwrap();
    for signal in [libc::SIGINT, libc::SIGKILL] {
        let mut command = tokio::process::Command::new(program());
        command.args(["--json", "--nodes", "2", "--split", "auto"]).env("TMPDIR", folder.path()).kill_on_drop(true);
        let mut testnet = command.stdout(Stdio::piped()).stderr(Stdio::inherit()).spawn().unwrap();
        let mut lines = BufReader::new(testnet.stdout.take().unwrap()).lines();
        let document = guarded(lines.next_line()).await.unwrap().expect("no document");
        let report: Report = serde_json::from_str(&document).unwrap();
        assert!(report.nodes.iter().all(runs), "it stays up after the answer");
        assert_eq!(get(&format!("{}/readyz", report.nodes[0].api)).await.0, 200);

        // SAFETY: kill has no memory preconditions, and the process is ours and not reaped yet.
        unsafe { libc::kill(testnet.id().unwrap().cast_signed(), signal) };
        let ended = guarded(testnet.wait()).await.unwrap();
        assert_eq!(ended.code(), (signal == libc::SIGINT).then_some(0), "{ended:?}");
        if signal == libc::SIGINT {
            let left: Vec<_> = std::fs::read_dir(folder.path()).unwrap().collect();
            assert!(left.is_empty(), "{left:?}");
        }
        // After SIGKILL, the kernel kills the nodes asynchronously.
        eventually(async || !report.nodes.iter().any(runs)).await;
    }
}

#[tokio::test]
async fn a_node_without_a_model_is_alive_and_not_ready() {
    let _turn = turn().await;
    let mesh = lone_node().await;
    let api = mesh.nodes()[0].api().unwrap();
    assert_eq!(get(&format!("{api}/healthz")).await.0, 200);
    let (status, body) = get(&format!("{api}/readyz")).await;
    assert!(status == 503 && body.contains("coel pull"), "{status} {body}");
    let body = json!({"model": MODEL, "messages": [{"role": "user", "content": QUESTION}]});
    let (status, reply) = post(&format!("{api}/v1/chat/completions"), body.to_string()).await;
    assert!(status == 404 && reply["error"]["code"] == "model_not_found", "{status} {reply}");
}

#[tokio::test]
async fn testnet_exit_codes_separate_usage_errors_from_failures() {
    testnet(["--nodes", "0"]).await.refused(2, &["--nodes", "0"]);
    testnet(["--once", "--model", "/nowhere"]).await.refused(1, &["/nowhere"]);
    testnet(["--once", "--device", "cuda:99"]).await.refused(1, &["cuda:99 cannot be used"]);
}

/// Checks that the CLI and `/metrics` of a serving mesh give the same reply and figures.
async fn check_cli_and_metrics(data: &Path, answer: &str) {
    assert_eq!(coel_at(data, ["chat", QUESTION]).await.printed(), answer);
    let status: StatusDocument = coel_at(data, ["status", "--json"]).await.json();
    assert_eq!((status.nodes.len(), status.coverage, status.replicas_min), (3, 1.0, 2));
    assert!(status.own.rows_remote > 0 && status.nodes.iter().all(|node| node.voter));
    for node in &status.nodes {
        assert_eq!(node.version.as_deref(), Some(env!("CARGO_PKG_VERSION")));
        assert!(node.flop_s > Some(0.0) && node.ages.speed_s.and(node.memory_headroom).is_some(), "{node:?}");
        let ages = [node.ages.budgets_s, node.ages.load_s, node.ages.rtt_s];
        assert!(ages.iter().all(|age| age.is_some() == (node.node_id != status.node_id)), "{node:?}");
    }
    assert_eq!(coel_at(data, ["status", "--verbose"]).await.printed().matches("GFLOP/s (").count(), 3);
    assert_eq!(get(&format!("{}/readyz", status.api)).await.0, 200);
    let (code, metrics) = get(&format!("{}/metrics", status.api)).await;
    assert!(code == 200 && metrics.trim_end().ends_with("# EOF"), "{metrics}");
    let remote = metrics.lines().find(|line| !line.starts_with('#') && line.contains("rows_remote"));
    assert!(remote.is_some_and(|line| line.ends_with(&format!(" {}", status.own.rows_remote))), "{remote:?}");
}

/// The node that served the first turn hits its prefix cache on the second, and replies like a node with a cold cache.
async fn second_turn_hits_the_prefix_cache([warm, cold]: &[String; 2]) {
    let first =
        "Tell me a story about a small boat, an old sailor, three islands, and a lighthouse that nobody had seen.";
    let mut turns = vec![json!({"role": "user", "content": first})];
    let ask = async |api: &str, turns: &[Value]| {
        let body = json!({"model": MODEL, "temperature": 0, "max_tokens": 20, "messages": turns});
        let answer = ask::stream(&format!("{api}/v1/chat/completions"), body, |_| ()).await.unwrap();
        (answer.text, answer.usage["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap())
    };
    let (told, _) = ask(warm, &turns).await;
    turns.push(json!({"role": "assistant", "content": told}));
    turns.push(json!({"role": "user", "content": "What is the capital of Italy?"}));
    let (warm, cold) = (ask(warm, &turns).await, ask(cold, &turns).await);
    assert_eq!((&warm.0, warm.1 >= 32, cold.1), (&cold.0, true, 0), "{} tokens were found", warm.1);
}

async fn statuses(mesh: &mut coel_testnet::cluster::mesh::Mesh) -> Vec<StatusDocument> {
    mesh.statuses().await.into_iter().collect::<Result<_, _>>().unwrap()
}

/// The keys of the experts that the placement gives a node.
fn held_by(status: &StatusDocument, node: u64) -> BTreeSet<String> {
    let holds = |replicas: &Vec<coel_node::monitor::status::ReplicaStatus>| {
        replicas.iter().any(|replica| replica.node.0 == node)
    };
    status.placement.iter().filter(|(_, replicas)| holds(replicas)).map(|(expert, _)| expert.clone()).collect()
}

/// The keys of the experts whose exact weights are in a data folder.
fn stored_in(data: &Path, manifest: &Manifest) -> BTreeSet<String> {
    let stored = manifest.experts.iter().filter(|(_, slices)| {
        let id = slices.exact.id.to_string();
        data.join("blobs").join(&id[..2]).join(&id).exists()
    });
    stored.map(|(expert, _)| expert.to_string()).collect()
}
