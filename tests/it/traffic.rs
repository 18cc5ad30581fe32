//! Expert precisions follow live routing counts unless they are frozen, and the counts survive a failover and a
//! restart.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::time::Duration;

use coel_node::monitor::status::StatusDocument;
use coel_placement::Proposal;
use coel_store::{NodeId, Precision};
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::Start;

use crate::precision::all_serve;
use crate::support::{MODEL, coel_at, exclusive_turn, expert_mesh, fixture, guarded, post, until};

type Precisions = BTreeMap<(String, NodeId), Precision>;

fn precisions(status: &StatusDocument) -> Precisions {
    let each = status.placement.iter().flat_map(|(expert, replicas)| {
        replicas.iter().map(move |replica| ((expert.clone(), replica.node), replica.precision))
    });
    each.collect()
}

/// The highest precision of each expert.
fn highest(replicas: &Precisions) -> BTreeMap<String, Precision> {
    let mut highest = BTreeMap::new();
    for ((expert, _), &precision) in replicas {
        highest.entry(expert.clone()).and_modify(|at: &mut Precision| *at = precision.max(*at)).or_insert(precision);
    }
    highest
}

/// The precisions that node `index` would plan now; `None` until it knows the model and every member's budgets.
async fn planned(mesh: &Mesh, index: usize) -> Option<Precisions> {
    let ended = coel_at(&mesh.nodes()[index].data(), ["plan", "--json"]).await;
    if ["try again in a moment", "does not know it yet"].iter().any(|why| ended.stderr.contains(why)) {
        return None;
    }
    let proposal: Proposal = ended.json();
    let each = proposal.replicas.into_iter().flat_map(|(expert, nodes)| {
        nodes.into_iter().map(move |(node, precision)| ((expert.to_string(), node), precision))
    });
    Some(each.collect())
}

/// Waits until the plan of node `index` equals the placement, which is fully served and satisfies `wanted`.
async fn settled(mesh: &Mesh, index: usize, wanted: impl Fn(&Precisions) -> bool) -> Precisions {
    let mut last = String::new();
    guarded(async {
        loop {
            let (planned, status) = (planned(mesh, index).await, mesh.nodes()[index].status().await.unwrap());
            let placed = precisions(&status);
            if all_serve(&status, 3) && planned.as_ref() == Some(&placed) && wanted(&placed) {
                return placed;
            }
            let differing = planned.map(|plan| plan.iter().filter(|(key, at)| placed.get(key) != Some(at)).count());
            let (serves, is_wanted, count) = (all_serve(&status, 3), wanted(&placed), placed.len());
            let now =
                format!("all serve: {serves}; as wanted: {is_wanted}; {differing:?} of {count} differ from the plan");
            if std::mem::replace(&mut last, now) != last {
                eprintln!("node {index}: {last}");
            }
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    })
    .await
}

/// Sends distinct prompts from one of the bundled texts to node `index`.
async fn send(mesh: &Mesh, index: usize, text: &str) {
    let text: Vec<char> = std::fs::read_to_string(fixture().join("golden").join(text)).unwrap().chars().collect();
    let url = format!("{}/v1/completions", mesh.nodes()[index].api().unwrap());
    for prompt in text.chunks(700).take(32) {
        let body = serde_json::json!({"model": MODEL, "prompt": String::from_iter(prompt), "max_tokens": 1});
        let (code, reply) = post(&url, body.to_string()).await;
        assert_eq!(code, 200, "{reply}");
    }
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn precision_follows_traffic_unless_it_is_frozen() {
    let _turn = exclusive_turn().await;
    let (mut mesh, _, _) = expert_mesh(3, 20).await;
    let imported = until(&mut mesh, 0, "all serve", |status| all_serve(status, 3)).await;
    let leads = |node: &coel_testnet::cluster::node::Node| {
        imported.nodes.iter().any(|member| Some(member.node_id) == imported.leader && member.name == node.name())
    };
    let leader = mesh.nodes().iter().position(leads).unwrap();
    let (home, data) = ((leader + 1) % 3, mesh.nodes()[leader].data());

    // While precisions are frozen, all replicas of an expert have the same precision, which traffic does not change.
    let frozen = highest(&precisions(&imported));
    let is_frozen = |held: &Precisions| held.iter().all(|((expert, _), precision)| frozen[expert] == *precision);
    coel_at(&data, ["model", "precision", "--freeze"]).await.printed();
    send(&mesh, home, "code.txt").await;
    settled(&mesh, home, is_frozen).await;

    // Kill the leader while the counts exist only on a follower, and not yet in the log.
    mesh.node(leader).kill();
    until(&mut mesh, home, "a new leader", |status| status.leader.is_some() && status.leader != imported.leader).await;
    mesh.node(leader).start(&Start::Again).await.unwrap();
    settled(&mesh, leader, is_frozen).await;
    let has_committed = || {
        let mut logs = mesh.nodes().iter().map(|node| std::fs::read_to_string(node.log()).unwrap());
        logs.any(|log| log.contains("committed live routing counts"))
    };
    assert!(!has_committed());
    coel_at(&data, ["model", "precision", "--unfreeze"]).await.printed();
    let before = precisions(&imported);
    let has_exchanged = |now: &Precisions| {
        let changes = now.iter().filter_map(|(replica, now)| Some(now.cmp(before.get(replica)?)));
        [Ordering::Greater, Ordering::Less]
            .iter()
            .all(|way| changes.clone().filter(|change| change == way).count() >= 3)
    };
    // Unfreezing alone changes precisions too, so the plan must be one that was made after the counts arrived.
    settled(&mesh, home, |_| has_committed()).await;
    let statuses = mesh.statuses().await;
    let written = statuses.into_iter().map(|status| status.unwrap().applied).max().unwrap();
    until(&mut mesh, home, "the counts arrive", |status| status.applied >= written).await;
    let shifted = settled(&mesh, home, has_exchanged).await;

    // After a restart of every node, the plan still follows the same counts. Replicas may move while a node is late,
    // but the precisions do not return to those of the import.
    (0..3).for_each(|index| mesh.node(index).kill());
    for index in 0..3 {
        mesh.node(index).start(&Start::Again).await.unwrap();
    }
    until(&mut mesh, home, "serving after the restart", |status| status.readiness.ready).await;
    let shifted = highest(&shifted);
    let follows_counts = |now: &Precisions| {
        let now = highest(now);
        [Ordering::Greater, Ordering::Less].into_iter().all(|way| {
            let has_moved = |to: &BTreeMap<String, Precision>, expert: &String| to[expert].cmp(&frozen[expert]) == way;
            let moved: Vec<_> = frozen.keys().filter(|expert| has_moved(&shifted, expert)).collect();
            2 * moved.iter().filter(|expert| has_moved(&now, expert)).count() >= moved.len()
        })
    };
    assert!(!follows_counts(&before));
    settled(&mesh, home, follows_counts).await;
}
