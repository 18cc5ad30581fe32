//! Handles that are limited to one model.

use std::assert_matches;

use crate::mesh::{GUARD, Mesh, peer};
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
async fn a_scoped_handle_sees_and_changes_only_its_model() {
    // Of two members only the first votes, so it always leads.
    let mut mesh = Mesh::of(&["a", "b"]).await;
    let (leader, follower) = (mesh.log("a"), mesh.log("b"));
    let (a, b) = (follower.for_model(A), follower.for_model(B));
    update(&follower, registration(A, "a")).await;
    assert_eq!((&*a.replicated().borrow(), b.state().borrow().models.len()), (&*follower.replicated().borrow(), 0));
    update(&follower, registration(B, "b")).await;

    let (mut seen_by_a, mut seen_by_b) = (a.state(), b.state());
    seen_by_a.mark_unchanged();
    seen_by_b.mark_unchanged();
    assert_eq!(leader.for_model(B).propose(place(B), GUARD).await, Ok(Outcome::Epoch(Epoch(1))));
    let refused = b.propose(place(B), GUARD).await;
    assert_matches!(refused, Ok(Outcome::Refused(Refusal::NotTheLeader { .. })));
    update(&b, Update::Freeze(true)).await;
    assert_eq!((seen_by_a.has_changed().unwrap(), seen_by_b.has_changed().unwrap()), (false, true));
    assert_eq!(seen_by_a.borrow().applied, follower.state().borrow().applied);
    assert!(b.extensions().borrow().frozen_for(B).is_some() && follower.extensions().borrow().frozen.is_none());

    update(&a, Update::SetDefault(B)).await;
    let bounds = Bounds::only(Precision::Q4);
    let precisions = Command::Precisions { bounds, preference: Preference::Exact };
    assert_eq!(a.unscoped().propose(precisions, GUARD).await, Ok(Outcome::Done));
    update(&follower, Update::Wish { model: B, wish: Wish::Load }).await;
    assert_eq!([&a, &b].map(|log| log.state().borrow().precisions), [Bounds::AUTO, bounds]);
    assert!(!seen_by_a.has_changed().unwrap());

    let before = follower.replicated().borrow().clone();
    mesh.stop("a").await;
    mesh.stop("b").await;
    assert!(tokio::time::timeout(GUARD, seen_by_a.changed()).await.unwrap().is_err(), "it closes with the log");
    assert_eq!(*follower.for_model(B).replicated().borrow(), before.for_model(B));
    drop((leader, follower, a, b));
    Recovery::open(&mesh.dir.path().join("b")).await.unwrap().commit(peer("b")).await.unwrap();
    mesh.start("b").await;
    let after = mesh.log("b").replicated().borrow().clone();
    assert_eq!((&after.extensions, &after.state.models), (&before.extensions, &before.state.models));
    assert_eq!(after.state.epoch(), Epoch(2));
    mesh.close().await;
}
