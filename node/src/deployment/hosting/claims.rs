//! Reports this node's ready replicas and stages, with their precisions, to the log.
//!
//! Reporting is a separate task, so that loading never waits for the log: without a leader nothing can be reported,
//! but loaded weights still serve. The decisions are in `Holding::reports`, which is pure. Anything reported as ready
//! was loaded at the time of the report.

use std::collections::BTreeSet;
use std::time::Duration;

use coel_store::{ExpertId, ModelSnapshot, NodeId};
use tokio::time::{Instant, sleep};
use tracing::debug;

use super::Loaded;
use super::machine::reports::Holding;
use crate::mesh::ModelView;
use crate::util::scale;

/// The time for which changes are coalesced into one log entry.
const GATHER: Duration = Duration::from_millis(200);
/// The longest coalescing time while experts are loading, scaled up for large models. It is bounded so that peers can
/// use the first experts before the last have arrived.
const GATHER_MAX: Duration = Duration::from_secs(1);
/// The delay before a failed report is retried, if the mesh has no leader.
const RETRY: Duration = Duration::from_secs(1);

/// Reports to the log until the node stops.
pub(crate) async fn report(view: ModelView, loaded: Loaded) {
    let mut log = view.watch_model();
    let mut held = loaded.held_changes();
    let mut model = loaded.model_changes();
    let mut offer = view.offer().subscribe();
    let mut running = loaded.running();
    let mut batches = loaded.batches();
    'reports: loop {
        offer.mark_unchanged();
        batches.mark_unchanged();
        // Read the stages before the experts, so that a stage is never reported before its loaded experts.
        let stages = running.borrow_and_update().clone();
        let state = ModelSnapshot::new(view.id(), log.borrow_and_update().clone());
        let holding = Holding {
            node: view.node(),
            stages,
            experts: &held.borrow_and_update().clone(),
            serving: model.borrow_and_update().as_ref().map(|model| model.meta.id),
            is_whole: loaded.whole().is_some(),
            is_too_small: view.offer().stage_offer().is_some() && view.offer().trunk().is_none(),
        };
        for report in holding.reports(&state) {
            // Without a leader, a report can stay pending for a long time, so rebuild it after any change. Otherwise a
            // node that restarted during an election would withdraw weights that it has since reloaded.
            let reported = tokio::select! {
                reported = view.update(report) => reported,
                Ok(()) = batches.changed(), if view.leader().is_none() => continue 'reports,
                Ok(()) = running.changed(), if view.leader().is_none() => continue 'reports,
            };
            if let Err(error) = reported {
                debug!(%error, "cannot report loaded weights to the log; retrying");
                // If there is a leader, the report most likely failed because the placement has changed.
                sleep(if view.leader().is_some() { GATHER } else { RETRY }).await;
                continue 'reports;
            }
        }
        let changed = tokio::select! {
            changed = offer.changed() => changed,
            changed = running.changed() => changed,
            changed = log.changed() => changed,
            changed = held.changed() => changed,
            changed = model.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
        gather(&view, &loaded).await;
    }
}

/// Waits to coalesce more changes, because every log entry makes each member scan every expert. Since requests may be
/// waiting for the report, it returns early once the node holds all of its assigned experts, or at least those that no
/// peer serves.
async fn gather(view: &ModelView, loaded: &Loaded) {
    let began = Instant::now();
    let longest = scale::period(GATHER_MAX, view.expert_count());
    let mut batches = loaded.batches();
    let mut model = loaded.model_changes();
    let mut awaited = Vec::new();
    // The members that were down when `awaited` was computed.
    let mut known_down = None;
    loop {
        let is_moving = batches.borrow_and_update().moving > 0;
        let down = view.down();
        if is_moving && known_down.as_ref() != Some(&down) {
            awaited = unserved(view, &down);
            known_down = Some(down);
        }
        let was_awaiting = !awaited.is_empty();
        // Drop arrived experts from the end. The list is empty exactly when all of them have arrived.
        while awaited.pop_if(|expert| loaded.held().contains_key(expert)).is_some() {}
        let have_arrived = was_awaiting && awaited.is_empty();
        let limit = if is_moving { longest } else { GATHER };
        let left = limit.saturating_sub(began.elapsed());
        if left.is_zero() || have_arrived || (!is_moving && is_complete(view, loaded)) {
            return;
        }
        tokio::select! {
            _ = batches.changed() => {}
            _ = model.changed() => {}
            () = sleep(left.min(GATHER)) => {}
        }
    }
}

/// The experts assigned to this node that no live member has reported as ready.
fn unserved(view: &ModelView, down: &BTreeSet<NodeId>) -> Vec<ExpertId> {
    let state = view.snapshot();
    let own = view.node();
    let unserved = state.placement().into_iter().flat_map(|placed| &placed.replicas).filter(|(_, nodes)| {
        nodes.contains_key(&own) && nodes.iter().all(|(node, replica)| replica.ready.is_none() || down.contains(node))
    });
    unserved.map(|(expert, _)| *expert).collect()
}

/// Whether the node holds exactly its assigned experts, so that no more changes are expected.
fn is_complete(view: &ModelView, loaded: &Loaded) -> bool {
    let state = view.mesh();
    let held = loaded.held();
    loaded.model().and_then(|model| state.placement_of(model.meta.id)).is_some_and(|placed| {
        let assigned = placed.of(view.node()).map(|(expert, replica)| (expert, replica.precision));
        assigned.eq(held.iter().map(|(expert, precision)| (*expert, *precision)))
    })
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use coel_store::{
        Command, Deployment, Epoch, ExpertId, Member, MeshState, ModelId, ModelRecord, ModelSnapshot, NodeId, Peer,
        Placement, Precision, Replica, RunningStage, Slot, Stage,
    };

    use crate::deployment::hosting::HeldExperts;
    use crate::deployment::hosting::machine::reports::{correction, stage_correction};

    const NODE: NodeId = NodeId(2);
    const MODEL: ModelId = ModelId([1; 32]);

    fn expert(index: u16) -> ExpertId {
        ExpertId::new(0, index)
    }

    /// A placement that assigns these experts to the node at Q8. Each entry has an expert's index, and the precision at
    /// which the log lists it as ready.
    fn placed(experts: &[(u16, Option<Precision>)], trunk: bool) -> ModelSnapshot {
        let replica = |ready| BTreeMap::from([(NODE, Replica { precision: Precision::Q8, ready })]);
        let replicas = experts.iter().map(|&(index, ready)| (expert(index), replica(ready))).collect();
        let trunk_ready = if trunk { BTreeSet::from([NODE]) } else { BTreeSet::new() };
        let placement = Placement { epoch: Epoch(3), model: MODEL, replicas, trunk_ready };
        let member = Member { peer: Peer(vec![2]), name: "node-2".into(), addresses: vec![], ..Member::default() };
        let record = ModelRecord { placement: Some(placement), ..ModelRecord::default() };
        let (members, models) = ([(NODE, member)].into(), [(MODEL, record.into())].into());
        ModelSnapshot::new(MODEL, MeshState { members, models, ..MeshState::default() }.into())
    }

    fn held(experts: &[(u16, Precision)]) -> HeldExperts {
        experts.iter().map(|&(index, precision)| (expert(index), precision)).collect()
    }

    #[test]
    fn lost_experts_are_withdrawn_before_new_ones_are_reported() {
        use Precision::{Q4, Q8};
        let state = placed(&[(0, Some(Q8)), (1, None), (2, Some(Q8))], true);
        let back = |experts: &[u16]| {
            let experts = experts.iter().copied().map(expert).collect();
            Some(Command::NotReady { node: NODE, experts })
        };
        assert_eq!(correction(&state, NODE, &held(&[]), None, true), back(&[0, 2]), "a restart");
        assert_eq!(correction(&state, NODE, &held(&[(1, Q4), (2, Q8)]), Some(MODEL), true), back(&[0]));
        assert_eq!(correction(&state, NODE, &held(&[(0, Q8), (2, Q8)]), Some(ModelId([9; 32])), true), back(&[0, 2]));
    }

    #[test]
    fn a_node_without_the_whole_trunk_reports_only_its_experts() {
        let (state, now) = (placed(&[(0, None)], false), held(&[(0, Precision::Q8)]));
        let ready = Command::Ready { node: NODE, epoch: Epoch(3), experts: now.clone(), trunk: false };
        assert_eq!(correction(&state, NODE, &now, Some(MODEL), false), Some(ready));
        assert_eq!(correction(&state, NODE, &held(&[]), Some(MODEL), false), None);
    }

    #[test]
    fn a_stage_is_reported_once_and_withdrawn_after_a_restart() {
        let running = |layers, kv_tokens| RunningStage::new(Stage::new(layers, Precision::Q8), kv_tokens);
        let own = |layers, kv_tokens| BTreeMap::from([(1, running(layers, kv_tokens))]);
        let mut deployment = Deployment::default();
        deployment.stages.insert(Slot::new(NODE, 1), Stage::new(0..2, Precision::Q4));
        deployment.running.insert(Slot::new(NodeId(9), 0), running(2..4, 16));
        assert_eq!(stage_correction(&deployment, NODE, own(0..3, 16)), None, "it is the previous layout's");
        assert_eq!(stage_correction(&deployment, NODE, own(0..2, 16)), Some(own(0..2, 16)));
        deployment.running.insert(Slot::new(NODE, 1), running(0..2, 16));
        assert_eq!(stage_correction(&deployment, NODE, own(0..2, 16)), None);
        assert_eq!(stage_correction(&deployment, NODE, own(0..2, 32)), Some(own(0..2, 32)));
        assert_eq!(stage_correction(&deployment, NODE, BTreeMap::new()), Some(BTreeMap::new()));
    }

    #[test]
    fn held_experts_are_reported_once_with_their_precision() {
        use Precision::{Q4, Q8};
        let state = placed(&[(0, Some(Q8)), (1, None), (2, Some(Q4))], true);
        let now = held(&[(0, Q8), (1, Q4), (2, Q8), (7, Q8)]);
        let experts = held(&[(1, Q4), (2, Q8)]);
        let ready = Command::Ready { node: NODE, epoch: Epoch(3), experts, trunk: true };
        assert_eq!(correction(&state, NODE, &now, Some(MODEL), true), Some(ready), "7 is not assigned");
        let told = placed(&[(0, Some(Q8)), (1, Some(Q4)), (2, Some(Q8))], true);
        assert_eq!(correction(&told, NODE, &now, Some(MODEL), true), None);
        assert_eq!(
            correction(&placed(&[(0, None)], false), NODE, &held(&[(0, Q8)]), None, true),
            None,
            "nothing serves yet"
        );
        let trunk = Command::Ready { node: NODE, epoch: Epoch(3), experts: BTreeMap::new(), trunk: true };
        assert_eq!(correction(&placed(&[(0, None)], false), NODE, &held(&[]), Some(MODEL), true), Some(trunk));
        let empty = ModelSnapshot::new(MODEL, MeshState::default().into());
        assert_eq!(correction(&empty, NODE, &now, Some(MODEL), true), None, "nothing is placed");
        let left = MeshState { members: BTreeMap::new(), ..MeshState::clone(&placed(&[], false)) };
        let left = ModelSnapshot::new(MODEL, left.into());
        assert_eq!(correction(&left, NODE, &now, Some(MODEL), true), None, "the node is no longer a member");
    }
}
