//! Kills and suspends nodes between requests, in the middle of a reply, and until the quorum is lost.
//!
//! The kill test reuses one mesh for all kills, to check that a restarted node serves as before. The tests wait for
//! replies and for states that nodes report, never for a fixed time.

use coel_api::service::ModelInfo;
use coel_node::monitor::status::StatusDocument;
use coel_testnet::ask::{self};
use coel_testnet::cluster::layout::Route;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::Start;
use coel_testnet::cluster::steps::settle;
use coel_testnet::progress::Progress;
use tokio::sync::Notify;

use crate::golden::Alone;
use crate::support::{MODEL, QUESTION, coel_at, continue_tokens, expert_mesh, mesh, turn, until};

const ANSWER: &str = "The capital of France is Paris.";
/// Long enough to kill a node well before the reply ends.
const LONG_TOKENS: usize = 120;
/// Text chunks after which a node is killed or suspended.
const PIECES: usize = 10;

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn request_survives_the_permanent_loss_of_a_node() {
    let _turn = turn().await;
    let (mut mesh, ..) = mesh(3, 70).await;
    let (api, prompt) = (mesh.nodes()[0].api().unwrap(), Alone::new().story());
    let whole = continue_tokens(&api, &prompt, LONG_TOKENS, |_| ()).await.unwrap();
    // The peer that did the most work for that reply, as a stage or as an expert host.
    let (route, statuses) = (Route::of_usage(&whole.usage), mesh.statuses().await);
    let peers = statuses.into_iter().skip(1).map(Result::unwrap);
    let dead = peers.max_by_key(|peer| (route.uses(&peer.name), peer.own.rows_served)).unwrap();
    let (victim, mut pieces) = (mesh.index_of(&dead.name).unwrap(), 0);
    let answer = continue_tokens(&api, &prompt, LONG_TOKENS, |_| {
        pieces += 1;
        if pieces == PIECES {
            mesh.node(victim).kill();
        }
    });
    assert_eq!(answer.await.unwrap().tokens, whole.tokens);
    until(&mut mesh, 0, "a placement without the dead node", |status| {
        status.readiness.ready && status.placement.values().flatten().all(|replica| replica.node != dead.node_id)
    })
    .await;
    assert_eq!(question(&api).await, ANSWER);
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn requests_survive_killing_any_of_three_expert_hosts() {
    let _turn = turn().await;
    let (mut mesh, job, budget) = expert_mesh(3, 70).await;
    let wanted = job.wanted(&budget);
    let alone = Alone::new();
    let prompt = alone.story();
    let whole = continue_tokens(&mesh.nodes()[0].api().unwrap(), &prompt, LONG_TOKENS, |_| ()).await.unwrap();
    assert!(whole.tokens.len() >= 4 * PIECES, "{} tokens", whole.tokens.len());

    for victim in 0..3 {
        let home = (victim + 1) % 3;
        let api = mesh.nodes()[home].api().unwrap();

        // Kill between two requests. The second one arrives before any node can detect the failure.
        assert_eq!(question(&api).await, ANSWER);
        mesh.node(victim).kill();
        assert_eq!(question(&api).await, ANSWER, "right after the death of {}", mesh.nodes()[victim].name());
        wait_until_survivors_serve(&mut mesh, victim).await;
        assert_eq!(question(&api).await, ANSWER, "after the death of {}", mesh.nodes()[victim].name());
        back_in_service(&mut mesh, victim, wanted).await;

        // Kill in the middle of a reply.
        let mut pieces = 0;
        let answer = continue_tokens(&api, &prompt, LONG_TOKENS, |_| {
            pieces += 1;
            if pieces == PIECES {
                mesh.node(victim).kill();
            }
        });
        let answer = answer.await.unwrap();
        assert!(!mesh.node(victim).is_running());
        assert_eq!((&answer.tokens, &answer.text), (&whole.tokens, &whole.text), "{}", mesh.nodes()[victim].name());
        wait_until_survivors_serve(&mut mesh, victim).await;
        back_in_service(&mut mesh, victim, wanted).await;
    }

    minority_serves_from_disk_and_refuses_writes(&mut mesh, &prompt, &whole.tokens).await;
}

async fn question(api: &str) -> String {
    ask::chat(api, MODEL, QUESTION, |_| ()).await.unwrap().text
}

/// Waits until the two surviving nodes have a leader and serve every expert.
async fn wait_until_survivors_serve(mesh: &mut Mesh, victim: usize) {
    let dead = mesh.nodes()[victim].name().to_owned();
    for index in (0..3).filter(|&index| index != victim) {
        let what = format!("service without {dead}");
        let carried_on = until(mesh, index, &what, |status| {
            let leader = status.nodes.iter().find(|node| Some(node.node_id) == status.leader);
            let gone = status.nodes.iter().find(|node| node.name == dead);
            status.coverage == 1.0
                && status.readiness.ready
                && leader.is_some_and(|leader| leader.name != dead)
                && gone.is_some_and(|gone| gone.liveness != "up")
        });
        carried_on.await;
    }
}

#[tokio::test]
async fn request_waits_for_the_suspended_sole_host_of_an_expert() {
    let _turn = turn().await;
    let (mut mesh, ..) = expert_mesh(3, 40).await;
    let all_exact =
        |status: &StatusDocument| status.nodes.iter().all(|node| node.precisions.q4 + node.precisions.q8 == 0);
    let status = until(&mut mesh, 0, "everything exactly", all_exact).await;
    let mut sole = status.placement.values().filter(|replicas| replicas.len() == 1).map(|replicas| replicas[0].node);
    let sole = sole.find(|node| *node != status.node_id).expect("an expert that one other node holds");
    let name = &status.nodes.iter().find(|node| node.node_id == sole).unwrap().name;
    let holder = mesh.nodes().iter().position(|node| node.name() == name).unwrap();
    let (api, prompt) = (mesh.nodes()[0].api().unwrap(), Alone::new().story());
    let whole = continue_tokens(&api, &prompt, LONG_TOKENS, |_| ()).await.unwrap();

    let (begun, mut pieces) = (Notify::new(), 0);
    let answer = continue_tokens(&api, &prompt, LONG_TOKENS, |_| {
        pieces += 1;
        if pieces == PIECES {
            begun.notify_one();
        }
    });
    let silence = async {
        begun.notified().await;
        mesh.node(holder).suspend();
        let waits = |status: &StatusDocument| {
            let lacks_experts = !status.readiness.ready && status.readiness.coverage < 1.0;
            status.own.answers_waiting == 1 && crate::support::is_down(status, name) && lacks_experts
        };
        until(&mut mesh, 0, "a request waits for a node that is down", waits).await;
        mesh.node(holder).resume();
    };
    let (answer, ()) = tokio::join!(answer, silence);
    let answer = answer.unwrap();
    assert_eq!((&answer.tokens, &answer.text), (&whole.tokens, &whole.text));
    until(&mut mesh, 0, "no request is waiting", |status| status.own.answers_waiting == 0).await;
}

async fn back_in_service(mesh: &mut Mesh, victim: usize, wanted: coel_testnet::cluster::settle::Wanted) {
    let before = mesh.nodes()[(victim + 1) % 3].status().await.unwrap();
    mesh.node(victim).start(&Start::Again).await.unwrap();
    if let Err(error) = settle(mesh, wanted, &mut Progress::new()).await {
        panic!("{error:#}\n{}", mesh.last_words().await);
    }
    let status = mesh.nodes()[victim].status().await.unwrap();
    let was = before.nodes.iter().find(|node| node.name == status.name).unwrap();
    assert_eq!((status.node_id, &status.peer_id), (was.node_id, &was.peer_id), "it is the same node");
    let api = mesh.nodes()[victim].api().unwrap();
    assert_eq!(question(&api).await, ANSWER, "asked of {}", status.name);
}

/// Kills two of three nodes at once, so that some experts have no replica left and the remaining node has no quorum.
async fn minority_serves_from_disk_and_refuses_writes(mesh: &mut Mesh, prompt: &[u32], exact: &[String]) {
    let api = mesh.nodes()[0].api().unwrap();
    let (begun, mut pieces) = (Notify::new(), 0);
    let answer = continue_tokens(&api, prompt, LONG_TOKENS, |_| {
        pieces += 1;
        if pieces == PIECES {
            begun.notify_one();
        }
    });
    let deaths = async {
        begun.notified().await;
        mesh.node(1).kill();
        mesh.node(2).kill();
    };
    let (answer, ()) = tokio::join!(answer, deaths);
    let ask::Answer { tokens, finish_reason, usage, .. } = answer.unwrap();
    // Alone, the node has to quantize experts. The tokens after the kills depend on when it switches to them.
    assert!(tokens.len() > PIECES && tokens[..PIECES] == exact[..PIECES], "{tokens:?} {exact:?}");
    assert!(tokens == exact || usage["coel"]["precisions"] != serde_json::json!(["exact"]), "{tokens:?} {usage}");
    assert!(tokens.len() == LONG_TOKENS || finish_reason.as_deref() == Some("stop"), "{finish_reason:?} {tokens:?}");
    assert_eq!(question(&api).await, ANSWER);
    until(mesh, 0, "local mode", |status| status.warnings.iter().any(|it| it.starts_with("local mode"))).await;
    let data = mesh.nodes()[0].data();
    for command in [&["invite"][..], &["leave"], &["forget", "node-2"], &["model", "precision", "q8"]] {
        coel_at(&data, command).await.refused(1, &["node-2", "node-3", "cannot be reached", "need 1 of them"]);
    }
    // Read-only commands still work.
    assert!(coel_at(&data, ["status"]).await.printed().contains("node-2"));
    let models: Vec<ModelInfo> = coel_at(&data, ["model", "ls", "--json"]).await.json();
    assert_eq!(models[0].name, MODEL);
}
