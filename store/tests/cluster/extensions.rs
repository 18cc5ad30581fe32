//! Checks that updates are preserved by forwarding, snapshots, restarts and recovery.

use crate::mesh::{GUARD, Mesh, peer, settings_and_models, timing};
use coel_store::{
    Cause, Log, MeshState, Model, ModelDetails, ModelId, Move, NodeId, Recovery, Refusal, Timing, Update, UpdateRefusal,
};
use std::assert_matches;

const MODEL: ModelId = ModelId([1; 32]);

fn updated(mesh: &Mesh, name: &str) -> MeshState {
    settings_and_models(&mesh.state(name))
}

async fn update(mesh: &Mesh, name: &str, update: Update) -> Result<(), UpdateRefusal> {
    mesh.log(name).update(update, GUARD).await.unwrap()
}

fn registration(file_bytes: usize) -> Update {
    let mut details = ModelDetails::default();
    details.files.insert("a.json".into(), " ".repeat(file_bytes));
    Update::RegisterModel { id: MODEL, model: Model::default(), details }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_forwards_updates_and_learns_why_one_is_refused() {
    // Of two members only the first votes, so it always leads.
    let mesh = Mesh::of(&["a", "b"]).await;
    assert_eq!(update(&mesh, "b", Update::Replicas(0)).await, Err(UpdateRefusal::Replicas(0)));
    let moves = Update::Moves(vec![Move::new(NodeId(2), Cause::Busy)]);
    let not_leader = Refusal::NotTheLeader { author: NodeId(2), leader: NodeId(1) };
    assert_eq!(update(&mesh, "b", moves.clone()).await, Err(not_leader.into()));
    assert_eq!(update(&mesh, "a", moves).await, Ok(()));
    let oversized = update(&mesh, "b", registration(5 << 20)).await;
    assert_matches!(oversized, Err(UpdateRefusal::General(Refusal::TooLarge { .. })));

    let log = mesh.log("b");
    let seen_with_the_model = tokio::spawn(async move {
        let mut state = log.state();
        let registered = state.wait_for(|state| state.models.contains_key(&MODEL)).await.unwrap();
        settings_and_models(&registered)
    });
    assert_eq!(update(&mesh, "b", registration(2)).await, Ok(()));
    let seen = tokio::time::timeout(GUARD, seen_with_the_model).await.unwrap().unwrap();
    assert_eq!(
        (seen.record(MODEL).details.files.len(), seen.record(MODEL).moves.len(), seen.settings.replicas()),
        (1, 1, 2)
    );
    assert_eq!(seen, updated(&mesh, "a"));
    mesh.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn updates_survive_a_snapshot_a_restart_and_recovery() {
    let mut mesh = Mesh::new("a").await;
    mesh.stop("a").await;
    let compacting = Timing { snapshot_after: 20, entries_kept: 2, ..timing() };
    let log = Log::open(mesh.dir.path().join("a"), mesh.wires.port("a"), compacting).await.unwrap();
    mesh.wires.plug("a", &log);
    mesh.nodes.insert("a".into(), log);
    update(&mesh, "a", registration(2)).await.unwrap();
    for round in 0..100 {
        let mut moved = Move::new(NodeId(1), Cause::Busy);
        (moved.at_ms, moved.dropped) = (round, 1);
        update(&mesh, "a", Update::Moves(vec![moved])).await.unwrap();
    }
    mesh.join("a", "b").await;
    // On b, this entry follows the installed snapshot.
    update(&mesh, "b", Update::Replicas(3)).await.unwrap();
    mesh.until_equal().await;
    let agreed = updated(&mesh, "a");
    assert_eq!((agreed.settings.replicas(), agreed.move_totals[&Cause::Busy]), (3, 100));
    assert_eq!(agreed.record(MODEL).details.files.len(), 1);
    assert_eq!(updated(&mesh, "b"), agreed);

    mesh.stop("b").await;
    mesh.start("b").await;
    mesh.until_equal().await;
    assert_eq!(updated(&mesh, "b"), agreed);

    mesh.stop("a").await;
    mesh.stop("b").await;
    Recovery::open(&mesh.dir.path().join("b")).await.unwrap().commit(peer("b")).await.unwrap();
    mesh.start("b").await;
    assert_eq!(updated(&mesh, "b"), agreed);
    mesh.close().await;
}
