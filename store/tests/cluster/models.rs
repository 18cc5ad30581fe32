//! Proposals and channels for one of several models.

use std::assert_matches;

use crate::mesh::{GUARD, Mesh, peer, settings_and_models};
use coel_store::{
    Bounds, Command, Epoch, ExpertId, Log, Model, ModelDetails, ModelId, NodeId, Outcome, Precision, Preference,
    Recovery, Refusal, Update, Wish,
};

const A: ModelId = ModelId([2; 32]);
const B: ModelId = ModelId([1; 32]);

/// Returns once the node has applied the update.
async fn update(log: &Log, update: Update) {
    for update in [update, Update::Sync] {
        assert_eq!(log.update(update, GUARD).await, Ok(Ok(())));
    }
}

fn registration(id: ModelId, name: &str) -> Update {
    Update::RegisterModel {
        id,
        model: Model { name: name.into(), ..Model::default() },
        details: ModelDetails::default(),
    }
}

fn place(model: ModelId) -> Command {
    let replicas = [(ExpertId::new(0, 0), [(NodeId(2), Precision::Q8)].into())].into();
    Command::Place { expect: Epoch(0), model, replicas }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_for_one_model_changes_only_that_model_and_wakes_only_its_readers() {
    // Of two members only the first votes, so it always leads.
    let mut mesh = Mesh::of(&["a", "b"]).await;
    let (leader, follower) = (mesh.log("a"), mesh.log("b"));
    let (mut seen_by_a, mut seen_by_b) = (follower.shown_state_for(A), follower.shown_state_for(B));
    seen_by_a.mark_unchanged();
    seen_by_b.mark_unchanged();
    update(&follower, registration(A, "a")).await;
    assert!(seen_by_a.has_changed().unwrap());
    assert_eq!(*seen_by_a.borrow(), mesh.state("b"));
    assert_eq!(seen_by_b.borrow().registration(B), None);
    update(&follower, registration(B, "b")).await;

    seen_by_a.mark_unchanged();
    seen_by_b.mark_unchanged();
    assert_eq!(leader.propose_for(B, place(B), GUARD).await, Ok(Outcome::Epoch(Epoch(1))));
    let refused = follower.propose_for(B, place(B), GUARD).await;
    assert_matches!(refused, Ok(Outcome::Refused(Refusal::NotTheLeader { .. })));
    update(&follower, Update::FreezeModel { model: B, frozen: true }).await;
    assert_eq!((seen_by_a.has_changed().unwrap(), seen_by_b.has_changed().unwrap()), (false, true));
    assert_eq!(seen_by_a.borrow().applied, follower.state().borrow().applied);
    let frozen = || [A, B].map(|id| mesh.state("b").record(id).precision.frozen.is_some());
    assert_eq!(frozen(), [false, true]);

    // Proposals that name no model apply to the default.
    update(&follower, Update::SetDefault(B)).await;
    let bounds = Bounds::only(Precision::Q4);
    let precisions = Command::Precisions { bounds, preference: Preference::Exact };
    assert_eq!(follower.propose(precisions, GUARD).await, Ok(Outcome::Done));
    update(&follower, Update::Wish { model: B, wish: Wish::Load }).await;
    assert_eq!([A, B].map(|id| mesh.state("b").record(id).precision.bounds), [Bounds::AUTO, bounds]);
    assert_eq!(frozen(), [false, false]);
    update(&follower, Update::Freeze(true)).await;
    assert_eq!(frozen(), [false, true]);
    assert!(!seen_by_a.has_changed().unwrap());

    let before = mesh.state("b");
    mesh.stop("a").await;
    mesh.stop("b").await;
    assert!(tokio::time::timeout(GUARD, seen_by_a.changed()).await.unwrap().is_err(), "it closes with the log");
    assert_eq!(*follower.shown_state_for(B).borrow(), before);
    drop((leader, follower));
    Recovery::open(&mesh.dir.path().join("b")).await.unwrap().commit(peer("b")).await.unwrap();
    mesh.start("b").await;
    let after = mesh.state("b");
    assert_eq!(settings_and_models(&after), settings_and_models(&before));
    assert_eq!([A, B].map(|id| after.record(id).epoch()), [Epoch(0), Epoch(2)]);
    mesh.close().await;
}
